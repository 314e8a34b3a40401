"""Holds a worker's process groups: waits for their operations, detects lost workers, and closes them."""

import atexit
import logging
import socket
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any
from weakref import ref

import torch.distributed as dist
from torch import Tensor

from lightning_slowmo.communication.byte_counts import ByteCounts
from lightning_slowmo.communication.process_groups import TIMEOUT, SyncError
from lightning_slowmo.communication.relay import Relay
from lightning_slowmo.communication.transfer import BackgroundThread, on_background_thread
from lightning_slowmo.communication.user_collectives import own_groups
from lightning_slowmo.communication.waits import WaitMonitor, waiting_for
from lightning_slowmo.communication.watchdog import Watchdog, abort_groups, nccl_groups

log = logging.getLogger("lightning.pytorch")

JOIN_SECONDS = 30.0
"""How long :meth:`Workers.close` waits for a background transfer."""

SKIP_IDIOM = "To skip a step on one rank, call optimizer.zero_grad() and then optimizer.step()."

TENSORS = "the tensors of a sync or of the averaged model"
"""What a wait outside the control group is for."""


class Connections(ByteCounts):
    """The part of :class:`Workers` that owns its process groups and threads, and handles their failures."""

    _control_purpose = "a barrier or broadcast"
    """What a wait in the control group is for."""

    _step = 0  # the optimizer steps so far
    _may_skip = False  # whether the training loop may skip steps, so that the workers meet before its collectives

    def __init__(self, group: Any = None, control: Any = None, timeout: timedelta = TIMEOUT) -> None:
        super().__init__()
        self.group, self.control, self.timeout = group, control, timeout
        self.rank, self.size = (dist.get_rank(group), dist.get_world_size(group)) if group else (0, 1)
        self.processes = dist.get_world_size(control) if control else 1
        self.node: Any = None
        self.over_nccl = False
        self.lanes: list[dict[Any, Any]] = []
        self._relay: Relay | None = None  # carries the control messages between machines of several processes
        self._threads: deque[BackgroundThread] = deque()  # one for each lane; the first takes the next transfer
        self._control_work: Any = None  # the latest control all-gather, which may still be in flight
        self._works: dict[object, list[Any]] = {}  # the operations in flight, which keep their groups' sockets open
        self._watchdog: Watchdog | None = None
        self._monitor: WaitMonitor | None = None
        self._thread_store: Any = None  # the background threads' connection to the store
        self._calls: list[Any] = []  # the ThreadedCalls of gossip, which have process groups of their own

    @property
    def peers(self) -> list[int]:
        """The global ranks of the processes with which this one exchanges tensors, one per worker."""
        return dist.get_process_group_ranks(self.group) if self.group else list(range(self.size))

    def _start(self, operation: Callable[..., Any], group: Any, tensors: Sequence[Tensor]) -> Callable[[], None]:
        """Call ``torch.distributed``. The returned function waits, and does not keep the group open after close()."""
        own_groups.add(group)
        with self.detecting_loss():
            works = operation(*tensors, group=group, async_op=True)
        if self.over_nccl and group is self.control:
            self._control_work = works
        what = self._control_purpose if group is self.control else TENSORS
        return self._waiting_for(works if isinstance(works, list) else [works], what)

    def _waiting_for(self, works: list[Any], what: str = TENSORS) -> Callable[[], None]:
        """Return a function that waits for operations in flight."""
        key, in_flight = object(), {} if on_background_thread() else self._works  # close() joins the threads
        in_flight[key] = works

        def wait() -> None:
            with self.detecting_loss(), waiting_for(what, in_flight=what == TENSORS):
                for work in in_flight.get(key, ()):
                    self._wait(work)
            in_flight.pop(key, None)

        return wait

    def _wait(self, work: Any) -> None:
        """Wait for an operation. With NCCL, poll on the host: the GPU would wait forever for a lost worker.

        gloo detects a lost worker at once, so an in-flight control all-gather fails, and its error is raised here.
        Gossip has none in flight, and probes the other processes instead.
        """
        start, pause = time.monotonic(), 2e-5
        while self.over_nccl and not on_background_thread() and not work.is_completed():
            if self._watchdog and self._watchdog.cause:
                raise RuntimeError(self._watchdog.cause)
            if time.monotonic() - start > self.timeout.total_seconds():
                raise RuntimeError(f"no answer within {self.timeout}")
            if self._control_work is not None and self._control_work.is_completed():
                self._control_work.wait()
            for calls in self._calls:
                calls.probe(time.monotonic() - start)
            time.sleep(pause)
            pause = min(2 * pause, 1e-3)
        work.wait()

    @contextmanager
    def detecting_loss(self) -> Iterator[None]:
        """Raise SyncError if a call of ``torch.distributed`` fails in this context."""
        start = time.monotonic()
        try:
            yield
        except RuntimeError as error:
            lost = self._lost(error)
            if self._may_skip and time.monotonic() - start > self.timeout.total_seconds() / 2:
                hidden = "waits in a collective that no meeting precedes, such as a compiled one"
                lost = SyncError(
                    f"{lost} It may have skipped step {self._step} or an earlier one, and {hidden}. {SKIP_IDIOM}"
                )
            raise lost from error

    def _lost(self, error: RuntimeError) -> SyncError:
        """Abort the NCCL groups, so that nothing waits for a blocked GPU, and return the error for a lost worker."""
        if self.over_nccl and not on_background_thread():  # the training thread would get NCCL's error instead
            self._abort_nccl()
        return SyncError(
            f"Worker {self.rank} lost the connection to another worker, or waited for it longer than {self.timeout}. "
            f"Look for the first error in the output of the others. ({error})"
        )

    def _publish_step(self, step: int) -> None:
        """Set the step that errors name, as do other ranks if they wait long for this one."""
        self._step = step
        if self._monitor:
            self._monitor.step = step

    def _start_watchdog(self, store: Any) -> None:
        self.over_nccl, self._watchdog = True, Watchdog(store, self._abort_nccl)
        atexit.unregister(_abort_at_exit)  # all ranks have recovered from an earlier error
        self._register_exit_handler()

    def _register_exit_handler(self) -> None:
        atexit.register(_close_at_exit, ref(self))

    def abort(self, error: BaseException) -> None:
        """Print an error that the other ranks may not share, and make sure that neither they nor :meth:`close` hang.

        Destroying an NCCL group waits for the other ranks, which may be waiting for this one in DDP's all-reduce.
        """
        if self.control is None:
            return
        cause = f"Rank {self.control.rank()} on {socket.gethostname()} failed with {type(error).__name__}"
        if isinstance(error, Exception) and not isinstance(error, SyncError):
            log.error("%s: %s", cause, error, exc_info=error if self.over_nccl else None)
        for calls in self._calls:
            calls.abort()
        if self._watchdog:
            self._watchdog.report_failure(cause)
            self._watchdog.stop()
        if self.over_nccl:
            abort_groups([self.group, self.node])
            atexit.register(_abort_at_exit)  # runs before Lightning's handler, which destroys the default group

    def _abort_nccl(self) -> None:
        abort_groups([self.group, self.node, *nccl_groups()])

    def close(self) -> None:
        """Destroy the process groups. Workers that still wait for this one get an error."""
        if self._watchdog:
            self._watchdog.stop()
        if self._monitor:
            self._monitor.stop()
        # gloo closes its sockets with the last reference. These would also keep the store and its addresses alive.
        self._watchdog = self._monitor = self._thread_store = self._control_work = None
        self._works.clear()
        while self._calls:
            self._calls.pop().close()
        groups, self.control = [self.control], None
        if self._relay:
            groups += self._relay.release(JOIN_SECONDS)
            self._relay = None
        try:
            _destroy(groups)  # first, as it wakes the workers that wait for a control message
        finally:
            while self._threads:  # a thread that is inside torch when the interpreter exits aborts the process
                thread = self._threads.pop()
                thread.stop()
                thread.join(JOIN_SECONDS)
        groups = [self.group, self.node, *(group for lane in self.lanes for group in lane.values())]
        while self.lanes:
            self.lanes.pop().clear()
        self.group, self.node, self.size = None, None, 1
        _destroy(groups)


def _destroy(groups: list[Any]) -> None:
    """Destroy process groups from the last to the first, and drop each reference at once."""
    while groups:
        if (group := groups.pop()) is not None:
            dist.destroy_process_group(group)


def _abort_at_exit() -> None:
    abort_groups(nccl_groups())


def _close_at_exit(reference: ref[Connections]) -> None:
    """Close workers that a script has left open: their threads would abort the interpreter's exit."""
    if (workers := reference()) is None:
        return
    if workers.over_nccl and (uncaught := getattr(sys, "last_value", None)):
        workers.abort(uncaught)
        _abort_at_exit()
    with suppress(ValueError, AssertionError):  # the script has destroyed all process groups
        workers.close()
