"""The part of a run that every worker executes: training, testing and writing the result."""

import gc
import logging
import os
import shlex
import sys
import warnings
from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Any

import lightning as L
import torch
from hydra.core.hydra_config import HydraConfig
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

import lightning_slowmo
from lightning_slowmo.commands.progress_bar import LIGHTNING_LOGGERS
from lightning_slowmo.runtime import time_split
from recipes.configuration import arguments, credentials, environment, hydra_versions
from recipes.configuration.config import instantiated
from recipes.configuration.settings import differing, settings, with_seed
from recipes.storage import run_folder
from recipes.storage.appends import rewrite_if_refused
from recipes.storage.lock import holding
from recipes.storage.migrations.warm_ups import keep_earlier_warm_up
from recipes.storage.record import Record
from recipes.tracking import wandb_runs
from recipes.tracking.logs import in_table, logged, note, noted
from recipes.training import hardware, probe, slurm
from recipes.training.callbacks import EPOCH_LOSS, Progress, Watch, from_all_ranks
from recipes.training.changed_settings import ApplyChangedSettings, peek, trained_with
from recipes.training.code_versions import CodeVersions
from recipes.training.commit import commit
from recipes.training.data_check import CheckData, writes_of
from recipes.training.final_weights import save_final
from recipes.training.hyperparameters import conceal_hyperparameters
from recipes.training.pace import KeepPace
from recipes.training.packages import check_same_package, package_of
from recipes.training.ranks import is_first_process
from recipes.training.trainer import make_trainer
from recipes.training.world_size import simulate_world_size


def run(config: DictConfig) -> Record | None:
    """Train or resume, save the weights, test, and write ``result.json``. Collective: all ranks must call this.

    Args:
        config: the resolved configuration, see ``conf/train.yaml``.

    Returns:
        The record on rank 0; None on the other ranks.

    Raises:
        ValueError: if the model lacks the metric or ignores a setting, or the checkpoint to resume from is unusable
            or would replace a setting.
        recipes.storage.lock.FolderInUse: on rank 0, if another run is training in the folder.
    """
    silence_libraries()
    environment.remember(config)
    wandb_runs.capture_console(config)
    lock = holding(config.run.folder) if is_first_process() else nullcontext()
    with lock, logged(config.run.folder), noted(time_split.log, config.run.folder), writes_of(config) as writes:
        plain: Any = OmegaConf.to_container(config)  # not resolved: it is written, and has no text from the environment
        start = run_folder.plan(plain)
        if start.finished and (in_table() or slurm.is_requeued()):
            return Record.read(config.run.folder) if is_first_process() else None
        had = trained_with(start.ckpt_path, plain)
        keep_earlier_warm_up(config, had)
        plain = OmegaConf.to_container(config)
        plain["versions"] = versions()  # now, as the code may be edited while this run trains
        code = CodeVersions(config)
        model, data, factories = _checked(config)
        watch = Watch(lambda: arguments.check_read(config, [name for name, each in factories.items() if each.called]))
        found = CheckData(config, writes)
        wanted = with_seed(plain)
        pace = KeepPace(peek(start.ckpt_path, plain), had, differing(had, wanted) if had else [], wanted)
        # This callback comes after the pace, which reads the restored rate, and after the check of the data.
        changes = ApplyChangedSettings(plain, had, start.ckpt_path, lambda: found.is_other)
        trainer = make_trainer(config, start, watch, found, pace, changes, code, package=package_of(model))
        conceal_hyperparameters(trainer, model, data)
        if trainer.is_global_zero:
            run_folder.prepare(plain, start)
        with wandb_runs.closing(trainer.loggers):
            if trainer.is_global_zero:
                wandb_runs.save_id(trainer.loggers, config.run.folder)
            shared = credentials.masked(plain)
            shared["run"]["overrides"] = credentials.masked_overrides(plain)
            for logger in trainer.loggers:
                if trainer.is_global_zero and isinstance(logger, package_of(model).loggers.CSVLogger):
                    rewrite_if_refused(logger.experiment)
                logger.log_hyperparams({k: v for k, v in shared.items() if k in factories or k not in arguments.GROUPS})
            path = config.ckpt_path if "${" in (start.ckpt_path or "") else start.ckpt_path  # a URL with a variable
            trainer.fit(model, datamodule=data, ckpt_path=path, weights_only=config.get("weights_only", True))
            measured = measure(trainer) | found._recorded() | {"parts": changes.parts}
            measured |= {"code": code.digests, "earlier_digests": code.earlier}
            if config.trainer.get("enable_checkpointing") is not False:
                save_final(trainer, config.run.folder)  # after the costs have been read
            metrics = final_metrics(config.metric, trainer, model, data, watch.validated, config.get("test") is True)
            return _conclude(config, plain, trainer, model, measured, metrics) if trainer.is_global_zero else None


def _checked(config: DictConfig) -> tuple[L.LightningModule, L.LightningDataModule, dict[str, arguments.Factory]]:
    """Return the seeded model, data and factories, after checking that the model logs the metric."""

    def seeded() -> tuple[L.LightningModule, L.LightningDataModule, dict[str, arguments.Factory]]:
        L.seed_everything(config.seed, workers=True, verbose=False)
        factories = make_factories(config)
        model, data = build(config, factories)
        if workers := config.strategy.get("workers"):
            simulate_world_size(data, workers, partial(instantiated, config.data))
        return model, data, factories

    model, data, factories = seeded()
    declared = getattr(model, "logged_metrics", ())
    if type(model).__module__.startswith("recipes."):  # these declare all their metrics
        probe.check_logged(config.metric, declared, model, data)
    if config.metric in (*declared, EPOCH_LOSS) or not probe.is_possible(config):
        return model, data, factories
    if (logged := probe.logged_names(config, model, data)) is not None:
        probe.check_logged(config.metric, {*declared, *logged}, model, data)
    del model, data  # before the second copy is built
    gc.collect()
    return seeded()


def silence_libraries() -> None:
    """Hide Lightning's banners, and warnings that only library authors can act on; ``python -W default`` shows them."""
    for name in LIGHTNING_LOGGERS:
        logging.getLogger(name).setLevel(logging.WARNING)
    time_split.log.setLevel(logging.INFO)
    if in_table():
        os.environ.setdefault("WANDB_SILENT", "true")
    if not sys.warnoptions:
        warnings.filterwarnings("ignore", ".*does not have many workers.*|.*LeafSpec.*is deprecated.*")
        warnings.filterwarnings("ignore", "Experiment logs directory .* exists")  # the old metrics have been renamed
        warnings.filterwarnings("ignore", "Detected an existing checkpoint")  # last.ckpt is meant to be replaced
        warnings.filterwarnings("ignore", "The `srun` command is available")  # the recipes start their own workers
        for category in (DeprecationWarning, FutureWarning):
            warnings.filterwarnings("ignore", category=category)


def make_factories(config: DictConfig) -> dict[str, arguments.Factory]:
    """Return the functions that build the optimizer and the schedule, if the model asks for them."""
    made = {name: instantiated(config[name]) for name in arguments.requested(config.model) if config[name]}
    return {name: arguments.Factory(hydra_versions.plain(each)) for name, each in made.items() if each is not None}


def build(
    config: DictConfig, factories: Mapping[str, Any] | None = None
) -> tuple[L.LightningModule, L.LightningDataModule]:
    """Return the model and the data module of a configuration; ``factories`` default to :func:`make_factories`."""
    data = instantiated(config.data)
    model = _build_model(config, factories)
    check_same_package(model, data)
    return model, data


def _build_model(config: DictConfig, factories: Mapping[str, Any] | None = None) -> L.LightningModule:
    given = dict.fromkeys(arguments.requested(config.model)) | dict(factories or make_factories(config))
    make_model = instantiated(config.model, _partial_=True)
    return make_model(**given)


def final_metrics(
    metric: str,
    trainer: L.Trainer,
    model: L.LightningModule,
    data: L.LightningDataModule,
    validated: int | None,
    test: bool = False,
) -> dict[str, float]:
    """Collective: return the metrics of the trained model, each as the mean over the ranks that have logged it.

    By default the test runs only if training and validation do not log the metric: a search must not see the test data.

    Args:
        metric: the run's metric.
        trainer: the Trainer, after its fit.
        model: the trained model.
        data: the data module.
        validated: the number of steps before the fit's last validation; None if there was none.
        test: whether to test in any case, as a project's ``test: true`` asks.
    """

    def logged() -> dict[str, float]:
        ranks = from_all_ranks({name: float(value) for name, value in trainer.callback_metrics.items()})
        return {name: mean(own[name] for own in ranks if name in own) for name in sorted(set().union(*ranks))}

    metrics = logged()
    if validated != trainer.global_step and not metric.startswith("test") and probe.can_run("val", model, data):
        trainer.validate(model, datamodule=data, verbose=False)
        metrics |= logged()
    if (test or metric not in metrics) and probe.can_run("test", model, data):
        trainer.test(model, datamodule=data, verbose=False)
        metrics |= logged()
    if metric not in metrics:
        raise ValueError(f"metric={metric} was not logged. Logged metrics: {', '.join(metrics)}.")
    return metrics


def _conclude(
    config: DictConfig,
    plain: dict[str, Any],
    trainer: L.Trainer,
    model: L.LightningModule,
    measured: dict[str, Any],
    metrics: dict[str, float],
) -> Record:
    """Write the record, and print its summary."""
    algorithm = getattr(trainer.strategy, "algorithm", None)
    about = config.run
    record = Record(
        experiment=about.experiment,
        label=about.strategy,
        algorithm=repr(algorithm) if algorithm is not None else type(trainer.strategy).__name__,
        data=about.data,
        model=about.model,
        overrides=credentials.masked_overrides(plain),
        seed=config.seed,
        metric=config.metric,
        mode=config.mode,
        value=metrics[config.metric],
        metrics={name: value for name, value in metrics.items() if not name.startswith("progress/")},
        parameters=sum(parameter.numel() for parameter in model.parameters()),
        sync_every=every if isinstance(every := getattr(algorithm, "sync_every", None), int) else None,
        slow_momentum=beta if isinstance(beta := getattr(algorithm, "slow_momentum", None), (int, float)) else None,
        versions=plain["versions"],
        paper=plain["paper"],
        options=plain["run"].get("options", []),
        settings=settings(plain),
        device=hardware.devices(trainer.strategy.root_device, trainer.world_size),
        **measured,
    )
    record.write(about.folder)
    wandb_runs.summarize(trainer.loggers, record)
    run_folder.remove_job_checkpoint(Path(about.folder))
    note(summary(record, metrics, about.folder), about.folder)
    return record


def summary(record: Record, metrics: Mapping[str, float], folder: str) -> str:
    """Return the lines printed after a run: its metrics, its cost, its folder, and the command for a report.

    Args:
        record: the run's record.
        metrics: the last logged value of each metric.
        folder: the run's folder.
    """
    shown = [
        f"{name} {value:.4g}" for name, value in metrics.items() if name.startswith("test") or name == record.metric
    ]
    took = f"{record.steps} steps on {record.workers} worker{'s' if record.workers > 1 else ''}"
    where = os.path.relpath(folder)
    in_sweep = HydraConfig.initialized() and HydraConfig.get().mode == RunMode.MULTIRUN  # it prints its own command
    report = "" if in_sweep else f" For a table and plots: slowmo-report {shlex.quote(where)}"
    return "\n".join(
        [
            ", ".join(shown),
            f"{took}, {record.ms_per_step:.1f} ms per step, {record.mb_sent:.4g} MB sent per worker",
            f"Results are in {where}.{report}",
        ]
    )


def measure(trainer: L.Trainer) -> dict[str, Any]:
    """Return the cost of a fit as fields of the record. Collective: the bytes sent are averaged over the ranks."""
    strategy: Any = trainer.strategy
    callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]
    progress = next(each for each in callbacks if isinstance(each, Progress))
    own = torch.tensor([progress.megabytes(trainer), progress.payload(trainer)], device=strategy.root_device)
    sent, payload = strategy.reduce(own, reduce_op="mean").tolist()
    return {
        "steps": trainer.global_step,
        "epochs": trainer.current_epoch,
        "workers": progress.workers,
        "seconds": round(progress.seconds, 3),
        "ms_per_step": round(1000 * progress.seconds / max(1, trainer.global_step), 3),
        "mb_sent": round(sent, 6),
        "payload_mb": round(payload, 6),
        **progress.exchanges(trainer),
    }


def versions() -> dict[str, str | None]:
    """Return the versions of the main packages, and the commit of this code if it is known."""
    packages = {"lightning_slowmo": lightning_slowmo, "torch": torch, "lightning": L}
    code = commit(Path(__file__).parents[2])
    return {
        **{name: str(package.__version__) for name, package in packages.items()},
        "code": code,
    }  # torch's: a subclass
