"""Detects that several workers of a sharded model have the same first batch.

``device_mesh["data_parallel"]`` has all data-parallel ranks under Lightning's own strategy, but only one worker's here.
A loader that splits its data by that mesh therefore repeats them on every node.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import torch
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor

from lightning_slowmo.communication.checksums import _digest, checksums

REMEDY = (
    'device_mesh["data_parallel"] has the ranks of one node only. Split the data over all nodes: '
    "DistributedSampler(dataset, **strategy.distributed_sampler_kwargs) in Lightning, and DistributedSampler(dataset) "
    "in plain PyTorch. A stream needs the same rank and num_replicas."
)


def batch_digest(batch: Any) -> int | None:
    """Return a hash of a batch; None if it has no tensor, array or text, or has an object that cannot be read."""
    try:
        return _read_digest(batch)
    except Exception:  # a batch may hold any tensor or container, and such a batch is not checked
        return None


def _read_digest(batch: Any) -> int | None:
    contents, has_samples = list[Any](), False
    for leaf in _leaves(batch):
        if isinstance(leaf, Tensor) and leaf.layout is torch.strided and not (leaf.is_nested or leaf.is_meta):
            contents.append(checksums([leaf.resolve_conj().resolve_neg()]).item() if leaf.numel() else None)
        elif isinstance(leaf, np.ndarray) and not leaf.dtype.hasobject:
            contents.append(leaf.tobytes())
        elif isinstance(leaf, str | bytes | int | float | np.number | None):
            contents.append(leaf)
        else:
            return None
        has_samples |= isinstance(leaf, Tensor | np.ndarray | str | bytes)
    return _digest(contents) if has_samples else None


def _leaves(batch: Any) -> Iterator[Any]:
    if isinstance(batch, Mapping):
        batch = [*batch.values()]
    elif is_dataclass(batch):
        batch = [getattr(batch, field.name, None) for field in fields(batch)]
    if isinstance(batch, list | tuple):
        for part in batch:
            yield from _leaves(part)
    else:
        yield batch


def check_first_batches(digests: Sequence[tuple[int, int | None]]) -> None:
    """Warn if two workers share a batch, which may be a constant, given each process's worker and :func:`batch_digest`.

    Raises:
        ValueError: if the data are split within the workers, and all workers have the same parts.
    """
    by_worker: dict[int, list[int | None]] = {}
    for worker, digest in digests:
        by_worker.setdefault(worker, []).append(digest)
    first, *others = by_worker.values()
    if others and len({*first} - {None}) > 1 and all(other == first for other in others):
        raise ValueError(f"All workers have the same first batches, so the nodes repeat each other's data. {REMEDY}")
    readers: dict[int, int] = {}
    for worker, digest in digests:
        if digest is not None and readers.setdefault(digest, worker) != worker:
            rank_zero_warn(
                f"Workers {readers[digest]} and {worker} have the same first batch, so the nodes seem to repeat each "
                f"other's data. {REMEDY}"
            )
            return
