"""Counts the bytes that a worker sends and receives."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from threading import current_thread

from lightning_slowmo.attributes import temporarily
from lightning_slowmo.communication.transfer import BackgroundThread


def all_reduce_bytes(nbytes: int, workers: int) -> int:
    """Return the bytes that each worker sends in a ring all-reduce."""
    return 2 * nbytes * (workers - 1) // workers


def one_phase_bytes(nbytes: int, workers: int) -> int:
    """Return the mean bytes that a worker sends in a broadcast, a reduce-scatter or an all-gather of a whole vector."""
    return nbytes * (workers - 1) // workers


class ByteCounts:
    """The part of :class:`Workers` that counts its communication volume."""

    size: int
    processes: int

    def __init__(self) -> None:
        self.sent = self.received = self.payload = 0
        self._reported, self._in_overhead, self._counting = (0, 0), False, True

    def traffic(self) -> tuple[int, int]:
        """Return the bytes sent and received since the previous call."""
        (sent, received), self._reported = self._reported, (self.sent, self.received)
        return self.sent - sent, self.received - received

    def overhead(self) -> AbstractContextManager[None]:
        """Leave the collectives of this context out of :attr:`payload`: they are not the algorithm's own."""
        return temporarily(self, _in_overhead=True)

    @contextmanager
    def counted_as(self, volume: int) -> Iterator[None]:
        """Count this many bytes for the whole worker, instead of the collectives that are launched in this context.

        This is for a node whose processes send unequal shards. Otherwise each process counts its bytes for all of them.
        """
        self._add_bytes(volume, volume, payload=not self._in_overhead)
        with temporarily(self, _counting=False):
            yield

    def _count(self, sent: int, received: int, control: bool) -> None:
        """Count a collective for all processes of this worker. Within a node, which has no control group, it is 0."""
        processes = 1 if control else self.processes // self.size  # control messages enter and leave a node once
        if isinstance(thread := current_thread(), BackgroundThread):
            thread.volumes.append((processes * sent, processes * received))
        elif self._counting:
            self._add_bytes(processes * sent, processes * received, payload=not control and not self._in_overhead)

    def _add_bytes(self, sent: int, received: int, payload: bool) -> None:
        self.sent += sent
        self.received += received
        self.payload += sent * payload
