"""The settings of a run: the values of its configuration that affect its result, and how two runs differ in them."""

from argparse import SUPPRESS
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from lightning_slowmo.runtime.signatures import signature
from recipes.configuration import credentials, environment

EARLIER_WARM_UP = "callbacks.earlier_warm_up._target_"
"""The setting with which a run keeps the warm-up that it began with, see :mod:`recipes.storage.migrations.warm_ups`."""

GROUPS = ("data", "model", "optimizer", "schedule", "strategy", "trainer", "callbacks")
"""Config groups that affect a run's result."""

IRRELEVANT = {
    *("data.seed", "data.cache", "data.text.cache", "data.download", "data.num_workers", "strategy.log_syncs"),
    *("trainer.enable_progress_bar", "trainer.enable_model_summary", "trainer.log_every_n_steps"),
    *("trainer.default_root_dir", "data.union"),
}
"""Keys in these groups that do not affect the result."""

PASSIVE_CALLBACKS = {"Progress", "ModelCheckpoint", "LearningRateMonitor", "DeviceStatsMonitor", "TQDMProgressBar"}
"""Callbacks that do not affect the result."""

PLACES = ("data.root", "data.path")
"""Keys of paths, which differ between machines: settings have only the last component."""


def settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the config values that affect a run's result, except the seed.

    Args:
        config: a resolved configuration.

    Returns:
        Values by dotted key, such as ``optimizer.lr``. Nulls are omitted, because new options default to null. Text
        from the environment is its expression, and a credential a mask, followed by a hash of its value.
    """
    folder, digests = config["run"]["folder"], config["run"].get("digests", {})
    found = dict(entry for group in GROUPS for entry in _settings(group, config.get(group)))
    found |= {key: environment.as_setting(found[key], digests[key]) for key in found if key in digests}
    found = {key: value.replace(folder, ".") if isinstance(value, str) else value for key, value in found.items()}
    return credentials.masked_settings(found)


def with_seed(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a resolved configuration, and its seed."""
    return settings(config) | {"seed": config["seed"]}


def flattened(node: Mapping[Any, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the values of nested mappings with their dotted keys."""
    for name, value in node.items():
        if isinstance(value, Mapping):
            yield from flattened(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def _settings(place: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping):
        if str(value.get("_target_")).rpartition(".")[2] not in PASSIVE_CALLBACKS:
            for name, inner in value.items():
                yield from _settings(f"{place}.{name}", inner)
    elif place not in IRRELEVANT and value is not None:
        yield place, Path(value).name if place in PLACES else value


def differing(had: Mapping[str, Any], wanted: Mapping[str, Any]) -> list[str]:
    """Return the keys in which an existing run's settings differ from the wanted ones.

    An option that did not exist in the version that made the run counts as having had its default value. A run
    keeps its version's warm-up by itself when it resumes, so that is no difference.
    """
    had = {key: default_of(wanted, key) for key in wanted if key not in had} | {**had}
    keys = (key for key in {**wanted, **had} if key != EARLIER_WARM_UP)
    return [key for key in keys if not environment.are_same(key, had.get(key, ...), wanted.get(key, ...))]


def _is_trial(settings: Mapping[str, Any] | None) -> bool:
    """Return whether a run only tests its code for a few steps, with Lightning's ``fast_dev_run``."""
    return bool((settings or {}).get("trainer.fast_dev_run"))


def default_of(config: Mapping[str, Any], key: str) -> Any:
    """Return a setting's default in the signature of its ``_target_``; None if there is none."""
    place, _, name = key.rpartition(".")
    target = config.get(f"{place}._target_")
    if target is None:
        return None
    from hydra.utils import get_object  # importing a target imports torch

    with suppress(ValueError):  # a C function without a signature
        if name in (parameters := signature(get_object(target)).parameters):
            return None if parameters[name].default is SUPPRESS else parameters[name].default
    return None
