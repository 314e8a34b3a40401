"""Builds the loggers of a run, and throwaway copies of them for code that must leave no logs."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

from omegaconf import DictConfig

from recipes.storage.record import METRICS
from recipes.tracking import wandb_runs
from recipes.training.packages import instantiated_in


def make_loggers(config: DictConfig, package: ModuleType, continues: bool) -> list[Any]:
    """Return the configured loggers in their order, followed by the report's CSV logger if they lack it.

    Args:
        config: the resolved configuration. An empty ``logger``, as of ``logger=none``, stays empty.
        package: the Lightning package.
        continues: whether the run continues the one in its folder.
    """
    if config.logger == {}:
        return []
    loggers = []
    for node in (config.logger or {}).values():
        more = wandb_runs.logger_arguments(config, continues, node) if node._target_.endswith(".WandbLogger") else {}
        loggers.append(instantiated_in(package, node, **more))
    csv, folder = package.loggers.CSVLogger, Path(config.run.folder, METRICS.parent).resolve()
    if not any(isinstance(logger, csv) and Path(logger.log_dir).resolve() == folder for logger in loggers):
        loggers.append(csv(config.run.folder, METRICS.parent.name, version=""))
    return loggers


@contextmanager
def scratch_loggers(config: DictConfig, package: ModuleType) -> Iterator[dict[str, Any]]:
    """Yield a Trainer's ``logger`` and ``default_root_dir``, with which a module can log without leaving anything.

    CSV and TensorBoard write to a temporary folder, W&B is disabled, and other loggers, which may contact a server,
    are replaced by Lightning's dummy.
    """
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        loggers = []
        for node in (config.logger or {}).values():
            if node._target_.endswith((".CSVLogger", ".TensorBoardLogger")):
                loggers.append(instantiated_in(package, node, save_dir=folder))
            elif node._target_.endswith(".WandbLogger"):
                loggers.append(instantiated_in(package, node, save_dir=folder, mode="disabled"))
            else:
                loggers.append(package.loggers.logger.DummyLogger())
        with wandb_runs.closing(loggers):
            yield {"logger": loggers or package.loggers.CSVLogger(folder), "default_root_dir": folder}
