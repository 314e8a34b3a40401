"""Parameters that share memory, as tied weights do after ``load_state_dict(assign=True)``.

A sync changes parameters in place, so it would change shared memory twice. A parameter whose elements all belong to
another one is therefore an *alias*: the optimizer steps both, and only the other, its *base*, is synced.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from lightning_slowmo.communication.buckets import is_local
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.engine.tensors.state import parameter_names
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.outer_loop import OuterLoop

ADVICE = "Tie them by assigning one Parameter to both places, or give one its own memory with clone()."


def _address(t: Tensor) -> int:
    """Return where a tensor starts in this process; 0 for a subclass that wraps other tensors."""
    if type(t) is Parameter:
        return t.data_ptr()
    x = local_shard(t)
    return 0 if hasattr(x, "__tensor_flatten__") else x.data_ptr()


class Span(NamedTuple):
    """The addresses from a tensor's first byte to its last. Other tensors may lie in the gaps between its elements."""

    tensor: Tensor
    start: int
    stop: int

    @classmethod
    def of(cls, t: Tensor) -> Span:
        """Return the span of a tensor that has elements."""
        x, start = local_shard(t), _address(t)
        last = sum((size - 1) * stride for size, stride in zip(x.shape, x.stride(), strict=True))
        return cls(t, start, start + (last + 1) * x.itemsize)

    def shared_bytes(self, other: Span) -> int:
        """Return the number of bytes that belong to both tensors."""
        start, stop = min(self.start, other.start), max(self.stop, other.stop)
        if all(each.stop - each.start == local_shard(each.tensor).nbytes for each in (self, other)):
            return min(self.stop, other.stop) - max(self.start, other.start)
        marks = torch.zeros(stop - start, dtype=torch.bool, device="cpu")
        self._bytes_in(marks, start).fill_(True)
        return int(other._bytes_in(marks, start).count_nonzero())

    def _bytes_in(self, marks: Tensor, first_address: int) -> Tensor:
        x = local_shard(self.tensor)
        strides = [stride * x.itemsize for stride in x.stride()]
        return marks.as_strided([*x.shape, x.itemsize], [*strides, 1], self.start - first_address)


def overlapping(tensors: Iterable[Tensor]) -> Iterator[tuple[Tensor, Tensor, int]]:
    """Yield each pair of tensors that share memory, with the number of their shared bytes."""
    spans = [Span.of(t) for t in tensors if local_shard(t).numel() and _address(t)]
    earlier: list[Span] = []
    for span in sorted(spans, key=lambda each: each.start):
        earlier = [other for other in earlier if other.stop > span.start]
        for other in earlier:
            if other.tensor.device == span.tensor.device and (shared := other.shared_bytes(span)):
                yield other.tensor, span.tensor, shared
        earlier.append(span)


def _syncs_weights(runtime: Runtime) -> bool:
    """Return False if a runtime only ever exchanges gradients, among which it needs those of the aliases."""
    return isinstance(runtime, OuterLoop) or not runtime.in_lockstep or runtime.next_phase is not None


def _only_averages(runtime: Runtime) -> bool:
    """Return whether a runtime only overwrites weights with their exact average, which may happen twice."""
    if runtime.in_lockstep and not isinstance(runtime, OuterLoop):
        return True
    return isinstance(runtime, OuterLoop) and not (runtime.outer or runtime.average or runtime.base or runtime.overlap)


class Aliases:
    """Finds the tensors that share memory with a trained parameter, and keeps them out of the syncs.

    Attributes:
        bases: for each alias, the parameter that is synced in its place.

    Raises:
        ValueError: as :meth:`update`.
    """

    def __init__(self, module: Module, runtimes: Sequence[Runtime]) -> None:
        self.module, self.runtimes = module, runtimes
        parts = [part for runtime in runtimes for part in runtime.all_parts()]
        self._syncing_weights = [part for part in parts if _syncs_weights(part)]
        self._replaces_step = any(part._replaces_step for part in parts)
        self._may_sync_twice = all(map(_only_averages, parts))
        self.bases: dict[Tensor, Tensor] = {}
        self._trained = set[Tensor]()
        self._addresses: dict[int, int] = {}  # of the trained parameters by id(), at the last search
        self._buffer_addresses: dict[str, int] = {}
        self._aliased_buffers = set[str]()
        self.update()

    def update(self) -> None:
        """Search again if a trained parameter has other memory, or other parameters are trained.

        Raises:
            ValueError: if parameters overlap only in part, have begun to share memory after both were synced, or
                share memory under an algorithm that replaces the optimizer's step. Local SGD allows the first two.
        """
        if not (self._syncing_weights or self._replaces_step):
            return
        trained = [p for r in self.runtimes for p in r.held_parameters() if p.requires_grad or id(p) in r.stepped]
        addresses = {id(p): _address(p) for p in trained}
        if addresses == self._addresses:
            return
        self._trained = {p for p in trained if not is_local(p)}
        self.bases = self._choose_bases([*overlapping(self._trained)])
        self._addresses, self._buffer_addresses = addresses, {}
        for part in self._syncing_weights:
            part._aliases = self.bases

    def own_buffers(self, buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the buffers that share no memory with a trained parameter: syncing one would overwrite its steps."""
        addresses = {name: _address(t) for name, t in buffers.items()}
        if addresses != self._buffer_addresses:
            pairs = ({a, b} for a, b, _ in overlapping(self._trained.union(buffers.values())))
            aliased = {t for pair in pairs if pair & self._trained for t in pair}
            self._aliased_buffers = {name for name, t in buffers.items() if t in aliased}
            self._buffer_addresses = addresses
        return {name: t for name, t in buffers.items() if name not in self._aliased_buffers}

    def _choose_bases(self, pairs: Sequence[tuple[Tensor, Tensor, int]]) -> dict[Tensor, Tensor]:
        """Return each alias with its base: the largest parameter that contains it, or the one that is synced so far."""
        if not pairs:
            return {}
        names = parameter_names(self.module, [runtime.optimizer for runtime in self.runtimes])
        synced = {p for runtime in self.runtimes for p in runtime.synced}

        def precedence(p: Tensor) -> tuple[int, bool, str]:  # the same on all workers, unlike the addresses
            return -local_shard(p).nbytes, p not in synced, names[p]

        ordered = [(min(a, b, key=precedence), max(a, b, key=precedence), shared) for a, b, shared in pairs]
        bases: dict[Tensor, Tensor] = {}
        for base, alias, shared in sorted(ordered, key=lambda pair: [*map(precedence, pair[:2])]):
            if alias in bases or base in bases:
                continue
            both = f"{names[base]} and {names[alias]}"
            if self._replaces_step:
                raise ValueError(f"{both} share memory, and this algorithm would step only one of them. {ADVICE}")
            in_part, began_late = shared < local_shard(alias).nbytes, alias in synced and alias not in self.bases
            if self._may_sync_twice and (in_part or began_late):
                continue
            if in_part:
                raise ValueError(
                    f"{both} overlap in memory only in part, so a sync would change some elements twice. Slice one "
                    "Parameter in the forward pass, or give one its own memory with clone()."
                )
            if began_late:
                raise ValueError(
                    f"{both} have begun to share memory during training, but each has its own slow state. Let them "
                    "share it before the first step, or copy the values with copy_()."
                )
            bases[alias] = base
        return bases
