"""Converts SensedSGD's momentum and residual of 0.1 and 0.2, which are measurements by another matrix."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.algorithms.sensed_sgd import Sensing, sensing_for, to_blocks
from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.engine.migrations.run import Run

GOLDEN, MASK = 0x9E3779B97F4A7C15, 2**64 - 1


def _split_mix(state: int) -> int:
    """Return the word of SplitMix64 that follows a state."""
    state = (state + GOLDEN) & MASK
    state = (state ^ state >> 30) * 0xBF58476D1CE4E5B9 & MASK
    state = (state ^ state >> 27) * 0x94D049BB133111EB & MASK
    return state ^ state >> 31


def _random_words(seed: int, purpose: int, count: int) -> Tensor:
    start = _split_mix(_split_mix(seed) ^ purpose) >> 1
    return torch.tensor([_split_mix(start + index * GOLDEN) & MASK >> 1 for index in range(-1, count - 1)])


def shortest_vector(table: Tensor, sensing: Mapping[str, Any]) -> Tensor:
    """Return the shortest vector that has some measurements by the matrix of those releases."""
    height = min(sensing["block"], 1 << (sensing["length"] - 1).bit_length())
    phi = Sensing(height, len(table), torch.Generator(), table)
    phi.signs = (1 - 2 * (_random_words(sensing["seed"], 0, height) & 1)).to(table).view(-1, 1)
    phi.rows = _random_words(sensing["seed"], 1, height).argsort(stable=True)[: len(table)].sort().values
    return phi.adjoint(table).view(-1)[: sensing["length"]]


def remeasured(tables: Sequence[Tensor], sensings: Sequence[Any], large: Sequence[Tensor], run: Run) -> Tensor:
    """Return this worker's columns of today's measurements, given the saved table and matrix of each dtype."""
    dtypes = [*dict.fromkeys(p.dtype for p in large)]
    order = sorted(large, key=lambda p: dtypes.index(p.dtype))
    saved = torch.cat([shortest_vector(table, sensing) for table, sensing in zip(tables, sensings, strict=True)])
    pieces = dict(zip(order, saved.split([local_tensor(p).numel() for p in order]), strict=True))
    x = torch.cat([pieces[p] for p in large])
    phi = sensing_for(run.algorithm, x)  # type: ignore[arg-type]
    return phi.measure(to_blocks(x, phi.height, run.workers)).chunk(run.workers, dim=1)[run.rank].contiguous()
