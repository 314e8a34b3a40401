"""Tells a rank whose stream has ended whether any other rank has a further batch.

A rank that has batches of its own needs no answer, so it never waits and reads no further ahead than its loader does.
Each pass over the streams has two keys in the store: the number of ranks whose streams have ended, and the most batches
that any rank has fetched. Once a stream has ended, a thread of each other rank keeps the second key up to date.

The answer depends on the streams' lengths alone, and not on the ranks' speeds. The store does not notice a process
that was killed, so a rank that waits for one fails at the timeout, unless the launcher ends it first.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from threading import Event, Thread

from lightning_slowmo.communication.store import BoundedStore
from lightning_slowmo.communication.waits import BLOCKED_SECONDS, waiting_for
from lightning_slowmo.communication.watchdog import best_effort
from lightning_slowmo.communication.workers import Workers

POLL_SECONDS = 0.1
"""The interval at which the thread looks up whether a stream has ended, and the longest pause of a rank that waits."""


@dataclass
class _Pass:
    """What one rank knows about a pass over the streams.

    Attributes:
        number: counts the passes.
        batches: the batches that this rank has fetched before its stream ended.
        longest: the most batches of any rank, as the training thread has last read it.
        published: the same, as the other thread has last read it.
        is_needed: whether another rank's stream is known to have ended.
        has_ended: whether this rank has published the end of its stream.
        all_have_ended: whether ``longest`` is final.
    """

    number: int
    batches: int = 0
    longest: int = 0
    published: int = 0
    is_needed: bool = False
    has_ended: bool = False
    all_have_ended: bool = False


class LongestStream:
    """One rank's part in finding the longest stream. Constructing it is a collective.

    Args:
        workers: all processes.
        while_waiting: is called from time to time while this rank waits for an answer.
    """

    def __init__(self, workers: Workers, while_waiting: Callable[[], None]) -> None:
        self._workers, self._while_waiting = workers, while_waiting
        self._store: BoundedStore = workers._store_for_thread()
        self._pass, self._changed, self._is_closed = _Pass(0), Event(), False
        self._thread = Thread(target=self._publish_progress, name="slowmo-stream", daemon=True)
        self._thread.start()

    def start_pass(self) -> None:
        """End this pass and start the next one. All ranks must do so equally often."""
        self.end()
        self._pass = _Pass(self._pass.number + 1)

    def count(self, batches: int) -> None:
        """Note how many batches this rank's stream has yielded in this pass."""
        self._pass.batches = batches
        if self._pass.is_needed:
            self._changed.set()

    def end(self) -> None:
        """Publish that this rank fetches no further batch of its own in this pass."""
        own = self._pass
        if not own.has_ended:
            own.has_ended = True
            with self._workers.detecting_loss():
                own.longest = self._exchange(own)
                self._store.add(f"{own.number}/ended", 1)

    def reaches(self, batches: int) -> bool:
        """End this rank's stream, and return whether another has this many batches. Wait until that is known.

        Raises:
            SyncError: after the workers' timeout, or if the store fails.
        """
        self.end()
        own, workers = self._pass, self._workers
        start = called_at = time.monotonic()
        with waiting_for("the next batch of a longer stream"):
            while own.longest < batches and not own.all_have_ended:
                if (now := time.monotonic()) - called_at >= max(BLOCKED_SECONDS, (now - start) / 10):
                    self._while_waiting()
                    called_at = now
                time.sleep(min((now - start) / 10, POLL_SECONDS))
                with workers.detecting_loss():
                    if now - start > workers.timeout.total_seconds():
                        raise RuntimeError("a rank has neither fetched its next batch nor ended its stream")
                    own.all_have_ended = self._store.add(f"{own.number}/ended", 0) == workers.processes
                    own.longest = self._exchange(own)
        return own.longest >= batches

    def _exchange(self, own: _Pass) -> int:
        """Raise the store's count of batches to this rank's, and return it."""
        key, batches, seen = f"{own.number}/longest", own.batches, max(own.longest, own.published)
        expected = str(seen) if seen else ""
        while (seen := int(self._store.compare_set(key, expected, str(max(seen, batches))))) < batches:
            expected = str(seen)
        return seen

    def _publish_progress(self) -> None:
        while not self._is_closed:
            own = self._pass
            with suppress(RuntimeError):  # the training thread reports a lost store
                if not own.has_ended:
                    own.is_needed = own.is_needed or self._store.check([f"{own.number}/ended"])
                    if own.is_needed and own.batches > own.published:
                        own.published = self._exchange(own)
            self._changed.wait(POLL_SECONDS)
            self._changed.clear()

    def close(self) -> None:
        """End the thread."""
        self._is_closed = True
        self._changed.set()
        best_effort(self._thread.join)
