"""Vectors that later syncs reuse: a CPU pays a page fault for every 4 kB of a new tensor."""

from collections import Counter
from collections.abc import Mapping

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket, precise

Kind = tuple[torch.dtype, torch.device]


class VectorPool:
    """Hands out uninitialized vectors, and keeps at most as many as have been in use at once.

    A vector that is never recycled is freed like any tensor. Only the training thread uses the pool, so on a GPU the
    memory belongs to the training stream.
    """

    def __init__(self) -> None:
        self._free: dict[Kind, list[Tensor]] = {}

    def take(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return the start of the shortest free vector that is long enough. If all are too short, one is replaced."""
        free = self._free.get((dtype, device), [])
        free.sort(key=Tensor.numel)
        with torch.inference_mode(False):  # a worker may sync while it waits for a validation
            for index in range(len(free)):
                if free[index].numel() >= numel:
                    return free.pop(index)[:numel]
            del free[-1:]  # before its successor is allocated
            return torch.empty(numel, dtype=dtype, device=device)

    def take_for(self, bucket: Bucket) -> Tensor:
        """Return a vector for ``bucket.read_into``."""
        return self.take(sum(bucket.sizes), precise(bucket.tensors[0].dtype), bucket.tensors[0].device)

    def recycle(self, x: Tensor) -> None:
        """Take back a result of :meth:`take`, to which no collective and no checkpoint refers any more."""
        self._free.setdefault((x.dtype, x.device), []).append(x if x._base is None else x._base)

    def scratch(self, bucket: Bucket, reuse: bool) -> Tensor:
        """Return a vector for a bucket. With ``reuse``, it is valid only until the next vector is taken."""
        x = self.take_for(bucket)
        if reuse:
            self.recycle(x)
        return x

    def release(self) -> None:
        """Free the vectors that are not in use."""
        self._free.clear()


class Workspace:
    """The vectors of one sync, as parts of one pooled vector per kind, so that fragments of any layout can share it.

    Args:
        pool: the source of the memory.
        expected: the elements of each kind that the sync is expected to take.

    Attributes:
        taken: the elements of each kind that it has taken.
    """

    def __init__(self, pool: VectorPool, expected: Mapping[Kind, int]) -> None:
        self._pool = pool
        self._memory = {kind: pool.take(numel, *kind) for kind, numel in expected.items()}
        self.taken = Counter[Kind]()

    def take(self, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return an uninitialized vector; a new one if the memory is used up."""
        memory, start = self._memory.get((dtype, device)), self.taken[dtype, device]
        self.taken[dtype, device] += numel
        if memory is None or start + numel > len(memory):
            return torch.empty(numel, dtype=dtype, device=device)
        return memory[start : start + numel]

    def recycle(self) -> None:
        """Give the memory back to the pool."""
        for memory in self._memory.values():
            self._pool.recycle(memory)
        self._memory = {}
