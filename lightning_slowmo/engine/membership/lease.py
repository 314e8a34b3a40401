"""Lets fixed workers agree between two syncs, all after the same step, although none knows how far the others are.

One key of the store holds a *lease*: a step that no worker passes without polling. The first worker to reach it renews
it, by about a second of its own steps. A worker that needs the others *closes* it instead, and all join a control
all-gather after that step. Both are a compare-and-set, so the workers' speeds determine the step, and never whether it
is the same for all.
"""

import json
import sys
import time
from collections import deque
from secrets import token_hex
from statistics import median

from torch.distributed import DistNetworkError

from lightning_slowmo.communication.workers import SyncError, Workers

POLL_BUDGET, MAX_POLL_BACKOFF = 0.02, 10
"""Polling the store may take this fraction of the time, as long as that lengthens the interval by at most this factor.
A poll is a round trip to rank 0, which is slow between sites, and behind an all-reduce that saturates the link."""


class Lease:
    """One process's view of the lease. Constructing it is a collective."""

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self._key = workers.gather_objects(token_hex(8))[0]  # torchrun's store keeps the keys of earlier attempts
        self._value = ""  # as last read
        self._end = 0
        self._closed_for = -1  # the number of the agreement; any other one with this number makes the closing void
        self._last_poll: tuple[float, int] | None = None  # its time and step
        self._poll_durations = deque([0.0] * 5, maxlen=5)
        self._backoff = 1.0

    @property
    def poll_duration(self) -> float:
        """The seconds that this process's recent polls have taken."""
        return median(self._poll_durations)

    def adapt_to(self, slowest_poll: float) -> None:
        """Lengthen the leases, given the seconds that a poll takes on the slowest process."""
        if self._workers.poll_seconds:
            needed = slowest_poll / POLL_BUDGET / self._workers.poll_seconds
            self._backoff = min(max(1.0, needed), MAX_POLL_BACKOFF)

    def close(self, agreement: int) -> None:
        """Let the agreement with this number take place at the end of the lease, unless a sync comes first."""
        while self._closed_for < agreement:
            self._compare_and_set(self._end, agreement)

    def ends_after(self, step: int, agreement: int) -> bool:
        """Return whether the agreement with this number follows this step. If not, renew the lease where necessary."""
        if step >= self._end:
            end, self._last_poll = step + self._length(step), (time.monotonic(), step)
            while step >= self._end and self._closed_for < agreement:
                self._renew(end)
        return step >= self._end and self._closed_for == agreement

    def _renew(self, end: int) -> None:
        """Try to move the lease's end.

        The store ends with rank 0's process, which may just have taken its last step first. No agreement can follow
        then, so the lease no longer ends. If that rank has failed instead, the next collective raises the error.
        """
        try:
            self._compare_and_set(end, self._closed_for)
        except SyncError as error:
            if not isinstance(error.__cause__, DistNetworkError):
                raise
            self._end = sys.maxsize

    def _length(self, step: int) -> int:
        """Return the steps of one polling interval. They at most double, as a few steps tell little of the pace."""
        if self._last_poll is None:
            return 1
        seconds, steps = time.monotonic() - self._last_poll[0], step - self._last_poll[1]
        interval = self._workers.poll_seconds * self._backoff
        return max(1, min(2 * steps, round(steps * interval / max(seconds, 1e-9))))

    def _compare_and_set(self, end: int, closed_for: int) -> None:
        """Write the lease unless another process has changed it since the last read, and read it."""
        start = time.monotonic()
        self._value = self._workers._compare_and_set(self._key, self._value, json.dumps([end, closed_for]))
        self._end, self._closed_for = json.loads(self._value)
        self._poll_durations.append(time.monotonic() - start)
