"""Finds the tensors that differ between the workers, and makes them equal."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import buckets, wait_for
from lightning_slowmo.communication.checksums import checksums
from lightning_slowmo.communication.packed_weights import stored_parts
from lightning_slowmo.communication.workers import Workers


def differing_tensors(workers: Workers, tensors: Sequence[Tensor]) -> list[Tensor]:
    """Collective: compare checksums, and return the tensors that are not identical on all workers."""
    if workers.size == 1 or not tensors:
        return []
    rows = wait_for(workers.all_gather(checksums(tensors).to(tensors[0].device)))
    return [t for t, differs in zip(tensors, (rows != rows[0]).any(0).tolist(), strict=True) if differs]


@torch.no_grad()
def broadcast(workers: Workers, tensors: Sequence[Tensor]) -> None:
    """Collective: overwrite tensors with worker 0's values."""
    for bucket in buckets([[x for t in tensors for x in stored_parts(t)]]):
        x = torch.cat([t.reshape(-1) for t in bucket.tensors])
        wait_for(workers.broadcast(x.view(torch.uint8)))  # as bytes: backends lack bool and int16
        bucket.write(x)


def broadcast_if_different(workers: Workers, tensors: Sequence[Tensor]) -> None:
    """Collective: overwrite tensors with worker 0's values, sending only the tensors that differ."""
    with workers.overhead():
        broadcast(workers, differing_tensors(workers, tensors))


class DivergenceWarning(UserWarning):
    """Workers differ in a tensor that DDP would keep equal, or drift ever further apart."""
