"""Helpers for short real runs on digits: in this process, in two shared processes, or from the command line."""

import logging
import os
import subprocess
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from hydra import compose, initialize_config_dir
from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf

from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from recipes.configuration.overrides import override
from recipes.configuration.simulated import resolved
from recipes.storage.record import Record
from tests.harness import busy, run_trainers
from tests.preloaded import python

CONF = Path(__file__).parents[2] / "conf"


def configuration(folder: Path, overrides: Sequence[str]) -> DictConfig:
    """Return the resolved configuration of a run in a folder."""
    return resolved(configured(folder, overrides))


def configured(folder: Path, overrides: Sequence[str]) -> DictConfig:
    """Return the configuration that Hydra composes for a run in a folder."""
    with initialize_config_dir(str(CONF), version_base="1.3"):
        config = compose("train", [*overrides, override("hydra.run.dir", folder)], return_hydra_config=True)
    config.hydra.runtime.output_dir = str(folder)
    HydraConfig.instance().set_config(config)
    plain = {name: config[name] for name in config if name != "hydra"}
    return OmegaConf.create(OmegaConf.to_container(OmegaConf.create(plain), resolve=True))


def run_all(runs: Mapping[Path, Sequence[str]], limit: float = 300) -> None:
    """Train each run on two workers; they leave in their folders what ``recipes.train`` leaves."""
    run_trainers(2, train, composed(runs), limit=limit)


def composed(runs: Mapping[Path, Sequence[str]]) -> dict[str, dict]:
    """Configurations by folder, for :func:`train`."""
    quiet = "trainer.enable_progress_bar=false"
    return {
        str(folder): OmegaConf.to_container(configuration(folder, [*overrides, quiet]))
        for folder, overrides in runs.items()
    }


def train(rank: int, runs: dict[str, dict]) -> None:
    """Train each run, as one of its workers."""
    from recipes.training import job  # here, not in the process that only starts the workers

    for name in ("lightning.pytorch.utilities.rank_zero", "lightning.pytorch.accelerators"):
        logging.getLogger(name).setLevel(logging.ERROR)
    warnings.simplefilter("error", DivergenceWarning)
    for folder, config in runs.items():
        Path(folder).mkdir(parents=True, exist_ok=True)
        job.run(OmegaConf.create(config))


TINY = ("trainer=simulated", "trainer.workers=2", "trainer.limit_train_batches=4", "trainer.enable_progress_bar=false")
"""Overrides for a run of a fraction of a second that needs no other process."""


def train_here(folder: Path, *overrides: str) -> Record:
    """Train a tiny run on digits in this process."""
    from recipes.training import job

    record = job.run(configuration(folder, [*TINY, *overrides]))
    assert record is not None
    return record


def command(module: str, folder: Path, *arguments: str, **variables: str) -> subprocess.Popen[str]:
    """Start ``python -m recipes.MODULE`` in a folder, with stderr joined to stdout."""
    environment = os.environ | {"PYTHONPATH": str(CONF.parent), **variables}
    words = [python(), "-m", f"recipes.{module}", *arguments]
    return subprocess.Popen(
        words, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def finish(process: subprocess.Popen[str]) -> tuple[int, str]:
    """Wait for a command, and return its exit code and its output."""
    try:
        output, _ = process.communicate(timeout=400 * busy())
    finally:
        process.kill()
    return process.returncode, output


def wait_until(condition: Callable[[], object], pause: float = 0.05) -> None:
    """Poll until a condition holds, or fail."""
    deadline = time.monotonic() + 300 * busy()
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(pause)
