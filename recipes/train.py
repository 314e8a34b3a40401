"""Trains one experiment, or a sweep of experiments.

    slowmo-train experiment=cifar10/slowmo_local_sgd seed=1 data.root=data/cifar10
    slowmo-train --multirun experiment=digits/slowmo seed=1,2,3 strategy.algorithm.slow_momentum=0,0.4,0.6

Hydra composes ``conf/``; ``--help`` lists the groups, and ``--cfg job`` prints the configuration. Each run writes its
configuration, log, metrics and ``result.json`` to its own folder, and resumes from that folder if it was interrupted.

Each run gets new worker processes, so no state carries over to the next run of a sweep. Processes started by torchrun
or srun are themselves the workers.

Patches argparse's check of help texts while Hydra builds its parser.
"""

from recipes.training import slurm

if __name__ == "__main__":
    slurm.record_signals()  # before the imports, which can take minutes on a cluster's file system

import math
import os
import sys
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import hydra
from hydra.conf import HydraConf
from hydra.core.hydra_config import HydraConfig
from hydra.errors import CompactHydraException
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf, open_dict

from recipes.configuration import config as configuration
from recipes.configuration.arguments import check_read
from recipes.configuration.environment import redacted
from recipes.configuration.folders import check_not_url
from recipes.configuration.hydra_versions import VERSION_BASE
from recipes.configuration.inventory import check_inventory
from recipes.configuration.launch_paths import anchor_paths
from recipes.configuration.overrides import _with_absolute_interpolations, options, quote_paths
from recipes.configuration.paper import deviation_notice
from recipes.configuration.search_path import project_first, replacement_notice
from recipes.configuration.simulated import is_simulated, resolved
from recipes.configuration.swept_files import allowing_keys_of_swept_files
from recipes.launching.child_processes import release_unless_worker
from recipes.launching.ending import ending_without_traceback
from recipes.launching.import_path import enter_job
from recipes.launching.kept_settings import with_kept_settings
from recipes.launching.preflight import _check_strategy, take_inventory
from recipes.launching.processes import processes_of, run_here, start_workers
from recipes.launching.search import check_choice, is_search
from recipes.storage import run_folder
from recipes.storage.lock import holding
from recipes.storage.record import Record
from recipes.tracking.logs import in_table, logged, note
from recipes.training.first_line import print_first_line
from recipes.training.ranks import is_first_process, name_launch, started_outside

# torch and Lightning are imported only when a run starts, so that --help and --cfg are fast.


@contextmanager
def unchecked_help() -> Iterator[None]:
    """Disable argparse's check that each help text is a string, which one of Hydra 1.3's options fails.

    See https://github.com/facebookresearch/hydra/issues/3121.
    """
    with patch.object(ArgumentParser, "_check_help", lambda *_: None):
        yield


@unchecked_help()
@hydra.main(config_path="../conf", config_name="train", **VERSION_BASE)
def main(config: DictConfig) -> float | None:
    """Run the configuration that Hydra composed.

    Returns:
        The metric, for sweepers; None on ranks other than 0.

    Raises:
        CompactHydraException: if the configuration is invalid, a package or data are missing, or a worker failed.
            Hydra prints its message without a traceback.
    """
    slurm.record_signals()  # submitit calls this function without running the module
    enter_job()  # with n_jobs=1, joblib runs its jobs in the sweep's own process
    context = HydraConfig.get()
    with_report = is_simulated(config) and context.mode == RunMode.RUN and not in_table()
    with without_traceback():
        config.run.overrides = _with_absolute_interpolations(context.overrides.task)
        if context.mode == RunMode.MULTIRUN:  # a swept file may have its own
            check_not_url(str(context.sweep.dir), "hydra.sweep.dir")
        check_choice(config, context)
        configuration.check_names(config)
        print_notices(config, context)
        with open_dict(config):
            config.run.options = options(context)
        anchor_paths(config, context)
        hierarchical = OmegaConf.select(config, "strategy.processes_per_worker")
        skips_finished = context.mode == RunMode.MULTIRUN or in_table() or slurm.is_requeued()
        config = resolved(config)
        release_unless_worker(config)
        config, kept = with_kept_settings(config, skips_finished)
        if kept and is_first_process():
            with logged(config.run.folder):
                note(f"This run {kept}", config.run.folder)
        config.run.swept = list(OmegaConf.select(context.callbacks, "sweep.swept", default=[]))  # type: ignore[arg-type]
        configuration.check(config)
        check_read(config)
        start = run_folder.plan(OmegaConf.to_container(config))  # type: ignore[arg-type]
    if hierarchical and not config.paper and not config.strategy.processes_per_worker:
        print("On a single node each process is a worker: strategy.processes_per_worker=all would leave only one.")
    record: Record | None
    if start.finished and context.mode == RunMode.MULTIRUN:
        with without_traceback():
            record = Record.read(config.run.folder)
        print(
            f"Skipping {config.run.folder}: it has finished with these settings ({record.metric} {record.value:.4g})."
        )
    elif started_outside(config):
        record = run_here(config)
    else:
        with without_traceback():
            record = check_and_start(config)
    if with_report and "LOCAL_RANK" not in os.environ:
        from recipes.report.__main__ import main as report

        report([config.run.folder, *(each for each in config.run.options if each.startswith("--config-dir="))])
    if record is not None and is_search(context) and not math.isfinite(record.value):
        raise CompactHydraException(f"The trial diverged: {record.metric} is {record.value}.")
    return record.value if record is not None else None


def print_notices(config: DictConfig, context: HydraConf) -> None:
    """Print and log how a project's own files are used, on rank 0."""
    if not is_first_process():
        return
    lines = [replacement_notice(each.path) for each in context.runtime.config_sources if each.provider == "project"]
    if keys := configuration.script_keys(config):
        lines.append(f"The recipes do not read these keys of {context.job.config_name}.yaml: {', '.join(keys)}.")
    with logged(config.run.folder):
        for line in filter(None, lines):
            note(line, config.run.folder)


def check_and_start(config: DictConfig) -> Record:
    """Check the strategy and the data once, in this process, and then run the workers."""
    with holding(config.run.folder), logged(config.run.folder):
        processes = processes_of(config.trainer)
        workers = config.strategy.get("workers") or processes // (config.strategy.get("processes_per_worker") or 1)
        if notice := deviation_notice(config, workers):
            print(f"This run {notice} It may need another learning rate.")
        _check_strategy(config)
        check_inventory(take_inventory(config), config)
    return start_workers(config, processes)


@contextmanager
def without_traceback() -> Iterator[None]:
    """Make Hydra print only the message of an error that users can fix; ``HYDRA_FULL_ERROR=1`` adds the traceback."""
    try:
        yield
    except (ValueError, ImportError, OSError, RuntimeError) as error:
        raise CompactHydraException(redacted(str(error))) from error


if __name__ == "__main__":
    print_first_line(sys.argv[1:])
    sys.argv[1:] = quote_paths(sys.argv[1:])
    configuration.check_files(sys.argv[1:])
    slurm.name_default_folder(sys.argv[1:])
    name_launch()
    with project_first(sys.argv[1:]), allowing_keys_of_swept_files(), ending_without_traceback():
        main()
