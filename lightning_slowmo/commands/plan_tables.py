"""Counts the bytes of a model with untied embedding tables, for ``slowmo-plan --tables``. Imports torch lazily."""

lazy import torch

lazy from lightning_slowmo.quantized.run_setting import setting_of

TOUCHED = 0.05
"""The share of the tables' rows in which some worker is assumed to have a gradient in a step."""

_ROWS, _WIDTH = 64_000, 256
"""The shape of the model that is counted, whose rows are divided between a table and a dense matrix."""


def touched_share(share: float) -> float:
    """Return the share of all parameters that a step touches, given the share in untied embedding tables."""
    return 1 - share * (1 - TOUCHED)


def payloads_with_tables(share: float, workers: int, elementwise: bool) -> dict[str, float]:
    """Return the payload bytes per parameter of the presets that treat tables apart, as a run's advice counts them.

    Args:
        share: the share of the parameters in embedding tables that no dense layer shares.
        workers: the number of workers.
        elementwise: whether the optimizer is elementwise.
    """
    table, dense = torch.empty(_ROWS, _WIDTH, device="meta").tensor_split([round(share * _ROWS)])
    parameters = [p for p in (table, dense) if p.numel()]
    setting = setting_of("quantized", parameters, workers, {"optimizer": elementwise}, {table: TOUCHED})
    payloads = {name: payload / setting.params for name, payload in setting.payloads.items()}
    return payloads | {"lean_auto": payloads["lean"]}
