"""Runs ``slowmo-train`` in this process up to the start of its workers or its call of sbatch, and records them."""

import io
import json
import logging
import os
import re
import runpy
import sys
import tempfile
import warnings
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import lightning as L
import pytest
import torch
from hydra.core.hydra_config import HydraConfig
from hydra.experimental.callback import Callback
from omegaconf import OmegaConf
from torch.utils.data import random_split

from recipes.launching import processes, sweeps
from tests.recipes import fake_slurm
from tests.recipes.small_runs import CONF

SLURM = "defaults: [/experiment/digits/slowmo, override /hydra/launcher: slurm]\n"
DIGITS = "defaults: [/experiment/digits/slowmo]\n"

LIMITS = "echo MaxArraySize = 4"
"""What scontrol reports."""

EXPERIMENTS = {
    "long": SLURM + "hydra: {launcher: {partition: long}}",
    "long_and_brief": SLURM + "hydra: {launcher: {partition: long, timeout_min: 30}}\noptimizer: {lr: 0.3}",
    "short": SLURM + "hydra: {launcher: {partition: short}}",
    "partition_by_seed": SLURM + "hydra: {launcher: {partition: 'p${seed}'}}",
    "joblib": "defaults: [/experiment/digits/sgp, override /hydra/launcher: joblib]\nhydra: {launcher: {n_jobs: 1}}",
    "optuna": "defaults: [/experiment/digits/slowmo, override /hydra/sweeper: optuna]",
    "variable": DIGITS + "hydra: {job: {chdir: true, env_set: {OF_EXPERIMENT: '007'}}}",
    "callback": DIGITS + f"hydra: {{callbacks: {{mark: {{_target_: {__name__}.Mark}}}}}}",
    "folder_by_seed": DIGITS + "hydra: {sweep: {subdir: '${seed}'}}",
    "bucket": DIGITS + "hydra: {sweep: {dir: 'memory://bucket'}}",
    "folds": f"defaults: [override /data: null]\ndata: {{_target_: {__name__}.Folds, fold: 0}}",
    "small": SLURM + "hydra: {launcher: {mem_gb: 16}}",
    "large": SLURM + "hydra: {launcher: {mem_gb: 32}}",
    "absent_on_cluster": "defaults: [/experiment/cifar10/sgp, override /hydra/launcher: slurm]",
    "1e-3": DIGITS + "optimizer: {lr: 1.0e-3}",
    "2024": DIGITS + "seed: 2024",
}
"""A project's experiments: those with settings of Hydra, and those whose names look like numbers."""


class Mark(Callback):
    """Marks a job's folder."""

    def on_job_start(self, config, **_):
        Path(config.hydra.runtime.output_dir, "marked").touch()


class Folds(L.LightningDataModule):
    """Splits its data when it is built, which the meta device cannot, and notes each preparation."""

    def __init__(self, fold: int, needs: str = "torch"):
        super().__init__()
        self.fold, self.needs = fold, needs
        self.parts = random_split(range(10), [8, 2])

    def prepare_data(self):
        import_module(self.needs)
        with open("prepared", "a") as file:
            print(self.fold, file=file)


def network_with_real_tensors(**_):
    """Return a network whose constructor reads a tensor's value."""
    return torch.nn.Linear(int(torch.tensor(64)), 10)


@dataclass
class Start:
    """A run whose workers are about to start."""

    folder: str
    run: dict
    """Everything that its workers get, without its folder and its command."""
    launcher: dict
    """The launcher that its configuration names."""


@dataclass
class Outcome:
    """What a command has started or submitted, and what it has printed."""

    starts: dict[int | None, Start] = field(default_factory=dict)
    """By the job's number."""
    request: dict[str, str] | None = None
    """The options in the script that sbatch got."""
    output: str = ""
    has_jobs: bool = False
    """Whether Hydra has begun any job."""
    script: str = ""
    """The last script that sbatch got."""
    prepared: list[str] = field(default_factory=list)
    """The folds for which :class:`Folds` has prepared its data."""

    @property
    def warning(self) -> str:
        """The warning before the first job; empty if there is none."""
        found = re.findall(r"^Warning: (.*?)^\[\d{4}-", self.output, re.M | re.S)
        assert len(found) <= 1, self.output
        return "".join(found)


def start(*words: str, sbatch: str = "exit 1") -> Outcome:
    """Run a command in an empty folder, with the experiments above, and a script that answers in place of sbatch."""
    outcome, printed = Outcome(), io.StringIO()

    def record(config, _):
        hydra, plain = HydraConfig.get(), OmegaConf.to_container(config)
        del plain["run"]["overrides"], plain["run"]["swept"]
        folder = config.run.folder
        marks = [os.environ.get("OF_EXPERIMENT"), os.getcwd() == folder, Path(folder, "marked").exists()]
        run = json.loads(json.dumps(plain).replace(folder, "FOLDER")) | {"context": marks}
        launcher = {key: hydra.launcher.get(key) for key in ("_target_", "partition", "account")}
        outcome.starts[OmegaConf.select(hydra, "job.num")] = Start(folder, run, launcher)
        return SimpleNamespace(value=config.optimizer.lr)

    with ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        (top / "conf/experiment").mkdir(parents=True)
        for name, text in EXPERIMENTS.items():
            (top / f"conf/experiment/{name}.yaml").write_text(f"# @package _global_\n{text}\n")
        stack.enter_context(patch.dict(os.environ, HOME=str(top / "home"), XDG_CACHE_HOME="cache"))
        fake_slurm.install(top / "bin", sbatch=f'cp "$1" script; {sbatch}', srun="exit 1", scontrol=LIMITS)
        patches = stack.enter_context(pytest.MonkeyPatch.context())
        patches.chdir(top)
        patches.setattr(logging.root, "handlers", [])  # Hydra replaces them
        patches.setattr(logging.root, "level", logging.root.level)
        patches.setattr(sys, "argv", ["train", "--config-dir=conf", *words])
        patches.setattr(processes, "start_workers", record)
        at_exit = []
        patches.setattr(sweeps, "atexit", SimpleNamespace(register=at_exit.append))
        with redirect_stdout(printed), redirect_stderr(printed), warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always")
            try:
                runpy.run_path(str(CONF.parent / "recipes/train.py"), run_name="__main__")
            except SystemExit as stop:
                print(stop.code)
            for function in at_exit:
                function()
        outcome.output = "\n".join([printed.getvalue(), *(str(each.message) for each in warned)])
        outcome.has_jobs = any(top.rglob(".hydra"))
        outcome.prepared = (top / "prepared").read_text().split() if (top / "prepared").exists() else []
        if (script := top / "bin/script").exists():
            outcome.script = script.read_text()
            options = re.findall(r"^#SBATCH --([\w-]+)=(.*)", outcome.script, re.M)
            outcome.request = dict(options)
            assert len(outcome.request) == len(options), "sbatch would drop one of two equal options"
    assert " raised " not in outcome.output, outcome.output  # Hydra's warning for an exception in a callback
    return outcome
