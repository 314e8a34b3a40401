"""Times the collectives of the user, of Lightning and of DDP, with the public hooks of torch's process groups.

A collective is a wait from the hook before it until its future completes. Two kinds cannot be timed: one without a
future, as gloo's reduce-scatter and its sends, and an asynchronous one. The caller may compute beside that, or exit
before it, and a callback would then crash the interpreter. DDP's broadcast of its buffers counts as blocking, because
DDP waits for it at once.
"""

import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from threading import get_ident
from traceback import walk_stack
from typing import Any, override
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HookOpName, PostHookArgs, PreHookArgs

from lightning_slowmo.communication.marks import Mark, Wait
from lightning_slowmo.communication.user_collectives import own_groups
from lightning_slowmo.communication.wait_clock import WaitClock

MOST_WAITS = 50_000
"""The number of waits that a clock keeps. A program may run any number of collectives after its last step."""

_ignored_threads: set[int] = set()
_idle_hooks: list[tuple[WeakSet[Any], int]] = []  # the groups and the id of each closed clock that still has hooks


@contextmanager
def ignoring_collectives() -> Iterator[None]:
    """Hide the calling thread's collectives in this context, which are this package's in a group of the user's."""
    _ignored_threads.add(get_ident())
    try:
        yield
    finally:
        _ignored_threads.discard(get_ident())


class HookedClock(WaitClock):
    """A clock that also records the waits in each process group with these global ranks, one of each worker."""

    def __init__(self, device: torch.device, ranks: Collection[int]) -> None:
        super().__init__(device)
        self._ranks = frozenset(ranks)
        self._groups: WeakSet[Any] = WeakSet()
        self._known_groups = 0
        self._starts: dict[int, Mark | None] = {}  # by thread

    @override
    def begin(self) -> None:
        """Record the waits from now on, also in the groups that are new."""
        super().begin()
        if self._known_groups == dist.get_pg_count():
            return
        self._known_groups = dist.get_pg_count()
        for group, ranks in dict[Any, Any](dist.distributed_c10d._world.pg_group_ranks).items():
            if group not in own_groups and group not in self._groups and self._ranks <= ranks.keys():
                group.register_pre_hook(id(self), self._before)
                group.register_post_hook(id(self), self._after)
                self._groups.add(group)

    @override
    def close(self) -> None:
        """Remove the hooks. If one may be running, as when it has started the garbage collector, a later call does."""
        super().close()
        self._starts.clear()
        _idle_hooks.append((self._groups, id(self)))
        running = {frame.f_code for top in sys._current_frames().values() for frame, _ in walk_stack(top)}
        while _idle_hooks and self._before.__code__ not in running:  # torch would free a function that it is calling
            groups, number = _idle_hooks.pop()
            for group in groups:
                group.unregister_pre_hook(number)
                group.unregister_post_hook(number)

    @torch.compiler.disable
    def _before(self, call: PreHookArgs) -> None:
        thread = get_ident()
        self._starts[thread] = None
        with suppress(Exception):  # it would fail the collective
            if WaitClock.active is self and thread not in _ignored_threads and self.is_recording():
                self._starts[thread] = self.mark()
                if _broadcasts_buffers(call):
                    self.current.buffers += sum(tensor.nbytes for tensor in call.input_tensors)

    @torch.compiler.disable
    def _after(self, call: PostHookArgs) -> None:
        if start := self._starts.pop(get_ident(), None):
            with suppress(Exception):
                if self._time(call, start):
                    return
            self.current.untimed[call.name.name.lower().removesuffix("_base")] += 1

    def _time(self, call: PostHookArgs, start: Mark) -> bool:
        """Record a collective's wait, and return whether that is possible."""
        if (call.async_op and not _broadcasts_buffers(call)) or len(self.waits) >= MOST_WAITS:
            return False
        wait = Wait(start, kind="elsewhere")

        def end(*_: Any) -> None:
            wait.end = self.mark()

        if call.work is None:  # NCCL has queued it on the current stream
            end()
        else:
            call.work.get_future().add_done_callback(end)
        self.waits.append(wait)
        return True


def _broadcasts_buffers(call: PreHookArgs | PostHookArgs) -> bool:
    """Return whether a collective is DDP's broadcast of its buffers. Only the caller tells it from a user's."""
    if not call.async_op or call.name != HookOpName.BROADCAST:
        return False
    return any(frame.f_code.co_name == "_distributed_broadcast_coalesced" for frame, _ in walk_stack(None))
