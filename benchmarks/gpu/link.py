"""An emulated link, which delays the results of collectives for as long as their bytes need."""

import time
from collections.abc import Callable
from math import inf
from threading import Lock
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

LATENCY = 50e-6
"""The seconds that a collective takes without its bytes, as within a site."""


class Link:
    """One direction of a link, which carries one message at a time.

    Attributes:
        gbit: the rate in Gbit/s. At infinity the link is free, and has no latency either.
        sent: the bytes so far.
        host_seconds: the time that all threads have spent in :meth:`carry`, which is the cost of the emulation.
    """

    def __init__(self, device: torch.device) -> None:
        self.gbit = inf
        self.sent = 0.0
        self.host_seconds = 0.0
        self._idle_from = 0.0
        self._lock = Lock()
        if device.type == "cuda":
            from benchmarks.gpu.hold import hold  # needs Triton

            self._hold = hold
            self._stream = torch.cuda.Stream(device, priority=-1)
            hold(LATENCY)  # compiles it

    def seconds(self, size: float) -> float:
        """Return the time of a message of some bytes."""
        return 0.0 if self.gbit == inf else LATENCY + 8 * size / (1e9 * self.gbit)

    def carry(self, size: float, deliver: Callable[[], Any], result: Tensor) -> dist.Work:
        """Send some bytes, and let ``deliver`` write the collective's result."""
        start = time.perf_counter()
        with self._lock:
            self.sent += size
            carry = self._carry_on_gpu if result.is_cuda else self._carry_on_host
            work = carry(self.seconds(size), deliver, result)
            self.host_seconds += time.perf_counter() - start
        return work

    def _carry_on_host(self, seconds: float, deliver: Callable[[], Any], result: Tensor) -> dist.Work:
        self._idle_from = max(self._idle_from, time.perf_counter()) + seconds
        deliver()
        return HostWork(self._idle_from, result)

    def _carry_on_gpu(self, seconds: float, deliver: Callable[[], Any], result: Tensor) -> dist.Work:
        self._stream.wait_stream(torch.cuda.current_stream(result.device))
        with torch.cuda.stream(self._stream):
            if seconds:
                self._hold(seconds)
            deliver()
        return StreamWork(self._stream, result, deliver)


class HostWork(dist.Work):
    """A collective in the host's memory, as gloo's are: the thread that waits for it sleeps until its end."""

    def __init__(self, end: float, result: Tensor) -> None:
        super().__init__()
        self._end = end
        self._result = result

    def is_completed(self) -> bool:
        return time.perf_counter() >= self._end

    def wait(self, timeout: Any = None) -> bool:
        if not self.is_completed():
            time.sleep(max(0.0, self._end - time.perf_counter()))
        return True

    def get_future(self) -> Future[list[Tensor]]:
        self.wait()
        future = Future[list[Tensor]]()
        future.set_result([self._result])
        return future


class StreamWork(dist.Work):
    """A collective on a GPU's stream, as NCCL's are: only the current stream waits for it, and not the host."""

    def __init__(self, stream: torch.cuda.Stream, result: Tensor, inputs: object) -> None:
        super().__init__()
        self._stream = stream
        self._end = stream.record_event()
        self._result = result
        self._inputs = inputs  # their memory must not be reused before the end

    def is_completed(self) -> bool:
        return self._end.query()

    def wait(self, timeout: Any = None) -> bool:
        self._end.wait()
        return True

    def get_future(self) -> Future[list[Tensor]]:
        future = Future[list[Tensor]](devices=[self._result.device])
        with torch.cuda.stream(self._stream):
            future.set_result([self._result])
        return future
