"""Ends the waits in NCCL when another rank has failed. NCCL does not notice that, and would wait until its timeout."""

import logging
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from threading import Event, Lock, Thread
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from lightning_slowmo.communication.store import StoreTimeout, call_within

log = logging.getLogger("lightning.pytorch")

POLL_SECONDS = 2.0
"""The interval at which a rank asks the store whether another one has failed."""

GRACE_SECONDS = 3.0
"""How long a rank then has to fail by itself. If all do, the default group stays usable for another attempt."""

ABORT_SECONDS = 10.0
"""How long :func:`abort_groups` waits."""

STORE_SECONDS = 4.0
"""How long :func:`best_effort` waits."""

_SILENT_STORE_SECONDS = 0.5  # the same while an earlier call is still unanswered

_unanswered_call: Thread | None = None
_aborts: WeakKeyDictionary[Any, Thread] = WeakKeyDictionary()  # the thread that aborts each group, or has done so
_starting_aborts = Lock()


def _store_timeout() -> float:
    """Return the seconds to wait for the store.

    A rank that fails uses the store several times. If the store's host is frozen, only the first wait is a long one.
    """
    is_silent = _unanswered_call is not None and _unanswered_call.is_alive()
    return _SILENT_STORE_SECONDS if is_silent else STORE_SECONDS


def best_effort(function: Callable[[], Any]) -> Any:
    """Call a function that uses the store; return None if the store's host has exited or does not reply in time."""
    global _unanswered_call
    with suppress(RuntimeError):
        try:
            return call_within(_store_timeout(), function)
        except StoreTimeout as timeout:
            _unanswered_call = timeout.thread
    return None


def nccl_groups() -> list[Any]:
    """Return all process groups of this process that use NCCL, such as the default group and those of FSDP."""
    return [group for group in [*dist.distributed_c10d._world.pg_map] if "nccl" in dist.get_backend_config(group)]


def abort_groups(groups: Iterable[Any]) -> None:
    """Abort NCCL groups. Unlike destroying them, this needs no other rank, and ends their kernels.

    An abort frees the communicator, so each group is aborted once, and later callers wait for that abort.
    """
    aborts = [_start_abort(group) for group in set(groups) - {None}]  # one may wait for another group's kernels
    deadline = time.monotonic() + ABORT_SECONDS
    for abort in filter(Thread.is_alive, aborts):
        abort.join(max(0.0, deadline - time.monotonic()))


def _start_abort(group: Any) -> Thread:
    """Return the thread that aborts a group, and start it if this is the first call for that group."""
    with _starting_aborts:
        if group not in _aborts:
            abort = _aborts[group] = Thread(target=group.abort, daemon=True)
            try:
                abort.start()
            except RuntimeError:  # Python starts no thread while it exits
                abort.run()
        return _aborts[group]


class Watchdog:
    """A thread that polls the store for the failure of any rank.

    Args:
        store: a store that all ranks share, and in which no earlier run has left keys.
        abort: ends this rank's waits.

    Attributes:
        cause: the failure for which ``abort`` was called; empty before.
    """

    def __init__(self, store: Any, abort: Callable[[], None]) -> None:
        self.cause = ""
        self._store, self._abort, self._stopped = store, abort, Event()
        self._thread = Thread(target=self._watch, name="slowmo-watchdog", daemon=True)
        self._thread.start()

    def report_failure(self, cause: str) -> None:
        """Publish this rank's failure, unless another rank has failed first."""
        best_effort(lambda: self._store.compare_set("cause", "", cause))

    def stop(self) -> None:
        """End the thread."""
        self._stopped.set()
        self._thread.join(ABORT_SECONDS)

    def _watch(self) -> None:
        cause = ""
        while not cause and not self._stopped.wait(POLL_SECONDS):
            try:
                cause = self._store.get("cause").decode() if self._store.check(["cause"]) else ""
            except RuntimeError:
                cause = "Rank 0 has exited or cannot be reached"
        if not self._stopped.wait(GRACE_SECONDS):
            self.cause = cause
            log.error("%s, so this rank aborts its NCCL groups. Look for the first error in its output.", cause)
            self._abort()
