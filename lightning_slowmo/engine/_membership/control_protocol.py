"""The state machine that decides when a worker waits for a control all-gather, and whether it must join another.

Algorithms that sync often do not wait for the current control all-gather: they read it at their next sync. A worker
that has run out of batches does wait, so the workers learn of an epoch's end at different syncs. This machine makes
them all leave the epoch after the same all-gather. It sees only the flags that any process has set in a message.

* In ``RUNNING``, a worker waits if its algorithm does. An earlier message with ``last_batch`` leads to ``READ_LATE``.
  The current one leads to ``OTHERS_UNAWARE`` if it has ``last_batch`` and ``non_blocking``, and with the first alone to
  ``ENDED``.
* In ``READ_LATE``, it waits for the current all-gather, which leads to ``ENDED``.
* In ``OTHERS_UNAWARE``, it joins the others' next all-gather. Any but a ``buffer_sync`` leads to ``ENDED``.
* In ``ENDED``, it leaves the epoch. The next epoch starts in ``RUNNING``.

A worker at a barrier repeats the all-gather, and takes part in the syncs that it announces, until all are there.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum, auto


class EpochState(Enum):
    """What a worker knows about the end of the epoch."""

    RUNNING = auto()
    """No message that this worker has read reports a last batch."""

    READ_LATE = auto()
    """An earlier message has reported it. Its sender waits in the current all-gather, so this worker waits too."""

    OTHERS_UNAWARE = auto()
    """The current message has reported it, but some workers read that only at their next sync. This one joins it."""

    ENDED = auto()
    """All workers know that the epoch has ended."""


class ControlProtocol:
    """One worker's state in the control all-gathers of an epoch.

    At each sync the worker launches a message, reads the earlier ones, and reads the current one if :meth:`waits`.
    """

    def __init__(self) -> None:
        self.state = EpochState.RUNNING

    @property
    def epoch_ended(self) -> bool:
        """Whether this worker knows that some worker has run out of batches."""
        return self.state is not EpochState.RUNNING

    @property
    def must_join_next_sync(self) -> bool:
        """Whether this worker must join the others' next sync, with an empty message, before it leaves the epoch."""
        return self.state is EpochState.OTHERS_UNAWARE

    def waits(self, non_blocking: bool) -> bool:
        """Return whether this worker waits for the current all-gather, given whether its algorithm would rather not."""
        return not non_blocking or self.state is EpochState.READ_LATE

    def read_earlier(self, flags: Collection[str]) -> None:
        """Take in the flags of an all-gather that was left in flight."""
        if self.state is EpochState.RUNNING and "last_batch" in flags:
            self.state = EpochState.READ_LATE

    def read_current(self, flags: Collection[str]) -> None:
        """Take in the flags of the all-gather for which this worker has waited."""
        if self.state is EpochState.RUNNING:
            if "last_batch" in flags:
                self.state = EpochState.OTHERS_UNAWARE if "non_blocking" in flags else EpochState.ENDED
        elif self.state is EpochState.OTHERS_UNAWARE:
            if "buffer_sync" not in flags:  # a buffer sync reads no earlier message, so the others are still unaware
                self.state = EpochState.ENDED
        else:
            self.state = EpochState.ENDED
