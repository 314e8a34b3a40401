"""The type checker sees Lightning's classes as the strategies' bases, and nothing of that exists at run time."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import lightning_slowmo
from lightning_slowmo import pl
from tests.harness import busy

ROOT = Path(lightning_slowmo.__file__).parents[1]

MISTAKES = [  # a file in strategies/, a text in it, its misspelling, and the name that mypy must report
    ("hooks/averaged_model.py", "def on_validation_end(", "def on_validation_ended(", "on_validation_ended"),
    ("base.py", "super().on_train_batch_start(", "super().on_train_batch_begin(", "on_train_batch_begin"),
    ("base.py", "self.lr_scheduler_configs", "self.lr_schedulers_config", "lr_schedulers_config"),
    ("trainer.py", "self._ddp_comm_wrapper", "self._ddp_com_wrapper", "_ddp_com_wrapper"),
    ("sharded.py", "self._setup_distributed(", "self._set_up_distributed(", "_set_up_distributed"),
    ("simulated.py", "loop.manual_optimization", "loop.manual_optimisation", "manual_optimisation"),
    ("fabric.py", "self.num_nodes", "self.number_of_nodes", "number_of_nodes"),
    ("fit/stopping.py", "trainer._signal_connector", "trainer._signals_connector", "_signals_connector"),
    ("fit/sync_log.py", "self._strategy.is_global_zero", "self._strategy.is_rank_zero", "is_rank_zero"),
]

USERS_FILE = """
import lightning
import pytorch_lightning
import lightning_slowmo as ls
from lightning_slowmo import pl

lightning.Trainer(strategy=ls.SlowMoStrategy("lean", sync_every=6))
lightning.Trainer(strategy=ls.SimulatedStrategy(workers=2))
lightning.Trainer(strategy=ls.SlowMoModelParallelStrategy())
lightning.Fabric(strategy=ls.SlowMoFabricStrategy())
pytorch_lightning.Trainer(strategy=pl.SlowMoStrategy())
"""

STRATEGIES = re.findall(r"strategy=([\w.]+)", USERS_FILE)


@pytest.mark.slow
def test_mypy_rejects_misspelt_hooks_and_attributes_and_nothing_else(tmp_path):
    shutil.copytree(
        ROOT / "lightning_slowmo", tmp_path / "lightning_slowmo", ignore=shutil.ignore_patterns("__pycache__")
    )
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for file, right, wrong, _ in MISTAKES:
        planted = tmp_path / "lightning_slowmo" / "strategies" / file
        planted.write_text(planted.read_text().replace(right, wrong, 1))
    expected = {(Path(file).name, name) for file, _, _, name in MISTAKES}
    calls = [f"{strategy}().no_such_method_{index}()" for index, strategy in enumerate(STRATEGIES)]
    (tmp_path / "user.py").write_text("\n".join([USERS_FILE, *calls]))
    expected |= {("user.py", f"no_such_method_{index}") for index in range(len(calls))}
    if (ROOT / ".mypy_cache").exists():  # saves most of the time
        shutil.copytree(ROOT / ".mypy_cache", tmp_path / ".mypy_cache")

    command = [sys.executable, "-m", "mypy", "lightning_slowmo", "user.py"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=600 * busy()).stdout

    errors = re.findall(r"(\w+\.py):\d+: error: (.*)", output)
    found = {(file, name) for file, message in errors for name in re.findall(r'"(\w+)"', message)}
    assert found >= expected, output
    assert len(errors) == len(expected), output


@pytest.mark.parametrize("name", ["SlowMoStrategy", "SimulatedStrategy", "SlowMoModelParallelStrategy"])
@pytest.mark.parametrize(("module", "package"), [(lightning_slowmo, "lightning"), (pl, "pytorch_lightning")])
def test_a_strategy_inherits_from_one_lightning_package(module, package, name):
    packages = {cls.__module__.partition(".")[0] for cls in getattr(module, name).__mro__}
    assert packages == {"lightning_slowmo", package, "abc", "builtins"}
