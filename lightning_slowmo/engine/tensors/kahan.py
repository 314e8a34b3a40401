"""An optimizer with Kahan summation keeps the digits that a half-precision weight cannot hold in a buffer.

Weight and buffer are one value. The algorithms therefore work on their sum in float32, and what they leave is split
again.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.layout import STAND_INS
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.optimizer_probes import compensation_key, is_per_element_state


class KahanSums:
    """Holds a float32 tensor for each weight that has a Kahan buffer."""

    def __init__(self) -> None:
        self._sums: dict[Tensor, Tensor] = {}  # kept between syncs, whose plans have views of them

    def release(self) -> None:
        """Free the tensors."""
        self._sums = {}

    def as_weights(self, runtimes: Sequence[Runtime]) -> AbstractContextManager[None]:
        """Let the sums stand in for the weights of these runtimes in this context, which may be nested."""
        return self._standing_in(buffers) if (buffers := _buffers(runtimes)) else nullcontext()

    @contextmanager
    def _standing_in(self, buffers: Mapping[Tensor, Tensor]) -> Iterator[None]:
        weights = {p: local_tensor(p) for p in buffers}
        for p, weight in weights.items():
            if p not in self._sums or self._sums[p].device != weight.device:
                self._sums[p] = torch.empty_like(weight, dtype=torch.float32)
            STAND_INS.setdefault(id(p), {})[weight.data_ptr()] = self._sums[p].copy_(weight).add_(buffers[p])
        try:
            yield
        finally:
            for p, weight in weights.items():
                total, buffer = STAND_INS[id(p)].pop(weight.data_ptr()), buffers[p]
                if not STAND_INS[id(p)]:
                    del STAND_INS[id(p)]
                is_same = total == weight.float() + buffer  # splitting it again would round the buffer
                weight.copy_(weight.where(is_same, total))
                buffer.copy_(buffer.where(is_same, total - weight))


def _buffers(runtimes: Sequence[Runtime]) -> dict[Tensor, Tensor]:
    """Return the Kahan buffer of each synced weight that has one, unless its sum stands in for it already."""
    found = {}
    for runtime in runtimes:
        if key := compensation_key(runtime.optimizer):
            for p in runtime.trained_parameters():
                buffer = runtime.optimizer.state.get(p, {}).get(key)
                if p.numel() and local_tensor(p).itemsize < 4 and is_per_element_state(buffer, p):
                    found[p] = local_tensor(buffer)
    return found
