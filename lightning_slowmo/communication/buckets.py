"""Parameters as a few long vectors, so that a message is one tensor and a formula one line."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

LARGEST = 2**22
"""Elements of a bucket on a CPU, unless a parameter has more. Larger ones cost time: their memory is mapped anew."""

ON_GPU = 8
"""How many times as large buckets are on a GPU, where each operation takes some time, however few its elements."""


owned: WeakKeyDictionary[Any, set[int]] = WeakKeyDictionary()
"""For an optimizer, parameters that an earlier one has, too. That one looks after them: with two common points and two
slow momenta, one parameter would be thrown back and forth."""


def local_tensor(tensor: Tensor) -> Tensor:
    """The memory of a tensor in this process, as real numbers: of a ``DTensor``, the local shard."""
    tensor = getattr(tensor, "_local_tensor", tensor).detach()
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def fetched(x: Tensor) -> Callable[[], Tensor]:
    """Begin to copy a tensor to the CPU; the result waits for it, but not for what a GPU is given in the meantime."""
    if x.device.type != "cuda":
        return x.cpu
    copy, arrived = x.to("cpu", non_blocking=True), torch.cuda.Event()
    arrived.record(torch.cuda.current_stream(x.device))  # another GPU may be the current one

    def read() -> Tensor:
        arrived.synchronize()
        return copy

    return read


def precise(dtype: torch.dtype) -> torch.dtype:
    """The dtype of means and slow state: at least float32, as 1 - 0.001 is 1 in half precision."""
    return torch.promote_types(dtype.to_real(), torch.float32)


def trainable(optimizer: Optimizer, shared: bool = False) -> list[list[Tensor]]:
    """The parameters that an optimizer trains now, by parameter group, without those that DDP is told to ignore.

    Args:
        optimizer: the user's own.
        shared: whether to take those, too, that an earlier optimizer looks after, see :data:`owned`.
    """
    seen = set[int]() if shared else {*owned.get(optimizer, ())}  # a tensor's own hash takes several times as long
    groups = []
    for group in optimizer.param_groups:
        own = [p for p in group["params"] if p.requires_grad and id(p) not in seen and not hasattr(p, "_ddp_ignored")]
        seen.update(map(id, own))
        groups.append(own)
    return groups


class Bucket:
    """Some parameters of one parameter group, dtype and device, or other tensors that belong to them.

    Args:
        parameters: whose values are read and written.
        group: index of their parameter group.
        tensors: the tensors to read and write, if not the parameters themselves.
    """

    def __init__(self, parameters: Sequence[Tensor], group: int = 0, tensors: Iterable[Tensor] | None = None) -> None:
        self.parameters, self.group = parameters, group
        self.tensors = [local_tensor(t) for t in (parameters if tensors is None else tensors)]
        self.sizes = [t.numel() for t in self.tensors]

    def read(self) -> Tensor:
        """Copy the values to one vector, of at least float32."""
        device = self.tensors[0].device  # slow state that was made later may be on another one
        x = torch.cat([t.reshape(-1).to(device) for t in self.tensors])
        return x.to(precise(x.dtype))

    def write(self, x: Tensor) -> None:
        """Overwrite the values with those of a vector."""
        torch._foreach_copy_(self.tensors, self._pieces(x))

    def add(self, x: Tensor, alpha: float = 1) -> None:
        """Add a vector to the values."""
        torch._foreach_add_(self.tensors, self._pieces(x), alpha=alpha)

    def add_to(self, x: Tensor, alpha: float = 1) -> Tensor:
        """Add the values to a vector, in place: new memory takes longer than arithmetic."""
        torch._foreach_add_(self._pieces(x), self.tensors, alpha=alpha)
        return x

    def _pieces(self, x: Tensor) -> list[Tensor]:
        return [piece.view(t.shape) for piece, t in zip(x.split(self.sizes), self.tensors, strict=True)]


def bucket_numel(groups: Iterable[Sequence[Tensor]]) -> int:
    """Elements of a bucket that suit the device of some parameters."""
    return LARGEST * (ON_GPU if any(p.is_cuda for group in groups for p in group) else 1)


def buckets(groups: Iterable[Sequence[Tensor]], most: int | None = None) -> Iterator[Bucket]:
    """Put the parameters of each group into buckets of ``most`` elements; :data:`LARGEST` if left out."""
    for index, group in enumerate(groups):
        kinds: dict[tuple[torch.dtype, torch.device], list[Tensor]] = {}
        for p in group:
            if p.numel():
                kinds.setdefault((p.dtype, p.device), []).append(p)
        for parameters in kinds.values():
            taken: list[Tensor] = []
            size = 0
            for p in parameters:
                if taken and size + p.numel() > (most or LARGEST):
                    yield Bucket(taken, index)
                    taken, size = [], 0
                taken.append(p)
                size += p.numel()
            yield Bucket(taken, index)


def pipeline(transfers: Iterable[Callable[[], None]], depth: int = 2) -> None:
    """Let a few transfers be on their way at once: taking one from the iterable begins it, calling it ends it."""
    in_flight: deque[Callable[[], None]] = deque()
    for end in transfers:
        in_flight.append(end)
        if len(in_flight) == depth:
            in_flight.popleft()()
    for end in in_flight:
        end()


WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""Whole numbers by size in bytes."""


def checksums(tensors: Iterable[Tensor]) -> Tensor:
    """A number for each tensor, another one if any of its bits changes, or some of its elements change places."""
    sums = torch.stack([torch.zeros((), dtype=torch.int64), *(_checksum(local_tensor(t)).cpu() for t in tensors)])[1:]
    return (sums ^ sums >> 32) % 2**52  # float64 holds that exactly; round numbers differ in their first bits alone


def _checksum(x: Tensor) -> Tensor:
    """Sum up the bits of all elements, read as whole numbers, with a factor that depends on where they are."""
    words = x.view(WORDS[x.itemsize])
    words = words.view(1, -1) if words.dim() < 2 else words
    lines = words.sum(0, dtype=torch.int64).flatten(), words.sum([*range(1, words.dim())], dtype=torch.int64)
    columns, rows = ((torch.arange(len(line), device=x.device) * 2 + 1).mul_(line).sum() for line in lines)
    return 8190 * columns + rows  # an odd number of times what a single element has, so that no bit is lost


def norms(tensors: Iterable[Tensor]) -> Tensor:
    """The 1-norm of each tensor: tells whether tensors are finite, and whether they differ."""
    return launch_norms(tensors)()


def launch_norms(tensors: Iterable[Tensor]) -> Callable[[], Tensor]:
    """Begin to compute :func:`norms`; the result waits for them."""
    found = [local_tensor(t) for t in tensors]
    found = [t if t.is_floating_point() else t.double() for t in found]
    parts = []
    for kind in {(t.dtype, t.device) for t in found}:
        alike = [index for index, t in enumerate(found) if (t.dtype, t.device) == kind]
        some = torch._foreach_norm([found[index] for index in alike], 1, dtype=precise(kind[0]))
        parts.append((alike, fetched(torch.stack(some).double())))

    def result() -> Tensor:
        numbers = torch.zeros(len(found)).double()
        for alike, read in parts:
            numbers[alike] = read()
        return numbers

    return result
