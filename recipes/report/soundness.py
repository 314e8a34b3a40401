"""Checks the inner values of a record, so that one damaged run cannot end the report of the others."""

from collections.abc import Mapping
from types import UnionType
from typing import Any, Union, get_args, get_origin

from recipes.configuration.config import check_value
from recipes.storage.record import Part, Record, _type_hints

LARGEST = 10**15
"""The largest count, time or size in a record, and the largest step in a log."""

MOST_WORKERS = 10**6
"""The most workers in a record. The cost model's time grows with their number."""

_AMOUNTS = ("steps", "epochs", "seconds", "ms_per_step", "mb_sent", "payload_mb", "parameters", "slow_momentum")

_SETTINGS: dict[str, Any] = {
    **dict.fromkeys(("strategy._target_", "model._target_", "data._target_"), str),
    **dict.fromkeys(("trainer.num_nodes", "trainer.accumulate_grad_batches", "strategy.workers"), int),
}
"""The types of the settings that a report computes with."""

_BATCH_SIZES = dict.fromkeys(("data.batch_size", "data.max_tokens"), int)
"""The further types of a run that is compared with a paper's row. Other data modules may use these names freely."""

_PAPER: dict[str, Any] = {
    **dict.fromkeys(("title", "table", "row", "unit", "metric"), str | float | None),
    **dict.fromkeys(("value", "spread"), float | None),
    **dict.fromkeys(("unstated", "differences"), list[str] | None),
}
"""The types of the keys of ``paper`` that a report shows."""


def check_record(record: Record) -> None:
    """Check the types inside a record's lists and mappings, and the ranges of its numbers.

    Raises:
        ValueError: with the first wrong value.
    """
    stages: list[Record | Part] = [record, *(record.parts or ())]
    for each in stages:
        _check_all(vars(each), _type_hints(type(each)))
        _check_all(each.settings or {}, _SETTINGS | (_BATCH_SIZES if record.paper else {}))
    _check_all(record.paper or {}, _PAPER)
    _check_all(record.inventory or {}, dict.fromkeys(("training_images", "training_sentences"), int))
    ranges = dict.fromkeys((*_AMOUNTS, "messages_per_sync", "overlap_steps"), (0, LARGEST))
    ranges |= dict.fromkeys(("sync_every", "steps_per_sync"), (1, LARGEST)) | {"workers": (1, MOST_WORKERS)}
    for name, (low, high) in (ranges | {"finished": (0, 10**11)}).items():
        if (value := getattr(record, name)) is not None and not low <= value <= high:
            raise ValueError(f"{name} must be from {low} to {high:,}, got {value}")


def _check_all(values: Mapping[str, Any], hints: Mapping[str, Any]) -> None:
    for name in values.keys() & hints.keys():
        _check(name, values[name], hints[name])


def _check(name: str, value: Any, hint: Any) -> None:
    """Check a value against a type hint, and likewise each item of a list or a mapping."""
    if isinstance(value, Part) or hint is Any:
        return
    if not isinstance(value, (list, dict)):
        check_value(name, value, hint)
        if isinstance(value, int) and abs(value) >= 2**64:
            raise ValueError(f"{name} has more than 64 bits")
        return
    options = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    fitting = [option for option in options if get_origin(option) is type(value)]
    if not fitting:
        raise ValueError(f"{name} must not be a {'list' if isinstance(value, list) else 'mapping'}")
    for item in value.values() if isinstance(value, dict) else value:
        _check(f"each of its {name}", item, get_args(fitting[0])[-1])
