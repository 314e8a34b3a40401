"""A new user's walk: install the wheel, write three lines in an empty folder, train, read the line after ``fit``.

The environment holds nothing but the wheel; what it depends on is found in the environment of the tests. ``make wheel``
does the same with all dependencies installed anew, trains the quickstart, and calls every command.
"""

import json
import os
import re
import shlex
import shutil
import site
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from recipes.storage import checkpoints
from recipes.training.job import versions
from tests.docs.pages import SCRIPTS, blocks_of, unpadded
from tests.recipes.small_runs import TINY, train_here

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
UV = next(
    (path for path in (Path(sys.executable).parent / "uv", shutil.which("uv")) if path and Path(path).exists()), None
)

WALK = """
import lightning as L
import torch
from torch.utils.data import DataLoader, TensorDataset

import lightning_slowmo


class Line(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch, _):
        x, y = batch
        return torch.nn.functional.mse_loss(self.layer(x), y)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


if __name__ == "__main__":
    x = torch.randn(400, 1)
    trainer = L.Trainer(strategy="slowmo", accelerator="cpu", devices=2, max_epochs=2, enable_progress_bar=False)
    trainer.fit(Line(), DataLoader(TensorDataset(x, 3 * x), batch_size=10))
    print("from", lightning_slowmo.__file__)
"""


def run(*command: str | Path, folder: Path, code: int = 0) -> subprocess.CompletedProcess[str]:
    """Run a command in a folder, without the variables that point to the repository."""
    clean = {key: value for key, value in os.environ.items() if key not in ("PYTHONPATH", "VIRTUAL_ENV")}
    done = subprocess.run(
        list(map(str, command)), cwd=folder, env=clean | {"OMP_NUM_THREADS": "1"}, capture_output=True, text=True,
        timeout=900,
    )  # fmt: skip
    assert done.returncode == code, done.stdout[-2000:] + done.stderr[-4000:]
    return done


def install(kind: str, folder: Path) -> Path:
    """Install a standard or an editable wheel alone into a new environment, and return its commands' folder."""
    if UV is None:
        pytest.skip("uv is not installed; `make test` installs it")
    run(sys.executable, "-m", "hatchling", "build", "--target", f"wheel:{kind}", "--directory", folder, folder=ROOT)
    run(UV, "venv", "--python", sys.executable, folder / "env", folder=folder)
    [wheel] = folder.glob("*.whl")
    commands = folder / "env" / "bin"
    run(UV, "pip", "install", "--python", commands / "python", "--no-deps", wheel, folder=folder)
    return commands


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The commands' folder of an environment with the wheel."""
    commands = install("standard", tmp_path_factory.mktemp("wheel"))
    [packages] = commands.parent.glob("lib/python*/site-packages")
    (packages / "dependencies.pth").write_text("\n".join(site.getsitepackages()))
    return commands


@pytest.mark.processes
def test_a_new_user_trains_in_an_empty_folder_and_reads_what_was_saved(installed: Path, tmp_path: Path) -> None:
    (tmp_path / "walk.py").write_text(WALK)
    done = run(installed / "python", "walk.py", folder=tmp_path)
    assert str(installed.parent) in done.stdout
    line = r"3 syncs, \S+ MB sent per worker \(DDP would have sent 0.00032\), largest drift"
    assert done.stderr.count("In all, this process has computed for") == 1, done.stderr
    assert len(re.findall(line, done.stderr)) == 1, done.stderr


def test_the_recipes_and_their_configuration_are_in_the_wheel(installed: Path, tmp_path: Path) -> None:
    shown = run(installed / "slowmo-train", "--cfg", "job", "experiment=digits/slowmo", folder=tmp_path).stdout
    assert "_target_: lightning_slowmo.SlowMo\n" in shown
    [packages] = installed.parent.glob("lib/python*/site-packages")
    assert not {"recipes", "conf", "tests", "benchmarks"} & {path.name for path in packages.iterdir()}
    own = {str(path.relative_to(ROOT)) for name in ("conf", "recipes") for path in (ROOT / name).rglob("*.[py][ya]*")}
    bundled = packages / "lightning_slowmo" / "bundled"
    there = {str(path.relative_to(bundled)) for path in bundled.rglob("*.[py][ya]*")}
    assert {path for path in own if "__pycache__" not in path and not path.startswith("recipes/results")} == {
        path for path in there if "__pycache__" not in path
    }


def test_a_script_opens_a_recipes_checkpoint_outside_a_clone(installed: Path, tmp_path: Path) -> None:
    train_here(tmp_path / "run", "callbacks=weights", "trainer.max_epochs=1")
    script = "from lightning_slowmo.recipes.evaluate import load_model; import inspect"
    script += "; print(inspect.getfile(type(load_model('run'))))"
    assert "bundled/recipes/images/module.py" in run(installed / "python", "-c", script, folder=tmp_path).stdout


def test_a_run_from_the_wheel_records_the_commit_of_its_build(installed: Path, tmp_path: Path) -> None:
    run(installed / "slowmo-train", "experiment=digits/slowmo", *TINY, "hydra.run.dir=run", folder=tmp_path)
    assert json.loads((tmp_path / "run/report/rows.jsonl").read_text())["commit"] == versions()["code"]


def test_the_wheel_has_its_typing_markers_licence_and_corpus(installed: Path) -> None:
    [packages] = installed.parent.glob("lib/python*/site-packages")
    assert (packages / "lightning_slowmo/py.typed").is_file()
    assert list(packages.glob("lightning_slowmo-*.dist-info/licenses/LICENSE"))
    assert (packages / "lightning_slowmo/bundled/recipes/text/coriolanus.txt").is_file()


@pytest.mark.parametrize("kind", ["standard", "editable"])
def test_a_type_checker_finds_the_types(kind: str, tmp_path: Path) -> None:
    commands = install(kind, tmp_path)
    lines = ["from lightning_slowmo import SlowMo", "SlowMo(sync_every=b'12')"]
    (tmp_path / "user.py").write_text("\n".join(lines))
    mypy = sys.executable, "-m", "mypy", "--python-executable", commands / "python", "user.py"
    errors = re.findall(r"error: .*\[([a-z-]+)\]$", run(*mypy, folder=tmp_path, code=1).stdout, re.MULTILINE)
    assert errors == ["arg-type"]


@pytest.mark.parametrize("command", SCRIPTS)
def test_the_help_of_each_command_names_only_installed_commands(command: str, installed: Path, tmp_path: Path) -> None:
    if command in ("slowmo-binarize", "slowmo-translate") and not find_spec("fairseq"):
        pytest.skip("needs the translation extra")
    shown = run(installed / command, "--help", folder=tmp_path).stdout
    assert {command} <= set(re.findall(r"\bslowmo-[a-z]+", shown)) <= set(SCRIPTS)
    assert "-m recipes" not in shown


def test_the_command_of_a_dry_run_works_outside_a_clone(installed: Path, tmp_path: Path) -> None:
    printed = run(installed / "slowmo-reproduce", "digits", "--rows", "slowmo", "--dry-run", folder=tmp_path).stdout
    assert "\nseed: 3\n" in run(*shlex.split(printed.splitlines()[-1]), "--cfg", "job", folder=tmp_path).stdout


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    import lightning_slowmo.commands as commands

    monkeypatch.setattr(commands, "find_spec", lambda name: None)
    monkeypatch.setattr(sys, "argv", ["/somewhere/slowmo-train"])
    with pytest.raises(SystemExit, match=r"slowmo-train needs hydra, .* extra: pip install .*hydra-core.* torchvision"):
        commands.train()


DEMO = """# @package _global_
defaults:
  - override /model: null
  - override /data: null
model:
  _target_: lightning.pytorch.demos.boring_classes.DemoModel
  learning_rate: 0.02
data:
  _target_: lightning.pytorch.demos.boring_classes.BoringDataModule
trainer:
  max_epochs: 2
metric: train/epoch_loss
mode: min
"""


@pytest.mark.processes
def test_lightnings_demo_classes_are_swept_with_one_file_and_two_commands(installed: Path, tmp_path: Path) -> None:
    """The module logs nothing, has no validation or test step, and builds its own optimizer."""
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment" / "demo.yaml").write_text(DEMO)
    search = ["hydra/sweeper=optuna", "hydra.sweeper.n_trials=2", "model.learning_rate=tag(log,interval(1e-4,0.1))"]
    given = ["--config-dir", ".", "--multirun", "experiment=demo", "logger=wandb", *search]
    run(installed / "slowmo-train", *given, folder=tmp_path)
    report = run(installed / "slowmo-report", "multirun", folder=tmp_path).stdout
    assert report.startswith("# demo\n\n## DemoModel on BoringDataModule")
    rows = re.findall(r"^\| demo, learning_rate=.* \| 64 \| 2 \| 1 \|$", unpadded(report), re.MULTILINE)
    assert len(rows) == 2  # sharded
    assert len(list(tmp_path.glob("multirun/*/*/*/wandb/offline-run-*"))) == 2


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A project in the layout of lightning-hydra-template."""
    return shutil.copytree(ROOT / "tests/recipes/template_project", tmp_path / "project")


@pytest.mark.processes
def test_an_existing_project_is_swept_resumed_evaluated_and_reported(installed: Path, project: Path) -> None:
    run(installed / "python", "-m", "src.train", "experiment=example", folder=project)
    sweep = [installed / "slowmo-train", "--config-dir", "configs", "--multirun", "experiment=example", "logger=wandb"]
    sweep.append("strategy=ddp,slowmo,lean")
    (project / "kill").touch()
    killed = run(*sweep, folder=project, code=1)
    assert "1 job failed:\n#0 strategy=ddp" in killed.stderr
    assert "one-batch check" not in killed.stderr
    assert "built-in ones: callbacks/default, data/mnist, logger/wandb, model/mlp, train." in killed.stdout
    resumed = run(*sweep, folder=project).stdout
    assert (resumed.count("Resuming from"), resumed.count("Skipping")) == (1, 2)

    logs = project / "logs/blobs"
    plain, ours = (checkpoints.load(logs / name / "checkpoints/last.ckpt") for name in ("run", "sweep/0"))
    assert plain["global_step"] == ours["global_step"] == 32
    torch.testing.assert_close(ours["state_dict"], plain["state_dict"], rtol=0, atol=0)
    wandb_files = sorted(logs.glob("sweep/*/wandb/offline-run-*/*.wandb"))
    assert (len(wandb_files), len({file.name for file in wandb_files})) == (4, 3)
    assert all(b"first_layer_norm" in file.read_bytes() for file in wandb_files[1:])

    value = json.loads((logs / "sweep/0/result.json").read_text())["value"]
    scores = run(installed / "slowmo-evaluate", logs / "sweep/0", "--split=val", "--trust-code", folder=project).stdout
    assert f"val/acc {value:.4g}\n" in scores
    report = run(installed / "slowmo-report", logs / "sweep", folder=project).stdout
    assert re.findall(r"^\| (\w+) .* \| 32 \| 2 \| 1 \|$", re.sub(" +", " ", report), re.M) == ["ddp", "slowmo", "lean"]
    assert (logs / "sweep/report/over_mb.png").is_file()


@pytest.mark.processes
def test_the_trainer_file_of_the_docs_works_in_a_projects_own_script(installed: Path, project: Path) -> None:
    [text] = [
        block.body for block in blocks_of(ROOT / "docs/recipes/own-model.md") if "trainer/lean.yaml" in block.body
    ]
    (project / "configs/trainer/lean.yaml").write_text(text)
    done = run(installed / "python", "-m", "src.train", "trainer=lean", "seed=1", folder=project)
    assert "MB sent per worker" in done.stdout + done.stderr
