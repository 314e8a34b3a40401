"""Upgrades the configurations and results that earlier releases saved, from dictionaries to dictionaries."""

import math
import re
from collections.abc import Mapping
from copy import copy
from typing import Any

from recipes.configuration import credentials
from recipes.configuration.settings import EARLIER_WARM_UP, IRRELEVANT, flattened

Release = tuple[int, ...]

EARLIER_DEFAULTS: dict[str, list[tuple[Release, str, Any]]] = {
    "lightning_slowmo.compression.Uniform": [((0, 17), "fit_range", False)],
    "lightning_slowmo.Quantized": [((0, 17), "bits", 4), ((0, 17), "error_feedback", False)],
    "lightning_slowmo.QuantizedStrategy": [((0, 17), "bits", 4), ((0, 17), "error_feedback", False)],
    "lightning_slowmo.SparseLoCo": [((0, 17), "divide_by", "workers")],
    "lightning_slowmo.SQuARM": [
        ((0, 20), "sync_every", 5),
        ((0, 20), "compressor", {"_target_": "lightning_slowmo.compression.SignTopK", "fraction": 0.01}),
        ((0, 20), "trigger", {"_target_": "lightning_slowmo.Threshold", "initial": 0.0, "growth": 0.0, "every": 1}),
    ],
}
"""By target: up to which release an absent or null argument had which value, in the form of a config file.

Add an entry when a constructor's default or the meaning of null changes, or when a new argument's default is not the
earlier behaviour. A changed value in ``conf/`` needs none, because a run stores that value.
"""

MOVED = {
    "recipes.callbacks.": "recipes.training.callbacks.",
    "recipes.schedules.": "recipes.training.schedules.",
    "recipes.sweeps.": "recipes.launching.sweeps.",
    "recipes.compat.schedules.": "recipes.storage.migrations.warm_ups.",
    "recipes.training.earlier_warm_ups.": "recipes.storage.migrations.warm_ups.",
}
"""The module of each ``_target_`` that a run may name under another one."""

_OF_STRATEGIES = {"workers_per_node": "processes_per_worker", "bucket_cap_mb": None, "shard_slow_state": None}

RETIRED: dict[str, dict[str, str | None]] = {
    "lightning_slowmo.SlowMoStrategy": _OF_STRATEGIES,
    "lightning_slowmo.SlowMoModelParallelStrategy": _OF_STRATEGIES,
    "lightning_slowmo.SimulatedStrategy": _OF_STRATEGIES,
    "lightning_slowmo.Lean": {"as_far": "match_row_norms", "sgd_share": "sgd_lr_scale", "divided": None},
}
"""By target: the successor of each retired argument, or None if it has no effect."""

ENDLESS_WARM_UP = "recipes.storage.migrations.warm_ups.EndlessWarmUp"

SHORT_WARM_UP = "recipes.storage.migrations.warm_ups.ShortWarmUp"

IN_NATS = "train/epoch_loss"
"""The one loss that translation runs of 0.9 and earlier did not log in bits."""


def configuration(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a saved configuration in today's terms."""
    config = _upgraded(saved, _release((saved.get("versions") or {}).get("lightning_slowmo")))
    if overrides := (saved.get("run") or {}).get("overrides"):
        config["run"]["overrides"] = _overrides(overrides, dict(flattened(saved)))
    return config


def settings(saved: Mapping[str, Any], version: str | None) -> dict[str, Any]:
    """Return the settings that a version has saved, by their dotted keys, in today's terms.

    Up to 0.18 they spell out the credentials that did not come from the environment.
    """
    nested: dict[str, Any] = {}
    parents = {key[: dot.start()] for key in saved for dot in re.finditer(r"\.", key)}
    beside_children = {key: value for key, value in saved.items() if key in parents}  # as optimizer and optimizer.lr
    for key, value in saved.items():
        if key in beside_children:
            continue
        *sections, name = key.split(".")
        node = nested
        for section in sections:
            node = node.setdefault(section, {})
        node[name] = value
    upgraded = beside_children | dict(flattened(_upgraded(nested, _release(version))))
    return credentials.masked_settings({key: value for key, value in upgraded.items() if value is not None})


def history_of_run(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's settings and earlier parts in today's terms. Those of 0.11 to 0.17 name no version."""
    history = _with_settings(saved, saved.get("version", "0.17"))
    return history | ({"command": _with_settings(saved["command"], None)} if "command" in saved else {})


def record(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of a ``result.json`` in today's terms."""
    values = _with_settings(saved, saved.get("versions", {}).get("lightning_slowmo"))
    had = saved.get("settings") or {}
    values["overrides"] = credentials.masked_words(_overrides(saved["overrides"], had), credentials.searchable(had))
    if had:
        values["settings"] = {key: value for key, value in values["settings"].items() if key not in IRRELEVANT}
    values |= credentials.masked({key: saved[key] for key in ("data_paths", "command") if key in saved})
    values["value"] = metrics({saved["metric"]: saved["value"]}, saved)[saved["metric"]]
    return values | {"metrics": metrics(saved.get("metrics", {}), saved)}


def progress(saved: Mapping[str, float]) -> dict[str, float]:
    """Return a checkpoint's counters of time and bytes. If it has counted no payload, all its bytes stand in."""
    return {"payload": saved["megabytes"], **saved}


def why_not_comparable(had: Mapping[str, Any], wanted: Mapping[str, Any]) -> str | None:
    """Return a phrase for a run that cannot stand for one with the same settings, as a trial of a search must."""
    if had.get(EARLIER_WARM_UP) != ENDLESS_WARM_UP or EARLIER_WARM_UP in wanted:
        return None
    return "of version 0.10 or earlier, whose warm-up never ended, so that it trained below its stated learning rate"


def metrics(logged: Mapping[str, float], result: Mapping[str, Any]) -> dict[str, float]:
    """Return some metrics of a run in today's units, given the fields of its result."""
    is_translation = str((result.get("settings") or {}).get("model._target_")).startswith("recipes.translation.")
    if is_translation and result.get("inventory") is None and IN_NATS in logged:  # both came with 0.10
        return {**logged, IN_NATS: logged[IN_NATS] / math.log(2)}
    return dict(logged)


def _release(version: str | None) -> Release:
    """Return the first two numbers of a version; none if it is unknown, which sorts before all releases."""
    return tuple(int(number) for number in re.findall(r"\d+", version or "")[:2])


def _with_settings(saved: Mapping[str, Any], version: str | None) -> dict[str, Any]:
    """Upgrade the ``settings`` and the ``arguments`` of a result or a checkpoint, and those of its ``parts``."""
    values = dict(saved)
    if saved.get("settings"):
        values["settings"] = settings(saved["settings"], version)
    if saved.get("arguments"):
        values["arguments"] = credentials.masked_words(
            saved["arguments"], credentials.searchable(saved.get("settings"))
        )
    if saved.get("parts"):
        values["parts"] = [_with_settings(part, version) for part in saved["parts"]]
    return values


def _upgraded(saved: Mapping[str, Any], release: Release) -> dict[str, Any]:
    config = _with_current_arguments(saved, release)
    is_own_data = str((config.get("data") or {}).get("_target_")).startswith("recipes.")
    if release <= (0, 17) and is_own_data and (config.get("trainer") or {}).get("use_distributed_sampler") is False:
        config["trainer"]["use_distributed_sampler"] = None  # which means the same for these data modules
    if release and release <= (0, 10) and (warm_up := _earlier_warm_up(config)):
        config["callbacks"] = {**(config.get("callbacks") or {}), "earlier_warm_up": {"_target_": warm_up}}
    return config


def _with_current_arguments(node: Any, release: Release) -> Any:
    """Return a copy in which each ``_target_`` has today's name and arguments."""
    if isinstance(node, list):
        return [_with_current_arguments(value, release) for value in node]
    if not isinstance(node, Mapping):
        return node
    node = {name: _with_current_arguments(value, release) for name, value in node.items()}
    if not isinstance(target := node.get("_target_"), str):
        return node
    node["_target_"] = _moved(target)
    for name, successor in RETIRED.get(target, {}).items():
        if (value := node.pop(name, None)) is not None and successor:
            node[successor] = value
    for last, name, value in EARLIER_DEFAULTS.get(target, ()):
        if release <= last and node.get(name) is None:
            node[name] = copy(value)
    return node


def _moved(target: str) -> str:
    return next((new + target.removeprefix(old) for old, new in MOVED.items() if target.startswith(old)), target)


def _overrides(words: list[str], saved: Mapping[str, Any]) -> list[str]:
    """Return a run's overrides with today's keys and targets, given its saved values by their dotted keys."""
    found = []
    for word in words:
        key, equals, value = word.partition("=")
        place, dot, name = key.rpartition(".")
        successor = RETIRED.get(str(saved.get(f"{place.lstrip('+~')}._target_")), {}).get(name, name)
        if successor:
            found.append(f"{place}{dot}{successor}{equals}{_moved(value)}")
    return found


def _earlier_warm_up(config: Mapping[str, Any]) -> str | None:
    """Return the class that repeats how 0.10 and earlier miscounted a run's warm-up; None if they counted it right."""
    schedule, trainer = config.get("schedule") or {}, config.get("trainer") or {}
    target = str(schedule.get("_target_", "recipes."))
    if not schedule.get("warmup_epochs", target.endswith(".milestones") or not target.startswith("recipes.")):
        return None
    if trainer.get("max_epochs") in (None, -1) and trainer.get("max_steps") not in (None, -1):
        return ENDLESS_WARM_UP
    return SHORT_WARM_UP if (trainer.get("accumulate_grad_batches") or 1) > 1 else None
