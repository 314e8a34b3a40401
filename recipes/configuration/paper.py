"""Lists how a run deviates from its paper's settings and data. Reports show a paper's figure only if it does not."""

import os
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import yaml
from hydra.errors import MissingConfigException
from omegaconf import DictConfig, OmegaConf

from recipes.configuration.composition import settings_of
from recipes.configuration.inventory import Inventory, differences
from recipes.configuration.replaced import DDP
from recipes.configuration.search_path import CONF, config_options
from recipes.configuration.settings import EARLIER_WARM_UP, default_of, settings
from recipes.configuration.tables import compose_train

EXECUTION_KEYS = {
    *("trainer.accelerator", "trainer.num_nodes", "trainer.devices", "trainer.precision", "trainer.benchmark"),
    *("trainer.accumulate_grad_batches", "trainer.deterministic", "trainer.num_sanity_val_steps"),
    *("trainer.check_val_every_n_epoch", "trainer.val_check_interval"),
    *("data.root", "data.batch_size", "data.max_tokens", "data.test_batch_size", "data.test_max_tokens"),
    *("model.channels_last", "model.compile", "model.capture", "optimizer.fused", "optimizer.foreach"),
    EARLIER_WARM_UP,  # with accumulation, it ends less than one step per epoch early
}
"""Settings that only affect how and where a run is computed. The batch sizes are compared separately."""

EVERY_STEP = "lightning_slowmo.AllReduce"
"""The algorithm whose result does not depend on the number of workers, given the global batch size."""

MAX_LISTED = 6
"""Maximum number of deviations that are listed; the others are counted."""


def departures(
    experiment: str | None,
    settings: Mapping[str, Any],
    workers: int,
    options: Sequence[str] = (),
    inventories: Iterable[Inventory] = (),
    paper: Mapping[str, Any] | None = None,
) -> list[str]:
    """Return a phrase for each way in which a run deviates from its paper's row; an empty list if it does not.

    A value that the experiment's ``paper.tunable`` allows is no deviation.

    Args:
        experiment: file of ``conf/experiment``.
        settings: the run's settings, see :func:`recipes.configuration.settings.settings`.
        workers: the run's number of workers.
        options: Hydra's own command-line options, such as ``--config-dir=mine``. Composing runs the code that the files
            name, so these must be the user's, and not a record's.
        inventories: the data that the run, or each of its seeds, has found.
        paper: the run's ``paper``; None for the experiment's.
    """
    if experiment is None:
        return []
    try:
        row = built_in_row(paper or _paper_of(experiment, *options)) or experiment
        stated, theirs = _paper_of(row, *options), settings_of([*options, f"experiment={row}"])
    except MissingConfigException:  # a custom experiment whose file is not on this machine
        return []
    settings, theirs = _with_algorithm(settings), _with_algorithm(theirs)
    found = list(dict.fromkeys(phrase for inventory in inventories for phrase in differences(inventory, stated)))
    if workers != (number := workers_of(theirs)) and theirs.get("strategy.algorithm._target_") != EVERY_STEP:
        found.append(f"{workers:,} workers instead of {number:,}")
    if (own_batch := global_batch_size(settings, workers)) != (batch := global_batch_size(theirs, number)):
        found.append(f"global batch size {own_batch:,} instead of {batch:,}")
    if (norm_batch := stated.get("norm_batch")) and settings.get("data.batch_size", norm_batch) != norm_batch:
        found.append(f"{settings['data.batch_size']:,} images per BatchNorm instead of {norm_batch:,}")
    for key, ours in _changed(settings, theirs).items():
        matters = key not in EXECUTION_KEYS and (
            not key.startswith("strategy.") or key.startswith("strategy.algorithm.")
        )
        if matters and not _is_tunable(stated, key, ours):
            found.append(f"{key}={ours} instead of {theirs.get(key, 'null')}")
    return found[:MAX_LISTED] + ([f"{len(found) - MAX_LISTED} more"] if len(found) > MAX_LISTED else [])


def _changed(settings: Mapping[str, Any], theirs: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's values that differ from an experiment's. An option that is newer than the run has not changed."""
    found = {}
    for key in {**settings, **theirs}:
        ours, wanted = (of.get(key, "null") for of in (settings, theirs))
        if ours != wanted and (key in settings or not _has_default(theirs, key)):
            found[key] = ours
    return found


def _has_default(settings: Mapping[str, Any], key: str) -> bool:
    try:
        return default_of(settings, key) is not None
    except ImportError:  # a report needs no fairseq, and lists the setting instead
        return False


def _is_tunable(paper: Mapping[str, Any], key: str, value: Any) -> bool:
    """Return whether ``paper.tunable`` has ``any`` for a setting, or a range ``[lowest, highest]`` with the value."""
    allowed = paper.get("tunable")
    for name in key.split("."):
        allowed = allowed.get(name) if isinstance(allowed, Mapping) else None
    if allowed == "any":
        return True
    return isinstance(allowed, Sequence) and isinstance(value, (int, float)) and allowed[0] <= value <= allowed[1]


def _tuned(experiment: str | None, settings: Mapping[str, Any], options: Sequence[str] = ()) -> dict[str, Any]:
    """Return the values that a run has chosen for settings that its paper does not state."""
    if experiment is None or not settings:
        return {}
    try:
        stated = _paper_of(experiment, *options)
        if not stated.get("tunable"):
            return {}
        theirs = settings_of([*options, f"experiment={experiment}"])
    except MissingConfigException:  # a custom experiment whose file is not on this machine
        return {}
    return {key: value for key, value in _changed(settings, theirs).items() if _is_tunable(stated, key, value)}


@cache
def _paper_of(experiment: str, *options: str) -> Mapping[str, Any]:
    if not has_experiment(experiment, options):
        raise MissingConfigException(f"There is no experiment {experiment}.")
    return compose_train([*options, f"experiment={experiment}"]).get("paper") or {}


def has_experiment(name: str | None, options: Sequence[str] = ()) -> bool:
    """Return whether a name is that of a file in ``conf/experiment``, or in that folder of a ``--config-dir``."""
    if name is None or os.path.isabs(name) or ".." in Path(name).parts:
        return False
    folders = filter(None, [str(CONF), config_options(options)[0]])
    return any(os.path.isfile(Path(folder, "experiment", f"{name}.yaml")) for folder in folders)


def built_in_row(paper: Mapping[str, Any]) -> str | None:
    """Return the built-in experiment of a paper's row. An experiment that extends it inherits the paper's figure."""
    namesakes = (experiment for experiment, row in _rows().items() if row == paper.get("row"))
    return next((each for each in namesakes if _paper_of(each).get("title") == paper.get("title")), None)


@cache
def _rows() -> dict[str, str]:
    """Return the name in its paper of each built-in experiment that has one."""
    rows = {}
    for path in sorted(CONF.glob("experiment/*/*.yaml")):
        paper = yaml.safe_load(path.read_text(encoding="utf-8")).get("paper") or {}
        if "row" in paper:
            rows[f"{path.parent.name}/{path.stem}"] = paper["row"]
    return rows


def deviation_notice(config: DictConfig, workers: int) -> str:
    """Return the end of a sentence that lists how a run's settings deviate; an empty string if they do not."""
    if not config.paper:
        return ""
    plain: Any = OmegaConf.to_container(config)
    other = departures(config.run.experiment, settings(plain), workers, config.run.options, paper=config.paper)
    whose = "paper" if config.paper.get("table") else "experiment"  # without a table, the settings are ours
    return f"differs from the {whose}'s: {', '.join(other)}." if other else ""


def _with_algorithm(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings in which DDP names the algorithm that it is equivalent to."""
    if settings.get("strategy._target_") == DDP:
        return {**settings, "strategy.algorithm._target_": EVERY_STEP}
    return dict(settings)


def workers_of(settings: Mapping[str, Any]) -> int:
    """Return an experiment's number of workers on the paper's cluster."""
    return settings.get("trainer.num_nodes", 1) * settings["trainer.devices"] // _processes_per_worker(settings)


def global_batch_size(settings: Mapping[str, Any], workers: int) -> int:
    """Return the samples (for translation, tokens) per optimizer step, summed over all workers."""
    each = settings.get("data.batch_size") or settings.get("data.max_tokens") or 0
    return workers * _processes_per_worker(settings) * each * settings.get("trainer.accumulate_grad_batches", 1)


def _processes_per_worker(settings: Mapping[str, Any]) -> int:
    """Return the number of processes per worker."""
    number = settings.get("strategy.processes_per_worker", 1)
    devices = settings.get("trainer.devices") if number == "all" else number
    return devices if isinstance(devices, int) and devices > 0 else 1
