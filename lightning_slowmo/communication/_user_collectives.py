"""Calls a hook before each collective that the user's code, or Lightning's, runs between all processes.

Not all supported versions of torch have such a hook. Every function of ``torch.distributed``, however it was imported,
calls a method of ``ProcessGroup``, so these methods are wrapped while a hook is registered. Collectives that C++ or a
compiled graph launches are not seen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import get_ident
from typing import Any, NamedTuple
from weakref import WeakMethod, WeakSet

import torch
import torch.distributed as dist

METHODS = (
    *("allreduce", "allreduce_coalesced", "reduce", "broadcast", "barrier", "monitored_barrier"),
    *("allgather", "allgather_coalesced", "_allgather_base", "all_gather_single", "gather", "gather_single"),
    *("reduce_scatter", "_reduce_scatter_base", "reduce_scatter_single", "scatter"),
    *("alltoall", "alltoall_base", "all_to_all_single"),
)
"""The collectives of ``ProcessGroup``, under the names of all supported versions."""

own_groups: WeakSet[Any] = WeakSet()
"""The process groups in which this package communicates."""


class Hook(NamedTuple):
    """A method to call before one thread's collectives that include these global ranks."""

    method: WeakMethod[Callable[[], None]]
    thread: int
    ranks: frozenset[int]


_hooks: list[Hook] = []
_originals: dict[str, Any] = {}


@contextmanager
def before_user_collectives(method: WeakMethod[Callable[[], None]], group: Any) -> Iterator[None]:
    """In this context, call a method before each of this thread's collectives that include all ranks of a group."""
    _hooks.append(hook := Hook(method, get_ident(), frozenset(dist.get_process_group_ranks(group))))
    for name in (vars(dist.ProcessGroup).keys() - _originals.keys()).intersection(METHODS):
        _originals[name] = vars(dist.ProcessGroup)[name]
        setattr(dist.ProcessGroup, name, _with_hooks(getattr(dist.ProcessGroup, name)))
    try:
        yield
    finally:
        _hooks.remove(hook)
        while _originals and not _hooks:
            setattr(dist.ProcessGroup, *_originals.popitem())


def _with_hooks(collective: Callable[..., Any]) -> Callable[..., Any]:
    @torch.compiler.disable
    def hooked(group: Any, *args: Any, **kwargs: Any) -> Any:
        if group not in own_groups:
            ranks = dist.distributed_c10d._world.pg_group_ranks.get(group, {})
            for hook in [*_hooks]:
                if hook.thread == get_ident() and hook.ranks <= ranks.keys() and (method := hook.method()):
                    method()
        return collective(group, *args, **kwargs)

    return hooked
