"""Gives the clock the backward passes of a hook, and exchanges their times between the processes.

A pass waits from the launch of its last bucket until all buckets have arrived, except while it encodes and decodes
them. Its interval begins with the end of the previous pass. A GPU's times are read some passes later. The durations of
several passes are one small job of the transport, for which no pass waits.
"""

import socket
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from weakref import finalize

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from lightning_slowmo.communication.buckets import fetched
from lightning_slowmo.communication.collective_hooks import HookedClock
from lightning_slowmo.communication.marks import Mark
from lightning_slowmo.communication.wait_clock import TIMES, Interval
from lightning_slowmo.quantized.all_reduce import Peers
from lightning_slowmo.quantized.hook_transport import Tail, Transport
from lightning_slowmo.quantized.pipeline import Stages
from lightning_slowmo.runtime.time_split import TimeSplit

FEW_PASSES, PASSES = 4, 10
"""The passes of one exchange, at first and later. Each exchange costs time, and passes after the last go unreported."""

SHORT_RUN = 200
"""The number of passes until exchanges become rarer."""

ROW = np.dtype([("times", TIMES, PASSES), ("rank", "i4"), ("host", "S60")])
"""One process's message, of a multiple of 16 bytes. NaN stands for a pass that has not been measured."""


@dataclass
class Pass:
    """What is known of a pass until it is measured."""

    interval: Interval
    counts: bool  # False after a validation or a checkpoint
    first: Mark | None = None  # the launch of its first bucket
    tail: Tail | None = None  # what follows the launch of its last bucket
    end: Mark | None = None  # the arrival of all buckets
    elements: int = 0
    elements_of_last: int = 0


class PassTimer:
    """Measures the passes of one transport, until :meth:`close`.

    Args:
        transport: the hook's transport.
        ranks: the global ranks of the hook's process group.
        largest_node: the number of processes of the largest worker.
        split: takes the results.
    """

    def __init__(self, transport: Transport, ranks: Collection[int], largest_node: int, split: TimeSplit) -> None:
        self._transport = transport
        self._largest_node = largest_node
        self._split = split
        self.clock = HookedClock(transport.device, ranks)
        self._close_clock = finalize(self, self.clock.close)
        self._passes: deque[Pass] = deque()
        self._exchanges: deque[tuple[Sequence[Interval | None], list[Callable[[], Tensor]], Future[Tensor]]] = deque()
        self._previous_end: Mark | None = None
        self._sent = self._measured = 0

    def close(self) -> None:
        """Remove the hooks, and drop the marks."""
        self._close_clock()
        self._passes.clear()
        self._previous_end = None

    def begin_pass(self) -> None:
        """Collective: close the previous pass, and exchange the oldest ones if that is due."""
        transport = self._transport
        if self._passes:
            self._passes[-1].end = transport.finished
            self._passes[-1].interval.sent = transport.sent - self._sent
        self._sent = transport.sent
        transport.end_tail()
        self.read(keep=transport.lags)
        count = FEW_PASSES if self._measured < SHORT_RUN else PASSES
        if len(self._passes) == count + FEW_PASSES * transport.lags:
            self._exchange([self._measure(self._passes.popleft()) for _ in range(count)])
        counts = not self.clock.is_paused
        self.clock.begin()
        self._passes.append(Pass(self.clock.end_interval(), counts))

    def before_launch(self, elements: int, may_be_last: bool) -> None:
        """Note that a bucket is about to be launched. Only the first and the last need marks."""
        current = self._passes[-1]
        current.elements += elements
        if may_be_last:
            current.tail = self._transport.begin_tail()
            current.elements_of_last = elements
        if current.first is None:
            current.first = current.tail.start if current.tail else self.clock.mark()

    def add_to_last(self, elements: int) -> None:
        """Note further elements that have been sent after the last bucket's launch."""
        self._passes[-1].elements += elements
        self._passes[-1].elements_of_last += elements

    def _measure(self, each: Pass) -> Interval | None:
        """Return a pass's interval; None if it is not one of training, or if a GPU has not reached its marks."""
        interval, start, end = each.interval, self._previous_end, each.end
        self._previous_end = end if end and end.is_reached else None  # otherwise its waits fall into the next pass
        if not (end and each.first and each.tail):
            return None
        waits, last_transfer = each.tail.measure(end)
        self.clock.waits += waits
        interval.steps = 1
        self.clock.measure(interval, start or end, end)
        # The buckets follow the backward pass over a fast link, whose rate then shows only in the last one.
        interval.in_flight = min(end.since(each.first), last_transfer * each.elements / max(each.elements_of_last, 1))
        return interval if each.counts and start and self._previous_end else None

    def _exchange(self, intervals: Sequence[Interval | None]) -> None:
        """Collective: launch the all-gather of the times of some passes."""
        row = np.zeros(1, ROW)
        row["rank"] = dist.get_rank()
        row["host"] = socket.gethostname().encode()
        row["times"]["computing"] = np.nan
        for index, interval in enumerate(intervals):
            if interval:
                row["times"][0, index] = interval.times[0]
        message = torch.from_numpy(row.view(np.uint8))
        arrived: list[Callable[[], Tensor]] = []
        done = self._transport.launch([partial(self._gather, message, arrived)], message)
        self._exchanges.append((intervals, arrived, done))
        self._measured += len(intervals)

    def _gather(self, message: Tensor, arrived: list[Callable[[], Tensor]], node: Peers, across: Peers) -> Stages:
        """Collective: all-gather the rows within each node, and then between the nodes."""
        own = message.to(self._transport.device, non_blocking=True)
        rows = own.new_zeros(self._largest_node, len(own))
        rows[: node.size] = node.all_to_all(own.expand(node.size, -1)) if node.size > 1 else own
        yield 0
        if across.size > 1:  # a process beyond the size of the smallest node has no peers
            arrived.append(fetched(across.all_to_all(rows.view(1, -1).expand(across.size, -1))))
        yield 0

    def read(self, keep: int = 0) -> None:
        """Pass on the results of all exchanges but the ``keep`` newest. The passes behind them have ended."""
        while len(self._exchanges) > keep:
            intervals, arrived, done = self._exchanges.popleft()
            if not self._transport.lags:  # its thread may have been overtaken by those of the pass
                done.wait()
            for result in arrived:
                rows = result().numpy().reshape(-1).view(ROW)
                rows = rows[rows["host"] != b""]
                self._split.places = [(row["rank"], row["host"].decode(errors="replace")) for row in rows]
                for own, times in zip(intervals, rows["times"].T, strict=False):
                    if own and np.isfinite(times["computing"]).all():
                        self._split.add(own, times)
