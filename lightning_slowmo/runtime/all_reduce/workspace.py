"""The buffers of one sync, which a later sync reuses: a CPU pays a page fault for every 4 kB of a new tensor."""

from __future__ import annotations

from collections import Counter

import torch
from torch import Tensor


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
