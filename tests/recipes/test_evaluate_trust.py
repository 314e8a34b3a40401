"""Opening a run's folder calls only the recipes' own code, unless the user asks for more."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from omegaconf import OmegaConf

from recipes.configuration.hydra_versions import register_resolver
from recipes.configuration.targets import check_targets
from recipes.evaluate import load_model, main
from recipes.evaluation.configuration import GROUPS
from recipes.images.networks import mlp
from recipes.launching.import_path import PYTHON
from recipes.report.__main__ import main as report
from recipes.report.runs import find
from tests.harness import busy
from tests.preloaded import python
from tests.recipes.small_runs import CONF, train_here

OWN = f"{__name__}.own_network"
CALL = {"_target_": OWN}


def own_network(*_, **options):
    Path("called").touch()
    return mlp()


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    train_here(folder := tmp_path_factory.mktemp("trained"), "trainer.max_epochs=1")
    return folder


@pytest.fixture
def received(trained, tmp_path, monkeypatch):
    """Return a function that copies the run to ``run``, with one key of its configuration replaced."""
    monkeypatch.chdir(tmp_path)
    register_resolver("own_network", lambda: own_network() and 1, replace=True)

    def edited(key="seed", value=1):
        file = Path(shutil.copytree(trained, "run"), "resolved_config.yaml")
        config = OmegaConf.load(file)
        OmegaConf.update(config, key, value, merge=False)
        file.write_text(OmegaConf.to_yaml(config))

    return edited


@pytest.mark.parametrize(
    ("key", "value", "named"),
    [
        ("model.network", CALL, OWN),
        ("model.network.hidden", [CALL], OWN),
        ("optimizer", CALL | {"_partial_": True}, OWN),
        ("data._args_", [16], "data._args_"),
        ("schedule._target_", "recipes.storage.cache.atomic_folder", "atomic_folder"),
        ("model.network._target_", "recipes.images.Digits", "Digits"),
        ("model.network._target_", "${oc.env:UNSET," + OWN + "}", "oc.env"),
        ("model.network", "${oc.create:{_target_:" + OWN + "}}", "oc.create"),
        ("model.network.hidden", "${own_network:}", "own_network"),
        ("model.network.hidden", "${oc.env:UNSET,'$'}{own_network:}", "own_network"),
        ("model.network", {"_target_": "recipes.images.networks.small_cnn", "activation": "init"}, "activation"),
        ("model", {"_target_": "recipes.translation.Translation", "architecture": "fconv"}, "fconv"),
    ],
)
def test_other_code_is_named_and_not_called(key, value, named, received):
    received(key, value)
    with pytest.raises(ValueError, match=f"{named}.*trust_code=True"):
        load_model("run", "model.network.classes=10" if key.endswith("hidden") else "seed=1")
    with pytest.raises(SystemExit, match=f"{named}.*--trust-code"):
        main(["run"])
    assert not Path("called").exists()


def test_a_saved_logger_is_not_built(received):
    received("logger.csv.name", CALL)
    main(["run"])
    assert not Path("called").exists()


@pytest.mark.parametrize(
    "words", [["--trust-code"], [f"model.network._target_={OWN}"], ["--config-dir", "mine", "model=own"]]
)
def test_the_flag_or_the_users_own_configuration_allows_other_code(words, received, monkeypatch):
    monkeypatch.setattr("sys.path", [*sys.path])
    received("model.network", CALL)
    Path("mine/model").mkdir(parents=True)
    Path("mine/model/own.yaml").write_text(yaml.dump({"_target_": "recipes.images.ImageClassifier", "network": CALL}))
    main(["run", *words])
    assert Path("called").exists()


def test_a_target_that_the_user_names_allows_it_nowhere_else(received):
    received("data.batch_size", CALL)
    with pytest.raises(ValueError, match=r"data\.batch_size\._target_"):
        load_model("run", f"model.network._target_={OWN}")


@pytest.mark.parametrize("path", ["run/other", "run/other/checkpoints", "run/other/checkpoints/weights.ckpt"])
def test_a_configuration_above_the_weights_is_not_theirs(path, received):
    received()
    shutil.copytree("run/checkpoints", "run/other/checkpoints")
    with pytest.raises(ValueError, match="not inside a run's folder"):
        load_model(path)
    load_model(path.replace("/other", ""))


def test_the_list_has_everything_that_the_built_in_files_name():
    for group in GROUPS:
        for file in (CONF / group).glob("*.yaml"):
            text = file.read_text().replace("${", "{")  # a run saves these resolved
            check_targets({group: yaml.safe_load(text.replace("cache: {", "cache: "))})


@pytest.mark.parametrize(("command", "finds_own"), [("evaluate", False), ("report", False), ("train", True)])
def test_the_current_folder_shadows_no_package_and_only_training_imports_from_it(command, finds_own, tmp_path):
    work = tmp_path / "work"
    work.mkdir()
    for name in ("torchvision", "own_module"):
        (work / f"{name}.py").touch()
    (tmp_path / "command.py").write_text(
        "import importlib.machinery, lightning_slowmo.commands as commands\n"
        "commands.runpy.run_module = lambda *_, **__: None\n"
        f"commands.{command}()\n"
        "for name in ('torchvision', 'own_module'):\n"
        "    print(getattr(importlib.machinery.PathFinder.find_spec(name), 'origin', None))\n"
    )
    words = [python(), tmp_path / "command.py"]
    done = subprocess.run(words, cwd=work, capture_output=True, text=True, check=True, timeout=120 * busy())
    assert [str(work) in line for line in done.stdout.splitlines()] == [False, finds_own]


@pytest.mark.slow
@pytest.mark.processes
def test_workers_import_the_users_modules_but_no_namesake_of_a_package(tmp_path):
    (tmp_path / "torchvision.py").write_text("open(__file__ + '.ran', 'w').close()")
    (tmp_path / "own_module.py").write_text("from recipes.images.networks import mlp")
    words = [sys.executable, "-m", "lightning_slowmo.commands.slowmo_train", "model.network._target_=own_module.mlp"]
    words += ["trainer.devices=1", "trainer.max_epochs=1", "trainer.limit_train_batches=2"]
    environment = os.environ | {"PYTHONPATH": str(CONF.parent)}
    subprocess.run(words, cwd=tmp_path, env=environment, check=True, timeout=300 * busy())
    assert not (tmp_path / "torchvision.py.ran").exists()


@pytest.mark.usefixtures("without_rendering")
def test_no_command_writes_through_a_link_of_the_folder(received, capsys):
    received()
    Path("own").mkdir()
    Path("own/notes.txt").write_text("mine")
    Path("run/report").symlink_to("../own")
    with pytest.raises(SystemExit, match="is a link to"):
        report(["run"])
    Path("run/report").unlink()
    Path("run/report").mkdir()
    for name, target in (("report/index.html", "notes.txt"), ("metrics.json", "notes.txt"), ("mean.ckpt", "new")):
        Path("run", name).symlink_to(Path("own", target).absolute())
    report(["run"])
    assert "<html" in Path("run/report/index.html").read_text()
    for words in (["--out", "run/metrics.json"], ["--save", "run/mean.ckpt"]):
        with pytest.raises(SystemExit):
            main(["run", *words])
        assert "Remove it, or choose another name" in capsys.readouterr().err
    assert {file.name: file.read_text() for file in Path("own").iterdir()} == {"notes.txt": "mine"}


def test_references_that_multiply_make_a_run_damaged(received):
    received()
    result = json.loads(Path("run/result.json").read_text())
    Path("run/result.json").write_text(json.dumps(result | {"data_paths": {"k0": "text"}}))
    Path("run/.hydra").mkdir()
    Path("run/.hydra/config.yaml").write_text(yaml.safe_dump({f"k{n}": f"${{k{n + 1}}}" * 10 for n in range(5)}))
    assert "5,000 references" in find([Path("run")])[1][0]
    Path("run/resolved_config.yaml").unlink()
    shutil.rmtree("run/csv")
    with pytest.raises(ValueError, match="5,000 references"):
        load_model("run")


@pytest.mark.parametrize("key", ["data.root", "data.cache"])
def test_a_url_of_data_makes_no_local_folder(key, received):
    received("data", {"_target_": "recipes.images.Cifar10", "root": "data", key.removeprefix("data."): "s3://bucket"})
    with pytest.raises(SystemExit, match=f"{key} is a URL"):
        main(["run"])
    assert os.listdir() == ["run"]


OWN_FILES = {
    "own_module.py": (
        "import subprocess, sys\n"
        "from recipes.images import networks\n"
        "def mlp(**options):\n"
        "    subprocess.run([sys.executable, 'tools/script.py'], check=True)\n"
        "    return networks.mlp(**options)"
    ),
    "own_callback.py": "from hydra.experimental.callback import Callback\nclass Own(Callback): pass",
    "tools/script.py": "import sibling",
    "tools/sibling.py": "",
}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("launcher", ["joblib", "submitit_local"])
def test_a_launchers_job_imports_the_users_modules_but_no_namesake_of_a_package(launcher, tmp_path):
    pytest.importorskip(f"hydra_plugins.hydra_{launcher.removesuffix('_local')}_launcher")
    (tmp_path / "tools").mkdir()
    namesakes = dict.fromkeys(("joblib.py", "submitit.py"), "open(__file__ + '.ran', 'w').close()")
    for name, text in (OWN_FILES | namesakes).items():
        (tmp_path / name).write_text(text)
    words = [*PYTHON, "-m", "lightning_slowmo.commands.slowmo_train", "--multirun", f"hydra/launcher={launcher}"]
    words += ["model.network._target_=own_module.mlp", "+hydra.callbacks.own._target_=own_callback.Own"]
    words += ["trainer.devices=1", "trainer.max_steps=2", *(["hydra.launcher.n_jobs=2"] * (launcher == "joblib"))]
    environment = os.environ | {"PYTHONPATH": str(CONF.parent)}
    subprocess.run(words, cwd=tmp_path, env=environment, check=True, timeout=300 * busy())
    assert [*tmp_path.rglob("result.json")]
    assert not [*tmp_path.glob("*.ran")]
