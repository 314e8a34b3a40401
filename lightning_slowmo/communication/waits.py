"""Explains long waits: what a rank waits for, which ranks are missing, and at which step they were last seen.

A thread of each process publishes its status in the store, whatever the training thread is blocked in.
"""

import json
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from threading import Event, Thread, current_thread, get_ident
from typing import Any, NamedTuple

from lightning_slowmo.communication.store import StoreTimeout, call_within
from lightning_slowmo.communication.wait_clock import waiting
from lightning_slowmo.communication.watchdog import _store_timeout, best_effort

log = logging.getLogger("lightning.pytorch")

LONG_WAIT = 120.0
"""The seconds after which a wait is explained."""

LATE_SIGNAL = 10.0
"""The seconds after which a signal that the workers have not acted on is explained."""

STATUS_SECONDS = 5.0
"""The interval at which a process publishes its status."""

BLOCKED_SECONDS = 0.2
"""The wait after which a process publishes its position at once, if it has one."""

MOST_NAMED = 8
"""The number of ranks that a message names."""


@dataclass
class Awaited:
    """Something that a thread has waited for since a time, and whether that has been explained."""

    what: str
    since: float
    explained: bool = False


class Status(NamedTuple):
    """What a process publishes.

    Attributes:
        step: its optimizer steps.
        waits_for: what it has waited for during at least a quarter of :data:`LONG_WAIT`.
        blocked_at: its :attr:`WaitMonitor.position`, if it waits.
    """

    step: int = 0
    waits_for: str | None = None
    blocked_at: Sequence[int] | None = None


_waits: dict[int, Awaited] = {}  # by thread: a training thread waits in the process groups of several objects


@contextmanager
def waiting_for(what: str, in_flight: bool = False) -> Iterator[None]:
    """Record that the calling thread waits for other ranks in this context.

    Args:
        what: a noun phrase.
        in_flight: whether tensors are on the link during this wait.
    """
    _waits[get_ident()] = Awaited(what, time.monotonic())
    try:
        with waiting(in_flight):
            yield
    finally:
        _waits.pop(get_ident(), None)


class WaitMonitor:
    """A thread that publishes the status of the thread that has created it, and explains that thread's long waits.

    Args:
        store: a connection that the training thread does not use, to a store without keys of earlier runs.
        rank: the global rank of this process.
        processes: the number of processes.

    Attributes:
        step: the optimizer steps that this process has taken.
        position: returns how far this process has come, for the others to read while it waits.
    """

    def __init__(self, store: Any, rank: int, processes: int) -> None:
        self.step = 0
        self.position: Callable[[], Sequence[int]] | None = None
        self._store, self._rank, self._processes, self._watched = store, rank, processes, get_ident()
        self._signal: tuple[Awaited, Callable[[], bool]] | None = None
        self._stopped = Event()
        self._publish()  # reading a missing key would block
        self._thread = Thread(target=self._watch, name="slowmo-waits", daemon=True)
        self._thread.start()

    def expect(self, what: str, is_pending: Callable[[], bool]) -> None:
        """Explain it if the workers take long to act on a signal. A signal handler may call this."""
        if self._signal is None or not self._signal[1]():
            self._signal = Awaited(what, time.monotonic()), is_pending

    def stop(self) -> None:
        """End the thread, and close its connection."""
        self._stopped.set()
        if current_thread() is not self._thread:  # the garbage collector may call this on any thread
            self._thread.join(_store_timeout())
        self._store = self._signal = self.position = None

    def _watch(self) -> None:
        reachable, published_at = True, time.monotonic()
        while not self._stopped.wait(min(BLOCKED_SECONDS, STATUS_SECONDS)):
            wait, signal, now = _waits.get(self._watched), self._signal, time.monotonic()
            is_newly_blocked = self.position and wait and published_at <= wait.since <= now - BLOCKED_SECONDS
            if reachable and (is_newly_blocked or now - published_at >= STATUS_SECONDS):
                reachable, published_at = self._publish(), now
            if wait and _is_newly_overdue(wait, LONG_WAIT):
                self._explain_wait(wait)
            if signal and signal[1]() and _is_newly_overdue(signal[0], LATE_SIGNAL):
                self._explain_signal(signal[0])

    def _publish(self) -> bool:
        """Write this process's status, and return whether the store's host still runs."""
        wait, store = _waits.get(self._watched), self._store
        waits_for = wait.what if wait and time.monotonic() - wait.since >= LONG_WAIT / 4 else None
        position = read_position() if wait and (read_position := self.position) else None
        status = Status(self.step, waits_for, position if _waits.get(self._watched) is wait else None)
        if store is None:
            return False
        try:
            call_within(_store_timeout(), store.set, str(self._rank), json.dumps(status))
        except RuntimeError as error:  # a frozen host must not keep this thread from explaining the wait
            return isinstance(error, StoreTimeout)
        return True

    def blocked_positions(self) -> list[Sequence[int]]:
        """Return the positions at which other ranks have waited when they last published their status."""
        return [status.blocked_at for status in self._read_others().values() if status.blocked_at]

    def _read_others(self) -> dict[int, Status]:
        """Return the status of each other rank; nothing if the store does not answer."""
        ranks, store = [rank for rank in range(self._processes) if rank != self._rank], self._store
        texts = store and best_effort(lambda: store.multi_get([*map(str, ranks)]))
        return {rank: Status(*json.loads(text)) for rank, text in zip(ranks, texts or (), strict=False)}

    def _explain_wait(self, wait: Awaited) -> None:
        seconds = time.monotonic() - wait.since
        missing = who_is_missing(Status(self.step, wait.what), self._read_others())
        log.warning(
            "Rank %d has waited %.0f s for %s, at step %d. %s", self._rank, seconds, wait.what, self.step, missing
        )

    def _explain_signal(self, signal: Awaited) -> None:
        steps = {rank: status.step for rank, status in self._read_others().items()} | {self._rank: self.step}
        furthest = max(steps.values())
        behind = {rank: f"step {step}" for rank, step in sorted(steps.items(), key=lambda x: x[1]) if step < furthest}
        log.warning(
            "Rank %d was asked to %s %.0f s ago, but all workers must first finish the same batch after step %d%s. If "
            "the job is killed before that, no checkpoint is written, and the last complete one stays.",
            self._rank,
            signal.what,
            time.monotonic() - signal.since,
            furthest,
            f". Behind: {_listed(behind)}" if behind else "",
        )


def _is_newly_overdue(wait: Awaited, seconds: float) -> bool:
    """Return whether a wait has lasted this long and has not been explained; it then counts as explained."""
    overdue = not wait.explained and time.monotonic() - wait.since >= seconds
    wait.explained |= overdue
    return overdue


def who_is_missing(own: Status, others: Mapping[int, Status]) -> str:
    """Return the sentences that name the ranks for which a process waits, and say what to check."""
    if not others:
        return "The store does not answer, so its host, usually rank 0's, is frozen or cannot be reached."
    if busy := {rank: f"last seen at step {each.step}" for rank, each in others.items() if each.waits_for is None}:
        return (
            f"Missing: {_listed(busy)}. A missing rank is slow, frozen, or in a collective of your code that this rank "
            "has not entered; `py-spy dump` shows where."
        )
    if apart := {
        rank: f"waits for {each.waits_for}, at step {each.step}"
        for rank, each in others.items()
        if (each.step, each.waits_for) != (own.step, own.waits_for)
    }:
        return f"Missing: {_listed(apart)}. All ranks must step, validate and save in the same batches."
    return "All ranks wait for the same, so the network is slow or drops their connections."


def _listed(ranks: Mapping[int, str]) -> str:
    named = [f"rank {rank} ({text})" for rank, text in ranks.items()]
    return ", ".join(named[:MOST_NAMED]) + (f" and {len(named) - MOST_NAMED} more" if named[MOST_NAMED:] else "")
