"""Converts the losses of runs of 0.9 and earlier, so that a report can average them with those of newer seeds."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

History = dict[int, dict[str, float]]

IN_NATS = "train/epoch_loss"
"""The one loss that translation runs did not log in bits."""


def with_current_units(record: Any, history: History) -> tuple[Any, History]:
    """Return a run's ``Record`` and its metrics by step, with all losses of a translation run in bits."""
    is_translation = str((record.settings or {}).get("model._target_")).startswith("recipes.translation.")
    if not is_translation or record.inventory is not None:  # records have had an inventory since the unit changed
        return record, history
    value = _in_bits({record.metric: record.value})[record.metric]
    converted = replace(record, value=value, metrics=_in_bits(record.metrics))
    return converted, {step: _in_bits(metrics) for step, metrics in history.items()}


def _in_bits(metrics: dict[str, float]) -> dict[str, float]:
    return {name: value / math.log(2) if name == IN_NATS else value for name, value in metrics.items()}
