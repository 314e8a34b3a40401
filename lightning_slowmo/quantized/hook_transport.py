"""Runs the exchanges of a DDP communication hook beside the backward pass: on a GPU's streams, or on threads.

On a GPU, the work is queued on streams of high priority, and the host never waits for it. Messages are padded to
multiples of 16 bytes, which NCCL copies fastest.
"""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import count
from threading import Lock
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from lightning_slowmo.communication.collective_hooks import ignoring_collectives
from lightning_slowmo.communication.direct import receive_and_send
from lightning_slowmo.communication.marks import Mark, Wait
from lightning_slowmo.communication.process_groups import TIMEOUT, SyncError, _backend_of, _new_all_to_all_subgroup
from lightning_slowmo.communication.sockets import keep_connections_alive
from lightning_slowmo.communication.transfer import start_thread_pool
from lightning_slowmo.communication.user_collectives import own_groups
from lightning_slowmo.quantized.all_reduce import Job
from lightning_slowmo.quantized.pipeline import Pipeline, allows_overlap, hook_streams

TAGS = range(2**30, 2**31 - 1)
"""The tags of the hooks' messages, far above those that a user's own sends on the same group are likely to have."""


@dataclass
class Tail:
    """The part of a pass on a CPU that follows the launch of its last bucket."""

    start: Mark

    def measure(self, end: Mark) -> tuple[list[Wait], float]:
        """Return the waits, and the seconds of the last bucket's transfer, given when all have arrived."""
        return [Wait(self.start, end)], end.since(self.start)


@dataclass
class TailOnGPU(Tail):
    """The same on a GPU, where the last bucket's own kernels and their launches take time between its exchanges.

    Attributes:
        queue_end: the time at which the earlier buckets have left the link.
        exchanges: the exchanges between the workers since the start.
    """

    queue_end: Mark
    exchanges: list[Wait] = field(default_factory=list)

    def measure(self, end: Mark) -> tuple[list[Wait], float]:
        """Count only the earlier buckets and the exchanges."""
        return [Wait(self.start, self.queue_end), *self.exchanges], sum(each.seconds for each in self.exchanges)


class CollectivePeers:
    """The ranks of a process group, which exchange rows with its all-to-all; None stands for this process alone.

    Attributes:
        timed: if it is a list, gets the time of each exchange on the current stream.
    """

    timed: list[Wait] | None = None

    def __init__(self, group: Any) -> None:
        self.group = group
        self.rank: int = 0 if group is None else group.rank()
        self.size: int = 1 if group is None else group.size()

    def all_to_all(self, rows: Tensor) -> Tensor:
        """Collective: send row i to rank i; row j of the result is from rank j."""
        return self._uneven_all_to_all(rows, self.size)

    @ignoring_collectives()
    def _uneven_all_to_all(self, rows: Tensor, senders: int) -> Tensor:
        """Collective: send rows to the first ranks, and receive one from each of the first ``senders``."""
        received = rows.new_empty((senders, *rows.shape[1:]))
        if self.timed is None:
            self._exchange(rows, received)
        else:
            rows = rows.contiguous()  # a kernel, which is not the link
            stream = torch.cuda.current_stream(rows.device)
            start = Mark(stream)
            self._exchange(rows, received)
            self.timed.append(Wait(start, Mark(stream)))
        return received

    def _rows_per_rank(self, rows: Tensor) -> list[int]:
        return [1] * len(rows) + [0] * (self.size - len(rows))

    def _exchange(self, rows: Tensor, received: Tensor) -> None:
        incoming = outgoing = None
        if not rows.shape[0] == received.shape[0] == self.size:
            incoming, outgoing = self._rows_per_rank(received), self._rows_per_rank(rows)
        # NCCL queues this on the current stream, so the host does not wait.
        dist.all_to_all_single(received, rows.contiguous(), incoming, outgoing, group=self.group)


class TaggedPeers(CollectivePeers):
    """The ranks of a gloo group, which exchange rows under a tag, so that other threads can use the group meanwhile."""

    def __init__(self, group: Any, tag: int) -> None:
        super().__init__(group)
        self._tag = tag

    def _exchange(self, rows: Tensor, received: Tensor) -> None:
        try:
            for work in receive_and_send(self._by_rank(received), self._by_rank(rows), self.group, self._tag):
                work.wait()
        except RuntimeError as error:
            raise SyncError(
                "The all-reduce has failed, because another rank has exited or timed out: look for the first error in "
                f"the ranks' output. ({error})"
            ) from error

    def _by_rank(self, rows: Tensor) -> tuple[Tensor, ...]:
        return rows.split_with_sizes(self._rows_per_rank(rows))


@dataclass
class _Shared:
    """What all hooks on one process group share: the sequence of tags, and the groups of each partition into nodes."""

    tags: Iterator[int] = field(default_factory=count)
    groups: dict[str, tuple[Any, Any]] = field(default_factory=dict)


_shared: WeakKeyDictionary[Any, _Shared] = WeakKeyDictionary()


class Transport:
    """Collective: connect the processes within each worker, and those with the same rank in each worker.

    Args:
        group: DDP's process group.
        workers: the ranks of each worker. Workers of several ranks need DDP's group to have all processes.
        device: the device of the gradients.

    Attributes:
        worker: the index of this process's worker; 0 if it sends nothing to other workers.
        workers: the number of workers.
        sent: the bytes that this worker has sent to other workers, with all its processes.
        finished: the time at which the jobs before the latest flush have ended.
    """

    lags = 1
    """Whether the jobs may still run when the next backward pass is launched."""

    finished: Mark | None = None

    def __init__(self, group: Any, workers: Sequence[Sequence[int]], device: torch.device) -> None:
        self._shared, self.device = _shared.setdefault(group, _Shared()), device
        self._node, self._across = None, group
        # DDP's group serves only where no other can be created. Over NCCL its channels take gigabytes, and gloo's
        # event loop would spin on the training's core.
        if 1 < group.size() == dist.get_world_size():
            key = f"{device.type} {workers}"
            if key not in self._shared.groups:
                backend, timeout = _backend_of(group, device), _timeout_of(group, device)
                node = _new_all_to_all_subgroup(workers, backend, timeout) if len(workers) < group.size() else None
                columns = [*zip(*workers, strict=False)]  # as many as the smallest worker has ranks
                self._shared.groups[key] = node, _new_all_to_all_subgroup(columns, backend, timeout)
                own_groups.update(filter(None, self._shared.groups[key]))
            self._node, self._across = self._shared.groups[key]
        self._peers = CollectivePeers(self._node), CollectivePeers(self._across)
        self.worker = self._peers[1].rank
        self.workers = len(workers)
        self.sent = 0
        self._overlaps = self._node is not None and _all_allow_overlap(group, device)
        self._pipeline: Pipeline | None = None  # while it has a gather that is not queued yet
        keep_connections_alive()  # the default group may now be idle for a whole epoch

    def close(self) -> None:
        """Release the threads, if there are any. The groups stay, since other hooks share them."""
        self._abandon()
        self.end_tail()
        self.finished = None

    def launch(self, jobs: Sequence[Job], result: Tensor) -> Future[Tensor]:
        """Queue jobs on a side stream, after the current stream's work. Waiting for the future makes a stream wait.

        If all ranks allow that, the exchanges within a node overlap with those between nodes. The future then
        completes only in the next call that has a job, or in :meth:`_flush`.
        """
        node, across = self._peers
        future = self.new_future()
        if self._overlaps and jobs:
            self._pipeline = self._pipeline or Pipeline(self.device)
            for job in jobs:
                self.sent += self._pipeline.submit(job(node, across))
            self._pipeline.then(partial(future.set_result, result))
            return future
        stream, _ = hook_streams(self.device)
        stream.wait_stream(torch.cuda.current_stream(self.device))
        with torch.cuda.stream(stream):
            for job in jobs:
                self.sent += sum(job(node, across))
            future.set_result(result)
        return future

    def new_future(self) -> Future[Tensor]:
        """Return a future for a tensor on the device."""
        return Future[Tensor](devices=[self.device])

    def _flush(self) -> None:
        """Collective: queue what remains of the launched jobs, so that all their futures complete."""
        if self._pipeline:
            pipeline, self._pipeline = self._pipeline, None
            pipeline.flush()
        self._mark_end()

    def begin_tail(self) -> Tail:
        """Time the exchanges of the jobs that are launched from now on, until :meth:`end_tail`."""
        of_node, of_link = hook_streams(self.device)
        start = Mark(torch.cuda.current_stream(self.device))
        tail = TailOnGPU(start, queue_end=Mark(of_link if self._overlaps else of_node))
        _, across = self._peers
        across.timed = tail.exchanges
        return tail

    def end_tail(self) -> None:
        """Time no further exchanges."""
        _, across = self._peers
        across.timed = None

    def _mark_end(self) -> None:
        self.finished = Mark(hook_streams(self.device)[0])

    def _abandon(self) -> None:
        """Forget what remains of a backward pass that an error has ended. Its gather would overwrite new gradients."""
        if self._pipeline:
            self._pipeline.wait()
            self._pipeline = None


def _all_allow_overlap(group: Any, device: torch.device) -> bool:
    """Collective: agree on the overlap. It reorders a node's exchanges, so ranks that differed would deadlock."""
    refusals = torch.tensor([int(not allows_overlap())], device="cpu").to(device)
    dist.all_reduce(refusals, group=group)
    return not refusals.item()


class ThreadedTransport(Transport):
    """The transport for CPUs. While some threads wait for their messages, others keep the link busy."""

    in_flight, lags = 3, 0

    def __init__(self, group: Any, workers: Sequence[Sequence[int]], device: torch.device) -> None:
        super().__init__(group, workers, device)
        start_thread_pool()
        self._threads = ThreadPoolExecutor(self.in_flight, "slowmo-hook")
        self._lock = Lock()

    def close(self) -> None:
        """Let the threads end after the jobs that are queued."""
        self._threads.shutdown(wait=False)

    def begin_tail(self) -> Tail:
        """Return the tail that begins now."""
        return Tail(Mark())

    def _mark_end(self) -> None:
        """Leave that to the threads."""

    def new_future(self) -> Future[Tensor]:
        """Return a future for a tensor on the CPU."""
        return Future()

    def launch(self, jobs: Sequence[Job], result: Tensor) -> Future[Tensor]:
        """Queue jobs for the threads. All ranks start them in the same order, so the oldest can always finish."""
        futures: list[Future[None]] = [Future() for _ in jobs]
        for job, future in zip(jobs, futures, strict=True):
            self._threads.submit(self._run, job, TAGS[next(self._shared.tags) % len(TAGS)], future)

        def result_or_error(_: Future[Any]) -> Tensor:  # DDP sees an error only if a callback raises it
            for future in futures:
                future.wait()
            return result

        return torch.futures.collect_all(futures).then(result_or_error)

    def _run(self, job: Job, tag: int, future: Future[None]) -> None:
        node, across = TaggedPeers(self._node, tag), TaggedPeers(self._across, tag)
        try:
            sent = sum(job(node, across))
        except Exception as error:
            for peers in (node, across):
                _disconnect(peers)
            future.set_exception(error)  # type: ignore[arg-type]
        else:
            with self._lock:
                self.sent, self.finished = self.sent + sent, Mark()
            future.set_result(None)


def _disconnect(peers: CollectivePeers) -> None:
    """Close a gloo group's connections, so that ranks and threads which wait for this rank fail too.

    gloo has no call for this, but does it when a wait times out.
    """
    for rank in set(range(peers.size)) - {peers.rank}:
        with suppress(RuntimeError):
            peers.group.recv([torch.empty(1, device="cpu")], rank, TAGS.stop).wait(timedelta(milliseconds=1))


def _timeout_of(group: Any, device: torch.device) -> timedelta:
    """Return the timeout of a process group, or the default if its backend has no options, as one in Python."""
    with suppress(RuntimeError):
        return group._get_backend(device).options._timeout
    return TIMEOUT
