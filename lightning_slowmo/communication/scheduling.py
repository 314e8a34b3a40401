"""Decides when and where a collective of tensors runs: at once, deferred, or on a background thread's lane."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from threading import current_thread
from typing import Any
from weakref import finalize

import torch
from torch import Tensor

from lightning_slowmo.communication.connections import TENSORS
from lightning_slowmo.communication.control_plane import ControlPlane
from lightning_slowmo.communication.process_groups import TIMEOUT, new_subgroup
from lightning_slowmo.communication.sockets import keep_connections_alive
from lightning_slowmo.communication.transfer import (
    BackgroundThread,
    FirstPhase,
    Job,
    Transfer,
    on_background_thread,
    single_phase,
    through_host,
)
from lightning_slowmo.communication.waits import waiting_for

LANES = 3
"""The number of background transfers that run at once. One keeps the link busy while another waits for a reply, and a
third carries the buffers."""


class Scheduling(ControlPlane):
    """The part of :class:`Workers` that launches collectives of tensors, in the same order on all workers."""

    def __init__(self, group: Any = None, control: Any = None, timeout: timedelta = TIMEOUT) -> None:
        super().__init__(group, control, timeout)
        self.deferred: list[Callable[[], None]] = []
        self._transfer: Transfer | None = None  # collects the collectives of in_background()
        self._partitions: list[list[list[int]]] = []  # the ranks of every process's group and node, if they are known

    def _open_lanes(self) -> None:
        """Collective: create the :attr:`lanes`, unless they exist or these workers cannot have any."""
        if self.lanes or self.size == 1 or not self._partitions:
            return
        self._reserve_files([len(partition[0]) for partition in self._partitions] * LANES)
        partitions = dict(zip((self.group, self.node), self._partitions, strict=False))
        with self.detecting_loss():
            for _ in range(LANES):
                self.lanes.append({of: new_subgroup(ranks, "gloo", self.timeout) for of, ranks in partitions.items()})
        keep_connections_alive()

    @contextmanager
    def in_background(self, enabled: bool = True) -> Iterator[Transfer | None]:
        """Collective: let the collectives of tensors that are launched in this context stay in flight during training.

        They form one :class:`Transfer`, which starts at the end of the context. Workers without :attr:`lanes`, such as
        simulated ones, launch them as usual.
        """
        if enabled:
            self._open_lanes()
        if not enabled or not self.lanes:
            yield None
            return
        self._transfer = Transfer(self.run_in_background)
        try:
            yield self._transfer
            self._transfer.start()
        finally:
            self._transfer = None

    def _open_transfer(self) -> Transfer | None:
        """Return the transfer that a collective joins; None if the calling thread launches it."""
        if self._transfer is None or on_background_thread():
            return None
        if self._transfer.started:  # a result was needed within the context
            self._transfer = Transfer(self.run_in_background)
        return self._transfer

    def launch_two_phases(self, first_phase: FirstPhase, device: torch.device) -> Callable[[], Tensor]:
        """Launch a reduce-scatter and its all-gather, and return a function that waits for the result."""
        if transfer := self._open_transfer():
            return transfer.add(first_phase, device)
        launch_all_gather = self.defer(first_phase())

        def result() -> Tensor:
            wait = launch_all_gather()
            return wait()

        return result

    def defer[T](self, launch: Callable[[], T]) -> Callable[[], T]:
        """Queue the second phase of a collective, so that other work continues while the first phase is in flight.

        All workers must launch collectives in the same order, or they deadlock. :meth:`launch_deferred` is therefore
        called only by the engine, at points that all workers share, and by the function that this method returns,
        which returns the result of ``launch``.
        """
        launched: list[T] = []
        if not self._counting:
            launch = self.counted_as(0)(launch)
        self.deferred.append(lambda: launched.append(launch()))

        def result() -> T:
            if not launched:
                self.launch_deferred()
            return launched[0]

        return result

    def launch_deferred(self) -> None:
        """Launch everything that :meth:`defer` has queued."""
        deferred, self.deferred = self.deferred, []
        for launch in deferred:
            launch()

    def run_in_background(self, function: Callable[[], None]) -> Callable[[], None]:
        """Run a function that launches collectives on a background thread, and return a function that waits for it.

        Successive functions take the :attr:`lanes` in turn, so each group sees the same order on all workers.
        """
        if not self._threads:
            self._start_threads()
        thread = self._threads[0]
        self._threads.rotate(-1)
        return partial(self._join, thread.submit(function), self._counting)

    def _start_threads(self) -> None:
        """Collective: start the thread of each lane, which lasts until these workers are closed or dropped."""
        self._open_lanes()
        self._register_exit_handler()
        for groups in self.lanes or [{}]:
            thread = BackgroundThread(groups)
            thread.start()
            finalize(self, thread.stop).atexit = False  # at exit, close() also joins it
            self._threads.append(thread)

    def _join(self, job: Job, counting: bool) -> None:
        with waiting_for(TENSORS):
            job.wait()
        while counting and job.volumes:
            self._add_bytes(*job.volumes.pop(), payload=True)

    def _launch[T](
        self, sent: int, received: int, operation: Callable[..., Any], result: Callable[[], T], *tensors: Tensor
    ) -> Callable[[], T]:
        """Launch an operation of ``torch.distributed``, and count its bytes.

        Args:
            sent: the bytes that this process sends.
            received: the bytes that it receives.
            operation: the function of ``torch.distributed``.
            result: returns the result, once the operation has ended.
            tensors: the outputs, followed by the message.
        """
        self._count(sent, received, control=False)
        if transfer := self._open_transfer():
            wait = transfer.add(single_phase(partial(self._start_on_lane, operation, tensors)), tensors[-1].device)
        elif on_background_thread():
            wait = self._start_on_lane(operation, tensors)
        else:
            wait = self._start(operation, self.group, tensors)

        def wait_for_result() -> T:
            wait()
            return result()

        return wait_for_result

    def _start_on_lane(self, operation: Callable[..., Any], tensors: Sequence[Tensor]) -> Callable[[], None]:
        thread: Any = current_thread()
        group = thread.groups.get(self.group, self.group)
        if tensors[-1].is_cuda and group is not self.group:
            return through_host(partial(self._start, operation, group), tensors)
        return self._start(operation, group, tensors)
