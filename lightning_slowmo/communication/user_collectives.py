"""Announces the collectives that the user's code, or Lightning's, runs between all processes.

Every function of ``torch.distributed``, however it was imported, calls a method of ``ProcessGroup``, so these methods
and ``Work.wait`` are wrapped while there is a listener.

A listener that waits must be called on all ranks or on none. Collectives that C++ or a compiled graph launches are not
seen, and one rank may run eagerly what another has compiled. So compiled functions and backward passes call none.

Two calls block with a timeout of their own, which a wait before them would defeat: ``monitored_barrier``, and the start
of Fabric's ``rank_zero_first()``. They run on a thread, and count as asynchronous collectives.

In torch's ``Join``, a rank without inputs launches a blocking all-reduce for each asynchronous one of the others. It is
made asynchronous too, so that no rank meets before it.

``new_group()`` counts as a blocking collective, because all ranks must call it.

Patches these methods and functions while local steps track skipped steps.
"""

import sys
import warnings
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from itertools import count
from operator import attrgetter
from threading import Thread, get_ident
from traceback import walk_stack
from types import FrameType
from typing import Any, Protocol
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
import torch.distributed as dist

from lightning_slowmo.attributes import SharedPatches
from lightning_slowmo.communication import process_groups

METHODS = (
    *("allreduce", "allreduce_coalesced", "reduce", "broadcast", "barrier"),
    *("allgather", "allgather_coalesced", "_allgather_base", "all_gather_single", "gather", "gather_single"),
    *("reduce_scatter", "_reduce_scatter_base", "reduce_scatter_single", "scatter"),
    *("alltoall", "alltoall_base", "all_to_all_single"),
)
"""The collectives of ``ProcessGroup``, some under two names."""

COMPOUND_CALLS = {
    *("all_gather_object", "gather_object", "broadcast_object_list", "scatter_object_list"),
    *("_sync_ddp", "gather_all_tensors"),
}
"""The functions of torch, Lightning and torchmetrics that run several collectives, of which only the first counts."""

JOIN = "join()"
"""The name under which a listener hears of the all-reduce in which ``Join`` counts the ranks that have inputs left."""

JOIN_END = "the end of join()"
"""The name of the all-reduce that follows, after which DDP copies the weights of a rank that has finished last."""

TORCH_INTERNALS = (
    "_C._dynamo.eval_frame.get_eval_frame_callback",
    "_C._current_graph_task_id",
    "distributed.distributed_c10d._new_group_with_tag",
    "distributed.distributed_c10d._world.pg_group_ranks",
)
"""The private names of torch without which nothing is wrapped."""

own_groups: WeakSet[Any] = WeakSet()
"""The process groups in which this package communicates."""


@contextmanager
def borrowing(group: Any) -> Iterator[None]:
    """Let this package communicate in a user's group in this context. Listeners hear of its later collectives again."""
    was_own = group in own_groups
    try:
        yield
    finally:
        if not was_own:
            own_groups.discard(group)


class Listener(Protocol):
    """What is called for a collective with a method's name, in a process group."""

    launched: int
    """The number of collectives that have been launched, which this module counts."""

    def before_collective(self, name: str, group: Any) -> None:
        """Run before a blocking collective is launched."""

    def before_wait(self, name: str, number: int, work: Any) -> None:
        """Run before the wait for an asynchronous collective, given the value of ``launched`` after its launch."""

    def before_join_round(self, rounds: int) -> None:
        """Run before each :data:`JOIN` in any group, given how many forward passes this rank has missed so far."""


_listeners: list[tuple[Listener, int, ref[Any]]] = []  # with their threads and groups
_before_wait: WeakKeyDictionary[Any, tuple[Listener, str, int]] = WeakKeyDictionary()  # by work


def is_listening() -> bool:
    """Return whether this thread has a listener, which a further one would take the place of."""
    return any(thread == get_ident() for _, thread, _ in _listeners)


@contextmanager
def listening(listener: Listener, group: Any) -> Iterator[None]:
    """In this context, call a listener for this thread's collectives that include a group's ranks; the newest only."""
    _listeners.append(entry := (listener, get_ident(), ref(group)))
    try:
        with COLLECTIVE_PATCHES.applied():
            yield
    finally:
        _listeners.remove(entry)
        _before_wait.clear()


def _patches() -> Iterator[tuple[Any, str, Any]]:
    if not _check_internals():
        return
    for name in vars(dist.ProcessGroup).keys() & METHODS:
        yield _wrapped(dist.ProcessGroup, name, partial(_announced, name))
    yield _wrapped(dist.Work, "wait", _watched)
    yield _wrapped(dist.distributed_c10d, "_new_group_with_tag", _announced_group)  # new_group(), however imported
    yield _wrapped(dist.ProcessGroup, "monitored_barrier", partial(_threaded, "monitored_barrier"))
    if infinite_barrier := getattr(sys.modules.get("lightning.fabric.utilities.distributed"), "_InfiniteBarrier", None):
        yield _wrapped(infinite_barrier, "__enter__", partial(_threaded, "rank_zero_first"))


COLLECTIVE_PATCHES = SharedPatches(_patches)


def _check_internals() -> bool:
    """Return whether torch has all :data:`TORCH_INTERNALS`, and warn if not."""
    for name in TORCH_INTERNALS:
        try:
            attrgetter(name)(torch)
        except AttributeError:
            warnings.warn(
                f"torch {torch.__version__} has no {name}, so the ranks do not meet before your collectives, and a "
                "step that one rank skips may deadlock. Upgrade lightning-slowmo, or install an earlier torch.",
                stacklevel=1,
            )
            return False
    return True


def _wrapped(owner: Any, name: str, wrapper: Callable[[Any], Any]) -> tuple[Any, str, Any]:
    # A recursive one would hide that the caller is compiled.
    return owner, name, torch.compiler.disable(wrapper(getattr(owner, name)), recursive=False)


def _announced(name: str, collective: Callable[..., Any]) -> Callable[..., Any]:
    def announced(group: Any, *args: Any, **kwargs: Any) -> Any:
        if not _is_eager():
            return collective(group, *args, **kwargs)
        blocking = [each for each in (*args, *kwargs.values()) if getattr(each, "asyncOp", None) is False]
        is_join = bool(blocking and _listeners) and name == "allreduce" and _announce_join_round()
        if group in own_groups or not (listener := _listener_of(group)):
            return collective(group, *args, **kwargs)
        blocks = bool(blocking) and not is_join
        if is_join:
            blocking[0].asyncOp = True  # dist.all_reduce still waits for the work
        if blocks and _is_first_of_its_call():
            listener.before_collective(JOIN_END if _caller_among(["_sync_final_model"]) else name, group)
        listener.launched += 1
        work = collective(group, *args, **kwargs)
        is_lazy = "reduce_scatter" in name or "coalesced" in name  # over gloo, these complete only within their wait
        if not blocks and not is_lazy and work is not None:
            _before_wait[work] = listener, JOIN if is_join else name, listener.launched
        return work

    return announced


def _announced_group(create: Callable[..., Any]) -> Callable[..., Any]:
    def announced(ranks: Any = None, *args: Any, **kwargs: Any) -> Any:
        by_all = not kwargs.get("use_local_synchronization") or ranks is None or len(ranks) == dist.get_world_size()
        is_own = any(frame.f_globals is vars(process_groups) for frame, _ in walk_stack(sys._getframe()))
        if by_all and not is_own and _is_eager() and (listener := _listener_of(dist.group.WORLD)):
            listener.before_collective("new_group", None)
            listener.launched += 1
        return create(ranks, *args, **kwargs)

    return announced


class _Call(Future[Any]):
    """A blocking call on a thread of its own, which offers what a listener needs of a ``Work``."""

    def __init__(self, function: Callable[[], Any]) -> None:
        super().__init__()
        Thread(target=self._run, args=[function], name="slowmo-barrier", daemon=True).start()

    def _run(self, function: Callable[[], Any]) -> None:
        try:
            self.set_result(function())
        except BaseException as error:
            self.set_exception(error)

    is_completed = Future.done


def _threaded(name: str, call: Callable[..., Any]) -> Callable[..., Any]:
    def threaded(owner: Any, *args: Any, **kwargs: Any) -> Any:
        group = owner if isinstance(owner, dist.ProcessGroup) else dist.group.WORLD
        if not _is_eager() or not (listener := _listener_of(group)):
            return call(owner, *args, **kwargs)
        listener.launched += 1
        running = _Call(partial(call, owner, *args, **kwargs))
        listener.before_wait(name, listener.launched, running)
        return running.result()

    return threaded


def _watched(wait: Callable[..., Any]) -> Callable[..., Any]:
    def watched(work: Any, *args: Any, **kwargs: Any) -> Any:
        if not _is_eager():
            return wait(work, *args, **kwargs)
        if work in _before_wait and not (args or kwargs):  # an argument is the caller's own timeout
            listener, name, number = _before_wait.pop(work)
            if any(each is listener and thread == get_ident() for each, thread, _ in _listeners):
                listener.before_wait(name, number, work)
        return wait(work, *args, **kwargs)

    return watched


@torch.compiler.disable(recursive=False)
def _is_eager() -> bool:
    return torch._C._dynamo.eval_frame.get_eval_frame_callback() is None and torch._C._current_graph_task_id() < 0


def _listener_of(group: Any) -> Listener | None:
    ranks: Any = dist.distributed_c10d._world.pg_group_ranks  # of the groups that have not been destroyed
    for listener, thread, own_group in reversed(_listeners):
        needed = ranks.get(own_group(), {}).keys()
        if thread == get_ident() and needed and needed <= ranks.get(group, {}).keys():
            return listener
    return None


def _is_first_of_its_call() -> bool:
    """Return False if one of the :data:`COMPOUND_CALLS` is running, and has already launched a collective."""
    frame, mark = _caller_among(COMPOUND_CALLS), object()
    return frame is None or frame.f_locals.setdefault("_slowmo_has_met", mark) is mark


def _announce_join_round() -> bool:
    """Return whether the collective that is being launched is :data:`JOIN`, and if so tell this thread's listener."""
    frame = _caller_among(["_get_num_nonjoined_procs"])
    listeners = [listener for listener, thread, _ in _listeners if thread == get_ident()]
    if not (frame and frame.f_back and listeners):
        return False
    if not frame.f_locals["self"]._throw_on_early_termination:  # then no rank trains on without another
        listeners[-1].before_join_round(next(frame.f_back.f_locals.setdefault("_slowmo_rounds", count())))
    return True


def _caller_among(functions: Collection[str]) -> FrameType | None:
    """Return the innermost frame of a running function with one of these names."""
    frame: FrameType | None = sys._getframe(1)
    while frame and frame.f_code.co_name not in functions:
        frame = frame.f_back
    return frame
