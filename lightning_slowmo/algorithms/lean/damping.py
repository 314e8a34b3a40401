"""Damps SGD's momentum where a delayed outer step moves the parameters against it, which could otherwise resonate."""

from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import Bucket, repeated
from lightning_slowmo.runtime.optimizer_probes import is_per_element_state
from lightning_slowmo.runtime.packed_state import editing

STEADY = 0.5
"""Cosine between a worker's consecutive updates from which it counts as descending steadily, and not as oscillating."""


def _norms(x: Tensor, lengths: Sequence[int], order: int = 2) -> Tensor:
    """Return the norm of each segment of a vector, with a rounding that does not depend on the other segments."""
    return torch.stack(torch._foreach_norm(x.split(list(lengths)), order))


def cosines(a: Tensor, b: Tensor, lengths: Sequence[int]) -> Tensor:
    """Return the cosine between each pair of segments of two vectors, or 0 if one is zero. ``a`` is overwritten."""
    norm_a, norm_b = _norms(a, lengths), _norms(b, lengths)
    magnitudes = _norms(a.mul_(b), lengths, 1)
    dots = _norms(a.clamp_(min=0), lengths, 1).mul_(2).sub_(magnitudes)  # torch has no foreach sum
    return dots.div_(norm_a).div_(norm_b).nan_to_num_(0.0, 0.0, 0.0).clamp_(-1, 1)


def dense_momenta(optimizer: Optimizer, parameters: Iterable[Tensor]) -> dict[Tensor, Tensor]:
    """Return the momentum buffers of those parameters that have a dense one."""
    momenta = {p: optimizer.state.get(p, {}).get("momentum_buffer") for p in parameters}
    return {p: m for p, m in momenta.items() if m is not None and is_per_element_state(m, p) and not m.is_sparse}


def prepare_damping(optimizer: Optimizer, bucket: Bucket, sent: Tensor, anchor: Bucket) -> Callable[[], None]:
    """Record a bucket before its outer step, and return the function that damps its momentum afterwards.

    Args:
        optimizer: the inner optimizer.
        bucket: the parameters.
        sent: their values at the sync, in host memory if they are offloaded.
        anchor: their global parameters.
    """
    if not (momenta := dense_momenta(optimizer, bucket.parameters)):
        return lambda: None
    buffers = [momenta[p] if p in momenta else torch.zeros_like(p) for p in bucket.parameters]
    # The update before the sync, negated, and the one since.
    device = bucket.tensors[0].device
    start = sent.to(device)
    unsteady = cosines(anchor.read().to(start).sub_(start), bucket.read().sub_(start), bucket.sizes) > -STEADY
    before = bucket.read().to(sent.device)

    def damp() -> None:
        with editing(buffers) as values:
            momentum = bucket.of(values)
            opposition = cosines(bucket.add_to(before.to(device), -1), m := momentum.read(), bucket.sizes).clamp_(max=0)
            momentum.write(m.mul_(repeated(1 - opposition.square_() * unsteady, bucket.sizes)))

    return damp
