"""CUDA streams for the pretend GPU, with a race detector.

Kernels still run at once and in order. Each stream has a vector clock, and an access is a race unless the stream has
waited for the conflicting accesses of other streams. Like CUDA's caching allocator, a stream reuses the memory of the
tensors that it has allocated as soon as they are freed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch
from weakref import finalize

from tests.gpu.pretend import CARD, OnCard, Pretend, leaves


class Stream:
    """A stream.

    Attributes:
        clock: for each stream, the number of its kernels that precede this stream's next one.
        freed: for each stream, its last kernel that used memory which this stream may reuse.
    """

    device = CARD

    def __init__(self, device: Any = CARD) -> None:
        self.clock, self.freed = Counter[Stream](), Counter[Stream]()

    def wait_stream(self, other: Stream) -> None:
        self.clock |= other.clock

    def free(self, accesses: Counter[Stream]) -> None:
        self.freed |= accesses


class PretendWithStreams(Pretend):
    """A pretend GPU that records data races between streams.

    Attributes:
        current: the current stream.
        races: a description of each race.
    """

    def __enter__(self) -> PretendWithStreams:
        super().__enter__()
        self.current, self.races = Stream(), []
        replaced = {"Stream": Stream, "stream": self.use, "current_stream": lambda device: self.current}
        for name, value in replaced.items():
            self.patches.insert(0, patch(f"torch.cuda.{name}", value))
            self.patches[0].start()
        return self

    @contextmanager
    def use(self, stream: Stream) -> Iterator[None]:
        previous, self.current = self.current, stream
        try:
            yield
        finally:
            self.current = previous

    def __torch_dispatch__(self, function: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        out = super().__torch_dispatch__(function, types, args, kwargs)
        if not function.is_view:
            self.current.clock[self.current] += 1
            parameters = function._schema.arguments
            values = dict(zip((parameter.name for parameter in parameters), args, strict=False)) | (kwargs or {})
            for parameter in parameters:
                writes = parameter.alias_info is not None and parameter.alias_info.is_write
                self._access(values.get(parameter.name), writes, function)
            self._access(out, False, function)
        return out

    def _access(self, tensors: Any, writes: bool, function: Any) -> None:
        stream = self.current
        for storage in (t.inner.untyped_storage() for t in leaves([tensors]) if isinstance(t, OnCard)):
            if new := not hasattr(storage, "accesses"):
                storage.accesses, storage.writes = Counter(), Counter()
                finalize(storage, stream.free, storage.accesses)
            if (stream.freed if new else storage.accesses if writes else storage.writes) - stream.clock:
                self.races.append(f"{function} {'reuses memory' if new else 'writes' if writes else 'reads'} too early")
            storage.accesses[stream] = stream.clock[stream]
            if writes or new:
                storage.writes[stream] = stream.clock[stream]
