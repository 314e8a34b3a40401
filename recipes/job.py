"""The part of a run that every worker executes: training, testing and writing the result."""

from __future__ import annotations

import hashlib
import logging
import os
import shlex
import subprocess
import sys
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import lightning as L
import torch
from hydra.utils import instantiate
from lightning.pytorch.callbacks import Checkpoint
from omegaconf import DictConfig, OmegaConf

import lightning_slowmo
from lightning_slowmo.progress_bar import LIGHTNING_LOGGERS
from recipes import run_folder, slurm, wandb_runs
from recipes.callbacks import CheckResume, Progress
from recipes.logs import logged
from recipes.record import Record, settings


def run(config: DictConfig) -> Record | None:
    """Train or resume, test, and write ``result.json``. Collective: all ranks must call this.

    Args:
        config: the resolved configuration, see ``conf/train.yaml``.

    Returns:
        The record on rank 0; None on the other ranks.

    Raises:
        ValueError: if the metric was not logged, or the checkpoint to resume from is unusable.
    """
    silence_libraries()
    with logged(config.run.folder):
        plain: Any = OmegaConf.to_container(config, resolve=True)
        start = run_folder.plan(plain)
        plain["versions"] = versions()  # now, as the code may be edited while this run trains
        L.seed_everything(config.seed, workers=True, verbose=False)
        model, data = build(config)
        trainer = make_trainer(config, start)
        if trainer.is_global_zero:
            run_folder.prepare(plain, start)
        with wandb_runs.closing(trainer.loggers):
            for logger in trainer.loggers:
                logger.log_hyperparams(plain)
            trainer.fit(model, datamodule=data, ckpt_path=start.ckpt_path)
            slurm.hide_requeue_checkpoints(config)
            return _conclude(config, plain, trainer, model, data)


def silence_libraries() -> None:
    """Hide Lightning's banners, and warnings that only library authors can act on; ``python -W default`` shows them."""
    for name in LIGHTNING_LOGGERS:
        logging.getLogger(name).setLevel(logging.WARNING)
    if not sys.warnoptions:
        warnings.filterwarnings("ignore", ".*does not have many workers.*|.*LeafSpec.*is deprecated.*")
        warnings.filterwarnings("ignore", "Experiment logs directory .* exists")  # the old metrics have been renamed
        warnings.filterwarnings("ignore", "Detected an existing checkpoint")  # last.ckpt is meant to be replaced
        for category in (DeprecationWarning, FutureWarning):
            warnings.filterwarnings("ignore", category=category)


def build(config: DictConfig) -> tuple[L.LightningModule, L.LightningDataModule]:
    """Return the model and the data module of a configuration."""
    data = instantiate(config.data, _convert_="all")
    model = instantiate(
        config.model,
        optimizer=instantiate(config.optimizer, _convert_="all"),
        schedule=instantiate(config.schedule, _convert_="all"),
        _convert_="all",
    )
    return model, data


def _conclude(
    config: DictConfig, plain: dict[str, Any], trainer: L.Trainer, model: L.LightningModule, data: L.LightningDataModule
) -> Record | None:
    """Evaluate the trained model, and write the record on rank 0."""
    measured = measure(trainer)
    metrics = dict(trainer.callback_metrics)
    if config.metric.startswith("val/"):  # hyperparameter selection must not see the test data
        if config.metric not in metrics:  # resumed after the last step
            trainer.validate(model, datamodule=data, verbose=False)
            metrics |= trainer.callback_metrics
    else:
        trainer.test(model, datamodule=data, verbose=False)
        metrics |= trainer.callback_metrics
    if not trainer.is_global_zero:
        return None
    if config.metric not in metrics:
        raise ValueError(f"metric={config.metric} was not logged. Logged metrics: {', '.join(sorted(metrics))}.")
    algorithm = getattr(trainer.strategy, "algorithm", None)
    about = config.run
    record = Record(
        experiment=about.experiment,
        label=about.strategy,
        algorithm=repr(algorithm) if algorithm is not None else type(trainer.strategy).__name__,
        data=about.data,
        model=about.model,
        overrides=list(about.overrides),
        seed=config.seed,
        metric=config.metric,
        mode=config.mode,
        value=float(metrics[config.metric]),
        parameters=sum(parameter.numel() for parameter in model.parameters()),
        sync_every=every if isinstance(every := getattr(algorithm, "sync_every", None), int) else None,
        slow_momentum=beta if isinstance(beta := getattr(algorithm, "slow_momentum", None), (int, float)) else None,
        versions=plain["versions"],
        paper=plain["paper"],
        options=plain["run"].get("options", []),
        settings=settings(plain),
        **measured,
    )
    record.write(about.folder)
    print(summary(record, {name: float(value) for name, value in metrics.items()}, about.folder), flush=True)
    return record


def summary(record: Record, metrics: Mapping[str, float], folder: str) -> str:
    """Return the lines printed after a run: its metrics, its cost, its folder, and the command for a report.

    Args:
        record: the run's record.
        metrics: the last logged value of each metric.
        folder: the run's folder.
    """
    tested = [f"{name} {value:.4g}" for name, value in sorted(metrics.items()) if name.startswith("test/")]
    took = f"{record.steps} steps on {record.workers} worker{'s' if record.workers > 1 else ''}"
    where = os.path.relpath(folder)
    return "\n".join(
        [
            ", ".join(tested or [f"{record.metric} {record.value:.4g}"]),
            f"{took}, {record.ms_per_step:.1f} ms per step, {record.mb_sent:.4g} MB sent per worker",
            f"Results are in {where}. For a table and plots: slowmo-report {shlex.quote(where)}",
        ]
    )


def make_trainer(config: DictConfig, start: run_folder.Plan | None = None) -> L.Trainer:
    """Return the Trainer with its strategy, callbacks and loggers. It saves checkpoints only if a callback does.

    Args:
        config: the resolved configuration.
        start: how the run starts in its folder; None for a new run.
    """
    start = start or run_folder.Plan(config.ckpt_path)
    callbacks = [instantiate(each, _convert_="all") for each in (config.callbacks or {}).values()]
    for_wandb = wandb_runs.logger_arguments(config, start.continues)
    loggers = [
        instantiate(each, **(for_wandb if each._target_.endswith(".WandbLogger") else {}), _convert_="all")
        for each in (config.logger or {}).values()
    ]
    return instantiate(
        config.trainer,
        strategy=instantiate(config.strategy, _convert_="all"),
        callbacks=[CheckResume(config.run.folder, resumes=bool(start.ckpt_path)), *callbacks],
        logger=loggers or False,
        enable_checkpointing=any(isinstance(callback, Checkpoint) for callback in callbacks),
        **slurm.trainer_arguments(config),
        _convert_="all",
    )


def measure(trainer: L.Trainer) -> dict[str, Any]:
    """Return the cost of a fit as fields of the record. Collective: the bytes sent are averaged over the ranks."""
    strategy: Any = trainer.strategy
    callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]
    progress = next((each for each in callbacks if isinstance(each, Progress)), Progress())
    sent = strategy.reduce(torch.tensor(progress.megabytes(trainer), device=strategy.root_device), reduce_op="mean")
    return {
        "steps": trainer.global_step,
        "epochs": trainer.current_epoch,
        "workers": progress.workers,
        "seconds": round(progress.seconds, 3),
        "ms_per_step": round(1000 * progress.seconds / max(1, trainer.global_step), 3),
        "mb_sent": round(float(sent), 6),
    }


def versions() -> dict[str, str | None]:
    """Return the versions of the main packages, and the commit of this code if it is in a git repository."""
    packages = {"lightning_slowmo": lightning_slowmo, "torch": torch, "lightning": L}
    code = commit(Path(__file__).parents[1])
    return {
        **{name: str(package.__version__) for name, package in packages.items()},
        "code": code,
    }  # torch's: a subclass


def commit(top: Path) -> str | None:
    """Return a checkout's commit, with a digest of any uncommitted changes; None if git does not track the code."""

    def git(*arguments: str) -> bytes:
        return subprocess.run(["git", *arguments], cwd=top, capture_output=True, check=True, timeout=10).stdout

    code = ["lightning_slowmo", "recipes", "conf", ":!recipes/results", ":!*.md"]
    try:
        git("ls-files", "--error-unmatch", "recipes/job.py")  # fails if it is installed inside another repository
        head = git("rev-parse", "HEAD").decode().strip()
        edited = git("diff", "HEAD", "--binary", "--", *code)
        added = git("ls-files", "--others", "--exclude-standard", "-z", "--", *code).split(b"\0")[:-1]
        edited += b"".join(name + (top / os.fsdecode(name)).read_bytes() for name in added)
    except (OSError, subprocess.SubprocessError):
        return None
    return f"{head} with edits {hashlib.sha256(edited).hexdigest()[:8]}" if edited else head
