"""Tells the drift that rounding causes between replicas from a divergence, given samples of their parameters.

The rule looks at the steps since the previous comparison, so it is as sharp late in a run as early. A parameter has
diverged if its distance from worker 0's has grown by more than rounding explains, plus a tenth of how far it has moved.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from lightning_slowmo.communication.packed_weights import stored_parts

SAMPLE = 64
"""The most elements that are compared of each shard."""

ROUNDING = 4.0
"""The drift that rounding explains after n steps, in units of sqrt(n) * eps * |weights|. Stochastic rounding is a
random walk, and this is at least 5.6 of its standard deviations."""

SHARE_OF_MOVEMENT = 0.1
"""The part of a parameter's movement by which replicas may differ, since kernels and optimizer states round, too."""

FEW = 8
"""A sample with fewer elements may hardly move by chance, so it is allowed the movement of the median parameter."""

Values = np.ndarray[Any, Any]

Samples = dict[str, tuple[Values, float]]
"""The result of :func:`read_samples`."""


class Sample(NamedTuple):
    """Some elements of a parameter's shard.

    Attributes:
        values: the elements as the bytes of float32 numbers, with zeros for those that are not finite.
        trained: whether the parameter is trained.
        escaped: whether the hook has lost the parameter, or has never had it.
    """

    values: bytes
    trained: bool
    escaped: bool


class Verdict(IntEnum):
    """How much a parameter differs between replicas."""

    EQUAL = 0
    DRIFTED = 1
    DIVERGED = 2


def read_samples(parameters: Mapping[str, Tensor]) -> Samples:
    """Return a sample of each shard of floats, and the machine epsilon of its dtype. This waits for a GPU once."""
    views = {name: view for name, p in parameters.items() if (view := _view(p)) is not None}
    if not views:
        return {}
    device = next(iter(views.values())).device
    flat = torch.cat([view.to(device, torch.float32) for view in views.values()]).cpu().numpy()
    parts = np.split(np.nan_to_num(flat, posinf=0, neginf=0), np.cumsum([len(view) for view in views.values()])[:-1])
    epsilons = [max(torch.finfo(view.dtype).eps, torch.finfo(torch.float32).eps) for view in views.values()]
    return dict(zip(views, zip(parts, epsilons, strict=True), strict=True))


def _view(p: Tensor) -> Tensor | None:
    """Return evenly spaced elements of a shard; None if it is empty, or stored as integers or in 8 bits."""
    if is_lazy(p) or p.is_meta or p.layout is not torch.strided:
        return None
    x = stored_parts(p)[0]
    if not (x.numel() and x.is_floating_point() and x.itemsize > 1):
        return None
    return x.reshape(-1)[:: -(-x.numel() // SAMPLE) | 1]  # an odd stride crosses the columns of a matrix


class Drift:
    """Follows how far this process's shards move, and how far they are from worker 0's."""

    def __init__(self) -> None:
        self._previous: dict[str, Values] = {}
        self._movements: dict[str, float] = {}  # a maximum that halves at each comparison
        self._distances: dict[str, float] = {}  # that have been accepted

    def judge(
        self, own: Mapping[str, Sample], first: Mapping[str, Sample], epsilons: Mapping[str, float], steps: int
    ) -> dict[str, Verdict]:
        """Return the verdict on each parameter that both workers have.

        Args:
            own: this worker's samples.
            first: worker 0's samples.
            epsilons: the machine epsilon of each parameter's dtype.
            steps: the steps since the previous call.
        """
        for name, sample in own.items():
            self._record_movement(name, _values(sample))
        median = float(np.median([self._movements[name] for name in own if own[name].trained] or [0.0]))
        shared = (name for name in own if name in first)
        return {name: self._verdict(name, own[name], first[name], epsilons[name], steps, median) for name in shared}

    def _record_movement(self, name: str, values: Values) -> None:
        previous, self._previous[name] = self._previous.get(name, values), values
        moved = _rms(values - previous) if len(previous) == len(values) else 0.0
        self._movements[name] = max(moved, self._movements.get(name, 0.0) / 2)

    def _verdict(self, name: str, own: Sample, first: Sample, epsilon: float, steps: int, median: float) -> Verdict:
        if own.values == first.values:
            self._distances.pop(name, None)
            return Verdict.EQUAL
        if not (own.trained or first.trained):
            return Verdict.DRIFTED
        if len(own.values) != len(first.values):
            return Verdict.DIVERGED
        values, others = _values(own), _values(first)
        distance, movement = _rms(values - others), self._movements[name]
        if len(values) < FEW:
            movement = max(movement, median)
        allowed = ROUNDING * max(steps, 1) ** 0.5 * epsilon * (max(_rms(values), _rms(others)) + movement)
        if not (own.escaped or first.escaped):
            allowed += SHARE_OF_MOVEMENT * movement
        if distance - self._distances.get(name, 0.0) > allowed:
            return Verdict.DIVERGED
        self._distances[name] = distance
        return Verdict.DRIFTED


def _values(sample: Sample) -> Values:
    return np.frombuffer(sample.values, np.float32).astype(np.float64)


def _rms(values: Values) -> float:
    return float(values @ values / len(values)) ** 0.5
