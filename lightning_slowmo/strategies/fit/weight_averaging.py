"""Averages the copies of the model that Lightning's ``WeightAveraging`` and ``StochasticWeightAveraging`` keep.

Under DDP such a copy is the same on all ranks. It is linear in the weights, so the mean of the workers' copies is the
copy that the averaged model would have given. Any other callback's tensors are its own.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim.swa_utils import AveragedModel

from lightning_slowmo.communication.buckets import bucket_numel, buckets, wait_for
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.runtime.model_tensors import shared_tensors


@torch.no_grad()
def average_copies(engine: Engine, callbacks: Sequence[Any]) -> None:
    """Collective: average in each callback's copy what the averaged model has averaged. The copies stay averaged.

    A copy that not all ranks have updated equally often is left alone.
    """
    tensors, workers = shared_tensors(engine.module), engine.workers
    mixed = {name: t for name, t in tensors.items() if t in engine.averaged_model.mixed}
    own = [_updated_copy(callback) for callback in callbacks]
    rows = workers.gather_objects([updates for updates, _ in own])
    for (updates, copy), *by_rank in zip(own, *rows, strict=False):
        if not updates or set(by_rank) != {updates}:
            continue
        groups = [[copy[name] for name in mixed if name in copy]]
        with workers.overhead():
            for bucket in buckets(groups, bucket_numel(groups)):
                values, device = bucket.read(), next(iter(mixed.values())).device  # a copy may be kept on the CPU
                bucket.write(wait_for(workers.mean(values.to(device))).to(values.device))


def _updated_copy(callback: Any) -> tuple[int, dict[str, Tensor]]:
    """Return how often a callback has updated its copy, and the copy's tensors by name."""
    copy = callback._average_model
    counter, module = (copy, copy.module) if isinstance(copy, AveragedModel) else (callback, copy)
    updates = int(getattr(counter, "n_averaged", None) or 0)
    return updates, shared_tensors(module) if updates else {}
