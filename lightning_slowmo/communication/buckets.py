"""Buckets: parameters flattened into a few long vectors, so that a message is one tensor and a formula one line."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

LARGEST = 2**22
"""The size of a bucket on a CPU, in elements, unless one parameter is larger. Larger allocations cost page faults."""

ON_GPU = 8
"""The factor by which buckets are larger on a GPU, where each kernel launch has a fixed cost."""


def local_tensor(tensor: Tensor) -> Tensor:
    """Return a detached, real view of a tensor's memory in this process; for a ``DTensor``, of the local shard."""
    tensor = getattr(tensor, "_local_tensor", tensor).detach()
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def fetched(x: Tensor) -> Callable[[], Tensor]:
    """Launch a copy to the CPU. The returned function waits for it, but not for later work on the GPU."""
    if x.device.type != "cuda":
        return x.cpu
    copy, arrived = x.to("cpu", non_blocking=True), torch.cuda.Event()
    arrived.record(torch.cuda.current_stream(x.device))  # another GPU may be the current one

    def read() -> Tensor:
        arrived.synchronize()
        return copy

    return read


def precise(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of averages and slow state: at least float32, because 1 - 0.001 rounds to 1 in bfloat16."""
    return torch.promote_types(dtype.to_real(), torch.float32)


def trainable(optimizer: Optimizer, excluded: Collection[int] = ()) -> list[list[Tensor]]:
    """Return the parameters that an optimizer currently trains, by group, except those that DDP is set to ignore.

    Args:
        optimizer: the inner optimizer.
        excluded: ``id()`` of further parameters to leave out.
    """
    seen, groups = set(excluded), []  # hashing a tensor takes several times as long as hashing its id
    for group in optimizer.param_groups:
        new = [p for p in group["params"] if p.requires_grad and id(p) not in seen and not hasattr(p, "_ddp_ignored")]
        seen.update(map(id, new))
        groups.append(new)
    return groups


class Bucket:
    """Parameters of one group, dtype and device, or a state tensor of each, read and written as one vector.

    Args:
        parameters: the parameters in the bucket.
        group: index of their parameter group.
        tensors: the tensors to read and write, if not the parameters themselves.
    """

    def __init__(self, parameters: Sequence[Tensor], group: int = 0, tensors: Iterable[Tensor] | None = None) -> None:
        self.parameters, self.group = parameters, group
        self.tensors = [local_tensor(t) for t in (parameters if tensors is None else tensors)]
        self.sizes = [t.numel() for t in self.tensors]

    def read(self) -> Tensor:
        """Return a copy of the values as one vector, in at least float32."""
        device = self.tensors[0].device  # slow state that was created later may be on another device
        x = torch.cat([t.reshape(-1).to(device) for t in self.tensors])
        return x.to(precise(x.dtype))

    def write(self, x: Tensor) -> None:
        """Overwrite the values from a vector."""
        torch._foreach_copy_(self.tensors, self._pieces(x))

    def add(self, x: Tensor, alpha: float = 1) -> None:
        """Add a vector to the values."""
        torch._foreach_add_(self.tensors, self._pieces(x), alpha=alpha)

    def add_to(self, x: Tensor, alpha: float = 1) -> Tensor:
        """Add the values to a vector, in place: allocating takes longer than the arithmetic."""
        torch._foreach_add_(self._pieces(x), self.tensors, alpha=alpha)
        return x

    def _pieces(self, x: Tensor) -> list[Tensor]:
        return [piece.view(t.shape) for piece, t in zip(x.split(self.sizes), self.tensors, strict=True)]


def bucket_numel(groups: Iterable[Sequence[Tensor]]) -> int:
    """Return the bucket size, in elements, for the device of these parameters."""
    return LARGEST * (ON_GPU if any(p.is_cuda for group in groups for p in group) else 1)


def buckets(groups: Iterable[Sequence[Tensor]], most: int | None = None) -> Iterator[Bucket]:
    """Split each parameter group into buckets of at most ``most`` elements, by default :data:`LARGEST`."""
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
    """Keep up to ``depth`` transfers in flight. Iterating launches a transfer, and calling it waits for it."""
    in_flight: deque[Callable[[], None]] = deque()
    for wait in transfers:
        in_flight.append(wait)
        if len(in_flight) == depth:
            in_flight.popleft()()
    for wait in in_flight:
        wait()


WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""Integer dtypes by size in bytes."""


def checksums(tensors: Iterable[Tensor]) -> Tensor:
    """Return a checksum of each tensor, which changes if a bit flips or elements are swapped."""
    sums = torch.stack([torch.zeros((), dtype=torch.int64), *(_checksum(local_tensor(t)).cpu() for t in tensors)])[1:]
    return (sums ^ sums >> 32) % 2**52  # exact in float64; the fold keeps the high bits


def _checksum(x: Tensor) -> Tensor:
    """Return the sum of all elements, reinterpreted as integers and weighted by their position."""
    words = x.view(WORDS[x.itemsize])
    words = words.view(1, -1) if words.dim() < 2 else words
    lines = words.sum(0, dtype=torch.int64).flatten(), words.sum([*range(1, words.dim())], dtype=torch.int64)
    columns, rows = ((torch.arange(len(line), device=x.device) * 2 + 1).mul_(line).sum() for line in lines)
    return 8190 * columns + rows  # each element's weight is odd, so no bit is lost


def norms(tensors: Iterable[Tensor]) -> Tensor:
    """Return the 1-norm of each tensor, a cheap test for non-finite values and for differences between workers."""
    return launch_norms(tensors)()


def launch_norms(tensors: Iterable[Tensor]) -> Callable[[], Tensor]:
    """Launch the computation of :func:`norms`, and return a function that waits for them."""
    found = [local_tensor(t.coalesce().values() if t.is_sparse else t) for t in tensors]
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
