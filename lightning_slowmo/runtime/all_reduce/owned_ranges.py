"""The state that a worker keeps for the ranges of parameters that it owns in an all-reduce."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import ref

import torch
from torch import Tensor

State = Mapping[Tensor, dict[str, Any]]


class Ownership(NamedTuple):
    """A parameter, its elements in a bucket, and the length of each owned range of them, by its first element."""

    parameter: Tensor
    elements: range
    owned: Mapping[int, int]


def no_longer_owned(stored: Mapping[int, Tensor], elements: range, owned: Mapping[int, int]) -> list[int]:
    """Return the first element of each stored range that overlaps ``elements`` and is not one of the owned ranges."""
    return [at for at, x in stored.items() if elements.start - len(x) < at < elements.stop and owned.get(at) != len(x)]


class OwnedRanges:
    """The ranges that this worker owns in one bucket.

    A parameter's slow state has one tensor per range, so that it survives changes of buckets and owners. :meth:`pack`
    makes these tensors views of one vector, which later syncs find without visiting the ranges.

    Attributes:
        lengths: the number of elements of each range.
    """

    def __init__(self, ownerships: Sequence[Ownership]) -> None:
        self._ownerships = ownerships
        self.lengths = tuple(length for each in ownerships for length in each.owned.values())
        self._firsts = [(p, next(iter(owned))) for p, _, owned in ownerships if owned]
        # For each state key, the vector's length and each parameter's first view. Only the state keeps them alive.
        self._packed: dict[str, tuple[int, list[ref[Tensor]]]] = {}

    def given_up(self, state: State, key: str) -> Iterator[tuple[Tensor, int]]:
        """Yield the parameter and the first element of each stored range that has another owner now."""
        if self._vector(state, key) is None:
            for p, elements, owned in self._ownerships:
                yield from ((p, at) for at in no_longer_owned(state[p].get(key, {}), elements, owned))

    def pack(self, state: State, key: str, like: Tensor, initial: float = 0.0, per_element: bool = True) -> Tensor:
        """Return the state of all ranges as one vector, through which it can be updated in place.

        Args:
            state: the runtime's slow state, without the ranges that :meth:`given_up` yields.
            key: the key in it.
            like: a tensor with the vector's dtype and device.
            initial: the value of a range that has no state yet.
            per_element: whether a range has one number per element, or a single one.
        """
        if (vector := self._vector(state, key)) is not None:
            return vector
        lengths = self.lengths if per_element else (1,) * len(self.lengths)
        vector = like.new_full([sum(lengths)], initial)
        places = [(state[p].setdefault(key, {}), at) for p, _, owned in self._ownerships for at in owned]
        views, previous = [], []
        for (stored, at), view in zip(places, vector.split_with_sizes(lengths), strict=True):
            if at in stored:
                views.append(view)
                previous.append(stored[at])
            stored[at] = view
        if views:
            torch._foreach_copy_(views, previous)
        self._packed[key] = len(vector), [ref(state[p][key][at]) for p, at in self._firsts]
        return vector

    def _vector(self, state: State, key: str) -> Tensor | None:
        """Return the last result of :meth:`pack`; None if a parameter's state has been dropped or replaced since."""
        length, views = self._packed.get(key, (0, []))
        stored = [state[p].get(key, {}).get(at) for p, at in self._firsts]
        if views and all(x is not None and x is view() for x, view in zip(stored, views, strict=True)):
            return stored[0].as_strided([length], [1])
        return None
