"""Times the backward passes of a hook, and exchanges the durations between the processes.

A pass waits from the launch of its last bucket until all buckets have arrived. A GPU's times are events, which are read
some passes later. The durations of several passes are one small job of the transport, for which no pass waits.
"""

import socket
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from lightning_slowmo.communication.buckets import fetched
from lightning_slowmo.communication.wait_clock import Moment
from lightning_slowmo.quantized.all_reduce import Peers
from lightning_slowmo.quantized.hook_transport import Transport
from lightning_slowmo.quantized.pipeline import Stages
from lightning_slowmo.runtime.time_split import Interval, TimeSplit

FEW_PASSES, PASSES = 4, 10
"""The passes of one exchange, at first and later. Each exchange costs time, and passes after the last go unreported."""

SHORT_RUN = 200
"""The number of passes until exchanges become rarer."""

ROW = np.dtype([("computing", "f4", PASSES), ("in_flight", "f4", PASSES), ("rank", "i4"), ("host", "S60")])
"""One process's message, of a multiple of 16 bytes. NaN stands for a pass that has not been measured."""


@dataclass
class Pass:
    """The marks of the transport at a pass's first and last launch and at its end, and what it has sent."""

    first: Any = None
    last: Any = None
    end: Any = None
    elements: int = 0
    of_last: int = 0
    sent: int = 0


class Exchange(NamedTuple):
    """This process's intervals, a function that returns all rows if it has peers, and the future of their exchange."""

    intervals: Sequence[Interval]
    arrived: list[Callable[[], Tensor]]
    done: Future[Tensor]


class PassTimer:
    """Measures the passes of one transport."""

    def __init__(self, transport: Transport, largest_node: int, split: TimeSplit) -> None:
        self._transport, self._largest_node, self._split = transport, largest_node, split
        self._passes: deque[Pass] = deque()
        self._previous_end: Any = None
        self._sent = self._measured = 0
        self._exchanges: deque[Exchange] = deque()

    def begin_pass(self) -> None:
        """Collective: close the previous pass, and exchange the oldest ones if that is due."""
        transport = self._transport
        if self._passes:
            self._passes[-1].end, self._passes[-1].sent = transport.finished, transport.sent - self._sent
        self._sent = transport.sent
        self.read(keep=transport.lags)
        count = FEW_PASSES if self._measured < SHORT_RUN else PASSES
        if len(self._passes) == count + FEW_PASSES * transport.lags:
            own, in_flight = zip(*(self._measure(self._passes.popleft()) for _ in range(count)), strict=True)
            row = np.array([(np.nan, np.nan, dist.get_rank(), socket.gethostname().encode())], ROW)
            row["computing"][0, :count], row["in_flight"][0, :count] = [each.computing for each in own], in_flight
            message, self._measured = torch.from_numpy(row.view(np.uint8)), self._measured + count
            arrived: list[Callable[[], Tensor]] = []
            done = transport.launch([partial(self._gather, message, arrived)], message)
            self._exchanges.append(Exchange(own, arrived, done))
        self._passes.append(Pass())

    def before_launch(self, elements: int, may_be_last: bool) -> None:
        """Note that a bucket is about to be launched. Only the first and the last need a mark."""
        current = self._passes[-1]
        current.elements += elements
        if may_be_last or current.first is None:
            current.last = self._transport.mark()
            current.of_last = elements
            current.first = current.first or current.last

    def add_to_last(self, elements: int) -> None:
        """Note further elements that have been sent after the last bucket's launch."""
        self._passes[-1].elements += elements
        self._passes[-1].of_last += elements

    def _measure(self, each: Pass) -> tuple[Interval, float]:
        """Return a pass's interval and the seconds of its transfers; NaN if its marks do not tell."""
        start, self._previous_end = self._previous_end, each.end
        pairs = (start, each.end), (each.last, each.end), (each.first, each.end)
        (seconds, _), (tail, waiting), (in_flight, _) = (_between(*pair) for pair in pairs)
        # The buckets follow the backward pass over a fast link, whose rate then shows only in the last one.
        in_flight = min(in_flight, tail * each.elements / max(each.of_last, 1))
        return Interval(1, seconds - waiting, waiting, each.sent), in_flight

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
                for own, computing, in_flight in zip(intervals, rows["computing"].T, rows["in_flight"].T, strict=False):
                    if np.isfinite(computing).all():
                        self._split.add(own, computing, in_flight)


def _between(start: Any, end: Any) -> tuple[float, float]:
    """Return the seconds between two marks, and those of waiting; NaN if one is missing or has not been reached."""
    if isinstance(start, Moment) and end:
        return max(end.wall - start.wall, 0.0), end.idle_since(start)
    if start and end and start.query() and end.query():
        return (max(start.elapsed_time(end) / 1e3, 0.0),) * 2
    return np.nan, np.nan
