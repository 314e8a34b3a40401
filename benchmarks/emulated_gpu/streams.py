"""CUDA streams for the pretend GPU, with a race detector.

Kernels still run at once and in order. Each stream has a vector clock, and an access is a race unless the stream has
waited for the conflicting accesses of other streams. Like CUDA's caching allocator, a stream reuses the memory of the
tensors that it has allocated as soon as they are freed. A thread's kernels also follow all that it has waited for on
the host, itself or by waiting for a job of another thread. Dropping a transfer's last reference counts as such a wait,
because its job holds one until its kernels have ended.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from threading import RLock, current_thread
from typing import Any
from unittest.mock import patch
from weakref import finalize

import torch

from benchmarks.emulated_gpu.device import CARD, OnCard, Pretend, arguments_of, aten, leaves
from lightning_slowmo.communication.transfer import Job, Transfer, side_stream
from lightning_slowmo.quantized.pipeline import hook_streams

LOCK = RLock()


def finished(thread: Any) -> Counter[Stream]:
    """Return for each stream the number of its kernels that a thread or its job knows to have ended."""
    if "finished_kernels" not in vars(thread):
        thread.finished_kernels = Counter()
    return thread.finished_kernels


def _learn(kernels: Counter[Stream]) -> None:
    thread: Any = current_thread()
    thread.finished_kernels = finished(thread) | kernels  # a copy: the collector may call this during a loop over it


class Stream:
    """A stream.

    Attributes:
        clock: for each stream, the number of its kernels that precede this stream's next one.
        freed: for each stream, its last kernel that used memory which this stream may reuse.
        priority: its priority, which is higher if the number is lower.
    """

    device = CARD

    def __init__(self, device: Any = CARD, priority: int = 0) -> None:
        self.clock, self.freed, self.priority = Counter[Stream](), Counter[Stream](), priority

    def wait_stream(self, other: Stream) -> None:
        with LOCK:
            self.clock |= other.clock

    def synchronize(self) -> None:
        with LOCK:
            known = finished(current_thread())
            known |= self.clock

    def free(self, accesses: Counter[Stream]) -> None:
        with LOCK:
            known = finished(current_thread())
            later = {stream: n for stream, n in accesses.items() if n > max(known[stream], self.freed[stream])}
            self.freed = Counter({**self.freed, **later})  # a copy: the collector may call this during a loop over it


class PretendWithStreams(Pretend):
    """A pretend GPU that records data races between streams.

    Attributes:
        races: a description of each race.
        contexts: the GPUs on which the process has opened a CUDA context.
    """

    def __enter__(self) -> PretendWithStreams:
        super().__enter__()
        side_stream.cache_clear()
        hook_streams.cache_clear()
        self._default, self._chosen, self.races = Stream(), {}, []
        self.contexts = {CARD}
        replaced = {"Stream": Stream, "stream": self.use, "current_stream": lambda device: self.current}
        for name, value in replaced.items():
            self.patches.insert(0, patch(f"torch.cuda.{name}", value))
            self.patches[0].start()
        end, wait, run = Job.end, Job.wait, Transfer._run

        def end_with_knowledge(job: Job) -> None:
            finished(job).update(finished(current_thread()))
            end(job)

        def wait_and_learn(job: Job) -> None:
            wait(job)
            known = finished(current_thread())
            known |= finished(job)

        def run_and_tell_the_last_owner(transfer: Transfer) -> None:
            run(transfer)
            finalize(transfer, _learn, finished(current_thread()).copy())

        for replacement in (
            patch.multiple(Job, end=end_with_knowledge, wait=wait_and_learn),
            patch.object(Transfer, "_run", run_and_tell_the_last_owner),
        ):
            self.patches.insert(0, replacement)
            replacement.start()
        return self

    @property
    def current(self) -> Stream:
        """The current stream of the calling thread."""
        return self._chosen.get(current_thread(), self._default)

    @contextmanager
    def use(self, stream: Stream) -> Iterator[None]:
        previous, self._chosen[current_thread()] = self.current, stream
        try:
            yield
        finally:
            self._chosen[current_thread()] = previous
            # torch restores the stream of the thread's previous device with cudaSetDevice, which opens a context.
            self.contexts.add(self.current_devices.get(current_thread(), torch.device("cuda", 0)))

    def __torch_dispatch__(self, function: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        out = super().__torch_dispatch__(function, types, args, kwargs)
        if function.is_view:
            return out
        with LOCK:
            stream = self.current
            if known := finished(current_thread()):
                stream.clock |= known
            stream.clock[stream] += 1
            parameters = arguments_of(function)
            values = dict(zip((name for name, _ in parameters), args, strict=False)) | (kwargs or {})
            if function.overloadpacket.__name__.startswith("new_"):  # these read only the dtype and the device
                values.clear()
            for name, writes in parameters:
                if isinstance(value := values.get(name), OnCard | list | tuple):
                    self._access(value, writes, function)
            self._access(out, False, function)
            uploads = function is aten._to_copy.default and isinstance(out, OnCard) and not isinstance(args[0], OnCard)
            if uploads and not values.get("non_blocking"):  # it has ended on return, so any stream may read the result
                out.inner.untyped_storage().by_extent.clear()
        return out

    def _access(self, tensors: Any, writes: bool, function: Any) -> None:
        stream = self.current
        for x in (t.inner for t in leaves([tensors]) if isinstance(t, OnCard)):
            storage, (start, end) = x.untyped_storage(), extent(x)
            if new := not hasattr(storage, "accesses"):
                storage.accesses, storage.by_extent = Counter(), {}
                finalize(storage, stream.free, storage.accesses)
            conflicts = [
                (other, kernel)
                for (other, low, high, wrote), kernel in storage.by_extent.items()
                if (writes or wrote) and low < end and start < high
            ]
            if any(kernel > stream.clock[other] for other, kernel in (stream.freed.items() if new else conflicts)):
                self.races.append(f"{function} {'reuses memory' if new else 'writes' if writes else 'reads'} too early")
            storage.accesses[stream] = storage.by_extent[stream, start, end, writes or new] = stream.clock[stream]


def extent(x: Any) -> tuple[int, int]:
    """Return the range of its storage's bytes that a tensor spans: two transfers may hold other rows of one tensor."""
    last = sum((size - 1) * stride for size, stride in zip(x.shape, x.stride(), strict=True))
    return x.storage_offset() * x.itemsize, (x.storage_offset() + last + 1) * x.itemsize
