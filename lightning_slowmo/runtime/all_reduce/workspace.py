"""Buffers that later syncs reuse: a CPU pays a page fault for every 4 kB of a new tensor."""

from __future__ import annotations

from collections import Counter

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket, precise


class Workspace:
    """Hands out vectors from memory that follows what recent syncs have taken.

    Only the training thread uses it, so on a GPU the memory belongs to the training stream. It may be reset only when
    no collective and no checkpoint refers to its vectors any more.
    """

    def __init__(self) -> None:
        self._memory: dict[tuple[torch.dtype, torch.device], Tensor] = {}
        self._taken = Counter[tuple[torch.dtype, torch.device]]()

    def take(self, length: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return an uninitialized vector; a new one if the memory is used up."""
        memory, start = self._memory.get((dtype, device)), self._taken[dtype, device]
        self._taken[dtype, device] += length
        if memory is None or start + length > len(memory):
            return torch.empty(length, dtype=dtype, device=device)
        return memory[start : start + length]

    def reset(self) -> None:
        """Hand out the same memory again, after resizing it if it was too small or much too large."""
        for (dtype, device), length in self._taken.items():
            if not length <= len(self._memory.get((dtype, device), ())) <= 1.5 * length:
                self._memory.pop((dtype, device), None)  # before its successor is allocated
                with torch.inference_mode(False):  # a worker may sync while it waits for a validation
                    self._memory[dtype, device] = torch.empty(length, dtype=dtype, device=device)
        self._taken.clear()


class Scratch:
    """One vector that each bucket of a blocking sync uses in turn.

    Args:
        reuse: whether to keep the vector. A GPU's allocator reuses memory by itself.
    """

    def __init__(self, reuse: bool) -> None:
        self._reuse = reuse
        self._memory: Tensor | None = None

    def vector(self, bucket: Bucket) -> Tensor:
        """Return an uninitialized vector like ``bucket.read()``, which is valid until the next call."""
        length, dtype, device = sum(bucket.sizes), precise(bucket.tensors[0].dtype), bucket.tensors[0].device
        memory = self._memory
        if memory is None or len(memory) < length or (memory.dtype, memory.device) != (dtype, device):
            with torch.inference_mode(False):  # a worker may sync while it waits for a validation
                memory = torch.empty(length, dtype=dtype, device=device)
            self._memory = memory if self._reuse else None
        return memory[:length]

    def release(self) -> None:
        """Free the vector."""
        self._memory = None
