"""Buckets: parameters flattened into a few long vectors, so that a message is one tensor and a formula one line."""

from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from itertools import groupby, pairwise, starmap
from math import gcd
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.kept_layouts import kept
from lightning_slowmo.communication.layout import WHOLE, Slices, consecutive, local_numel, local_shard
from lightning_slowmo.communication.sharding import sharding_of

LARGEST = 2**22
"""The size of a bucket on a CPU, in elements, unless one parameter is larger. Larger allocations cost page faults."""

ON_GPU = 8
"""The factor by which buckets are larger on a GPU, where each kernel launch has a fixed cost."""


def local_tensor(tensor: Tensor) -> Tensor:
    """Return a detached, real view of a tensor's memory in this process; for a ``DTensor``, of the local shard."""
    tensor = local_shard(tensor).detach()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.conj() if tensor.is_conj() else tensor)
    return torch._neg_view(tensor) if tensor.is_neg() else tensor


@contextmanager
def preserving(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Restore the values of some tensors at the end of this context."""
    copies = [(x, x.clone()) for x in map(local_tensor, tensors)]
    yield
    for x, values in copies:
        x.copy_(values)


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


@lru_cache(maxsize=2**14)
def on_device(numbers: tuple[float, ...], device: torch.device, dtype: torch.dtype = torch.int64) -> Tensor:
    """Return numbers as a cached tensor, which must not be changed: a copy to a GPU makes the host wait for it."""
    return torch.tensor(numbers, dtype=dtype, device=device)


@lru_cache(maxsize=2**14)
def _in_units(lengths: tuple[int, ...]) -> tuple[int, tuple[int, ...]]:
    """Return the greatest common divisor of some positive lengths, and the lengths as multiples of it."""
    unit = gcd(*lengths)
    return unit, tuple(length // unit for length in lengths)


def _segment_sums(x: Tensor, counts: tuple[int, ...]) -> Tensor:
    """Return the sums of consecutive segments along the last dimension."""
    if x.shape[-1] == len(counts):
        return x
    lengths = on_device(counts * x.shape[:-1].numel(), x.device)
    sums = torch.segment_reduce(x.reshape(-1), "sum", lengths=lengths, unsafe=True)  # its checks would wait for a GPU
    return sums.view(*x.shape[:-1], -1)


def segment_norms(x: Tensor, lengths: Sequence[int], order: int = 2) -> Tensor:
    """Return the norm of each segment along the last dimension. The host's work does not grow with the segments."""
    unit, counts = _in_units(tuple(lengths))
    norms = torch.linalg.vector_norm(x.unflatten(-1, (-1, unit)), order, -1)
    if order == 1 or norms.shape[-1] == len(counts):
        return _segment_sums(norms, counts)
    return _segment_sums(norms.pow_(order), counts).pow_(1 / order)


def segment_norms_and_dots(
    vectors: Sequence[Tensor], pairs: Sequence[tuple[Tensor, Tensor]], lengths: Sequence[int]
) -> Tensor:
    """Return a row with the segments' norms for each vector, and then one with their dot products for each pair."""
    if len(lengths) == 1:
        return torch.stack([*map(torch.linalg.vector_norm, vectors), *starmap(torch.dot, pairs)])[:, None]
    unit, counts = _in_units(tuple(lengths))
    by_unit = vectors[0].new_empty(len(vectors) + len(pairs), sum(counts))
    for row, x in enumerate(vectors):
        torch.linalg.vector_norm(x.view(-1, unit), dim=1, out=by_unit[row])
    for row, (a, b) in enumerate(pairs, len(vectors)):
        torch.sum((a * b).view(-1, unit), 1, out=by_unit[row])
    by_unit[: len(vectors)].square_()
    sums = _segment_sums(by_unit, counts)
    sums[: len(vectors)].sqrt_()
    return sums


def repeated(values: Tensor, lengths: Sequence[int]) -> Tensor:
    """Return ``values.repeat_interleave(lengths)``, with a shorter index and without waiting for a GPU."""
    unit, counts = _in_units(tuple(lengths))
    if sum(counts) > len(values):
        values = values.index_select(0, kept(_segment_index, counts, device=values.device, length=sum(counts)))
    return values[:, None].expand(-1, unit).flatten()


def _segment_index(counts: tuple[int, ...], device: torch.device) -> Tensor:
    """Return the index of each element's segment."""
    return torch.repeat_interleave(on_device(counts, device), output_size=sum(counts))


def precise(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of averages and slow state: at least float32, because 1 - 0.001 rounds to 1 in bfloat16."""
    return torch.float64 if dtype.to_real() is torch.float64 else torch.float32


def is_local(tensor: Tensor) -> bool:
    """Return whether a tensor stays local to each worker, as :mod:`lightning_slowmo.engine.ownership` decides."""
    return hasattr(tensor, "_ddp_ignored")


def shared_groups(optimizer: Optimizer, excluded: Collection[int] = ()) -> list[list[Tensor]]:
    """Return an optimizer's parameters by group, except those that stay local."""
    seen, groups = set(excluded), []  # hashing a tensor takes several times as long as hashing its id
    for group in optimizer.param_groups:
        new = [p for p in group["params"] if id(p) not in seen and not is_local(p)]
        seen.update(map(id, new))
        groups.append(new)
    return groups


def trainable(optimizer: Optimizer, excluded: Collection[int] = ()) -> list[list[Tensor]]:
    """Return the parameters of :func:`shared_groups` that require gradients now, on this rank.

    Args:
        optimizer: the inner optimizer.
        excluded: ``id()`` of further parameters to leave out, such as those that another runtime syncs.
    """
    return [[p for p in group if p.requires_grad] for group in shared_groups(optimizer, excluded)]


def rows_of(x: Tensor, rows: slice) -> Tensor:
    """Return a view of some rows of a tensor; for :data:`WHOLE` the tensor itself, which may be a scalar."""
    return x if rows == WHOLE else x[rows]


class Bucket:
    """Parameters of one group, dtype, device and sharding, or a state tensor of each, read and written as one vector.

    Args:
        parameters: the parameters in the bucket.
        group: index of their parameter group.
        tensors: the tensors to read and write, if not the parameters themselves.
        slices: the rows of each parameter that belong to the bucket; by default all.
    """

    def __init__(
        self,
        parameters: Sequence[Tensor],
        group: int = 0,
        tensors: Iterable[Tensor] | None = None,
        slices: Slices | None = None,
    ) -> None:
        self.parameters, self.group, self.slices = parameters, group, slices or {}
        self.tensors = [local_tensor(t) for t in (parameters if tensors is None else tensors)]
        if slices:
            self.tensors = [rows_of(t, slices[p]) for p, t in zip(parameters, self.tensors, strict=True)]
        self.sizes = [t.numel() for t in self.tensors]

    def of(self, tensors: Iterable[Tensor] | None = None) -> Bucket:
        """Return the same rows of one tensor per parameter; by default of the parameters' current memory."""
        return Bucket(self.parameters, self.group, tensors, self.slices)

    def read(self) -> Tensor:
        """Return a copy of the values as one vector, in at least float32."""
        device = self.tensors[0].device  # slow state that was created later may be on another device
        x = torch.cat([t.reshape(-1).to(device) for t in self.tensors])
        return x.to(precise(x.dtype))

    def read_into(self, x: Tensor) -> Tensor:
        """Overwrite a vector with the values, and return it."""
        torch._foreach_copy_(self.pieces(x), self.tensors)
        return x

    def write(self, x: Tensor) -> None:
        """Overwrite the values from a vector."""
        torch._foreach_copy_(self.tensors, self.pieces(x))

    def add(self, x: Tensor, alpha: float = 1) -> None:
        """Add a vector to the values, on the parameters' device, so that offloading does not change the rounding."""
        device = self.parameters[0].device
        pieces = self.pieces(x.to(device))
        if self._is_on(device):
            torch._foreach_add_(self.tensors, pieces, alpha=alpha)
            return
        for t, piece in _in_short_parts(self.tensors, pieces):
            t.copy_(t.to(device).add_(piece, alpha=alpha))

    def add_to(self, x: Tensor, alpha: float = 1) -> Tensor:
        """Add the values to a vector on any device, in place: allocating takes longer than the arithmetic."""
        if self._is_on(x.device):
            torch._foreach_add_(self.pieces(x), self.tensors, alpha=alpha)
            return x
        for t, piece in _in_short_parts(self.tensors, self.pieces(x)):
            piece.add_(t.to(x.device), alpha=alpha)
        return x

    def _is_on(self, device: torch.device) -> bool:
        return all(t.device == device for t in self.tensors)

    def pieces(self, x: Tensor) -> list[Tensor]:
        """Return views of a vector in the shapes of the tensors."""
        pairs = zip(x.split_with_sizes(self.sizes), self.tensors, strict=True)
        return [piece if t.dim() == 1 else piece.view_as(t) for piece, t in pairs]


def _in_short_parts(tensors: Sequence[Tensor], pieces: Sequence[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
    """Pair offloaded tensors with their pieces of a vector, cut so that a GPU needs room for only a few rows."""
    for t, piece in zip(tensors, pieces, strict=True):
        if t.numel() <= LARGEST:
            yield t, piece
        else:
            rows = max(1, LARGEST // t[0].numel())
            yield from zip(t.split(rows), piece.split(rows), strict=True)


def bucket_numel(groups: Iterable[Sequence[Tensor]]) -> int:
    """Return the bucket size, in elements, for the device of these parameters."""
    return LARGEST * (ON_GPU if any(p.is_cuda for group in groups for p in group) else 1)


def as_one_group(groups: Iterable[Sequence[Tensor]]) -> list[list[Tensor]]:
    """Join parameter groups, for an exchange that treats all alike. Each would otherwise take its own round trips."""
    return [[p for group in groups for p in group]]


def buckets(
    groups: Iterable[Sequence[Tensor]], most: int | None = None, slices: Slices | None = None
) -> Iterator[Bucket]:
    """Split each parameter group into buckets.

    Args:
        groups: the parameters, by group.
        most: the largest number of elements in a bucket of several parameters; by default :data:`LARGEST`.
        slices: the parameters to include, each with its rows; by default all.
    """
    for index, group in enumerate(groups):
        kinds: dict[Hashable, list[Tensor]] = {}
        for p in group:
            if (slices is None or p in slices) and local_numel(p):
                kinds.setdefault((p.dtype, p.device, sharding_of(p)), []).append(p)
        for parameters in kinds.values():
            lengths = [local_numel(p, slices[p] if slices else WHOLE) for p in parameters]
            for run in consecutive(lengths, most or LARGEST):
                yield Bucket(parameters[run.start : run.stop], index, slices=slices)


def by_group(bucket: Bucket, optimizer: Optimizer) -> Iterator[tuple[dict[str, Any], Bucket, slice]]:
    """Split a bucket that spans parameter groups: yield each group, its part, and that part's range of the vector."""
    index_of, stop = {id(p): i for i, group in enumerate(optimizer.param_groups) for p in group["params"]}, 0
    for index, parameters in groupby(bucket.parameters, lambda p: index_of[id(p)]):
        part = Bucket([*parameters], index)
        start, stop = stop, stop + sum(part.sizes)
        yield optimizer.param_groups[index], part, slice(start, stop)


def cut_rows(bucket: Bucket, most: int) -> list[Bucket]:
    """Cut a bucket of one large matrix between rows, into buckets of about ``most`` elements at most."""
    p, x = bucket.parameters[0], bucket.tensors[0]
    if p.dim() < 2 or x.numel() <= most:
        return [bucket]
    count, first = min(len(x), -(-x.numel() // most)), bucket.slices.get(p, WHOLE).start or 0
    bounds = [first + len(x) * index // count for index in range(count + 1)]
    return [Bucket([p], bucket.group, slices={p: slice(*rows)}) for rows in pairwise(bounds)]


def wait_for[T](launched: Callable[[], T]) -> T:
    """Return the result of a collective or a copy that has been launched: ``wait_for(workers.mean(x))``."""
    return launched()


def pipeline(transfers: Iterable[Callable[[], None]]) -> None:
    """Keep up to two transfers in flight. Iterating launches a transfer, and calling it waits for it."""
    in_flight: deque[Callable[[], None]] = deque()
    for wait in transfers:
        in_flight.append(wait)
        if len(in_flight) == 2:
            wait_for(in_flight.popleft())
    for wait in in_flight:
        wait()
