"""Explain a wrong start within seconds, where ``torch.distributed`` waits silently for half an hour.

:func:`roll_call` surrounds the creation of the default process group. :class:`FailureChannel` covers the time after it.
"""

import errno
import json
import logging
import os
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from secrets import token_hex
from threading import Event, Thread
from typing import Any, NamedTuple

import torch.distributed as dist

from lightning_slowmo.communication.control_plane import ControlPlane
from lightning_slowmo.communication.process_groups import SyncError
from lightning_slowmo.communication.sockets import raise_file_limit
from lightning_slowmo.communication.store import StoreTimeout, call_within
from lightning_slowmo.communication.watchdog import best_effort

log = logging.getLogger("lightning.pytorch")

REPORT_AFTER = 10.0
"""Seconds until a waiting process first reports what it waits for. Each further interval is twice as long."""

MAX_REPORT_INTERVAL = 300.0
"""Upper limit of the interval between two reports, in seconds."""

LINGER = 3.0
"""Seconds for which a failing rank 0 keeps its store open, so that the other ranks can read the cause."""

ROSTER = "slowmo/roster"
"""Key of the store to which each process appends its :class:`Arrival`."""

_attempted: set[tuple[int, int]] = set()  # the process id and port of each roll call that has registered


class Arrival(NamedTuple):
    """A process's entry in the roll call."""

    rank: int
    world_size: int
    host: str
    version: str


@contextmanager
def reporting(describe: Callable[[], str]) -> Iterator[None]:
    """Log ``describe()`` from a thread at growing intervals while the block runs; an empty text is skipped."""
    done, start = Event(), time.monotonic()

    def report() -> None:
        interval = REPORT_AFTER
        while not done.wait(interval):
            if text := describe():
                log.warning("%s (%.0f s so far)", text, time.monotonic() - start)
            interval = min(2 * interval, MAX_REPORT_INTERVAL)

    Thread(target=report, daemon=True).start()
    try:
        yield
    finally:
        done.set()


@contextmanager
def roll_call(environment: Any, timeout: timedelta, local_processes: int = 1) -> Iterator[None]:
    """Wait until all processes have started and agree on the job's layout, then run the block that connects them.

    Raises:
        SyncError: if the port is in use, the processes contradict each other, or some are missing after ``timeout``.
    """
    if dist.is_initialized() or environment.world_size() == 1:
        yield
        return
    raise_file_limit(environment.world_size())
    call = RollCall(environment, timeout, local_processes)
    try:
        with reporting(call.describe if environment.local_rank() == 0 else str):
            if not _launcher_has_store():  # torchrun has counted the nodes, and keeps the keys of earlier attempts
                call.wait()
            call.complete = True
            yield
    finally:
        if call.store is not None and call.own.rank == 0:  # the store may serve a retry, or another process group
            with suppress(dist.DistError):
                call.store.set(ROSTER, "")


def _launcher_has_store() -> bool:
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


class RollCall:
    """Register this process in rank 0's store, which the default process group then shares, and wait for the others."""

    def __init__(self, environment: Any, timeout: timedelta, local_processes: int = 1) -> None:
        self.address, self.port, self.timeout = environment.main_address, environment.main_port, timeout
        rank, size = environment.global_rank(), environment.world_size()
        self.own = Arrival(rank, size, socket.gethostname(), sys.modules["lightning_slowmo"].__version__)
        first = rank - environment.local_rank()
        self.local_ranks = set(range(first, first + local_processes))
        self.store: Any = None
        self.arrivals: list[Arrival] = []
        self.complete = False

    def describe(self) -> str:
        """Return what this process waits for, and what to check."""
        rank, size, where = self.own.rank, self.own.world_size, f"{self.address}:{self.port}"
        absent = set(range(size)) - {arrival.rank for arrival in self.arrivals}
        if len(self.local_ranks) == size or (absent and absent <= self.local_ranks):
            return (
                f"Rank {rank} is waiting for the other processes on this machine. Each runs the script from its start, "
                "including its imports and data loading."
            )
        if self.complete:
            return (
                f"Rank {rank} is waiting for {size} processes to connect to each other through {where}. Check that "
                "none has exited, that no firewall blocks ports between the nodes, and GLOO_SOCKET_IFNAME."
            )
        if not self.arrivals:
            return (
                f"Rank {rank} of {size} cannot reach rank 0 at {where}. Check that the node with NODE_RANK=0 is "
                "running, that MASTER_ADDR and MASTER_PORT point to it, and that no firewall blocks the port."
            )
        missing = [str(rank) for rank in sorted(absent)]
        return (
            f"Waiting for {len(missing)} of {size} processes at {where}; missing ranks: {', '.join(missing[:16])}"
            f"{', ...' if missing[16:] else ''}. Check that all nodes are running with the same MASTER_ADDR, "
            "MASTER_PORT and lightning-slowmo version, that no NODE_RANK is used twice, and that no firewall blocks "
            "the port."
        )

    def wait(self) -> None:
        """Wait until all processes have registered.

        Raises:
            SyncError: if the port is in use, the processes contradict each other, or the timeout expires.
        """
        deadline, pause = time.monotonic() + self.timeout.total_seconds(), 0.005
        while True:
            try:
                call_within(self.timeout.total_seconds(), self._refresh)
            except StoreTimeout as error:
                raise SyncError(f"The processes did not start within {self.timeout}. {error}.") from None
            problem = find_conflict(self.arrivals or [self.own])
            if not problem and len(self.arrivals) == self.own.world_size:
                return
            if problem or time.monotonic() > deadline:
                time.sleep(LINGER if self.own.rank == 0 else 0)
                raise SyncError(problem or f"The processes did not start within {self.timeout}. {self.describe()}")
            time.sleep(pause := min(1.5 * pause, 0.5))

    def _refresh(self) -> None:
        """Read the roster, and register unless it lists this process, as it may in a retry."""
        try:
            if self.store is None:
                if self.own.rank and not is_listening(self.address, self.port):
                    return
                self.store = self._connect()
                self.store.append(ROSTER, "")  # get() would wait for a missing key
            if (attempt := (os.getpid(), self.port)) not in _attempted or self.own not in self._read():
                _attempted.add(attempt)
                self.store.append(ROSTER, json.dumps(self.own) + "\n")
            self.arrivals = self._read()
        except dist.DistError as error:
            if os.strerror(errno.EADDRINUSE).lower() in str(error).lower():
                raise SyncError(
                    f"Rank 0 cannot listen on port {self.port}, which is in use. Give each node its own NODE_RANK, "
                    "and each job its own MASTER_PORT."
                ) from None
            if self.own.rank == 0:
                raise
            self.store, self.arrivals = None, []

    def _read(self) -> list[Arrival]:
        return [Arrival(*json.loads(line)) for line in self.store.get(ROSTER).splitlines()]

    def _connect(self) -> Any:
        serves = self.own.rank == 0 and not _launcher_has_store()
        options: dict[str, Any] = {"is_master": serves, "wait_for_workers": False, "multi_tenant": True}
        libuv = os.environ.get("USE_LIBUV", "0" if os.name == "nt" else "1") == "1"  # as torch decides for its own
        return dist.TCPStore(self.address, self.port, timeout=self.timeout, use_libuv=libuv, **options)


def is_listening(address: str, port: int) -> bool:
    """Return whether a TCP connection succeeds. torch's client would retry with a backoff of up to a minute."""
    with suppress(OSError), socket.create_connection((address, port), timeout=2):
        return True
    return False


def find_conflict(arrivals: Sequence[Arrival]) -> str | None:
    """Return why these processes cannot form one job, with the fix; None if they can."""
    first = arrivals[0]
    for other in arrivals:
        if other.version != first.version:
            return (
                f"The nodes have different versions of lightning-slowmo: {first.version} on {first.host}, "
                f"{other.version} on {other.host}. Install the same version on all nodes."
            )
        if other.world_size != first.world_size:
            return (
                f"The nodes expect different numbers of processes: {first.world_size} on {first.host}, "
                f"{other.world_size} on {other.host}. Use the same devices and num_nodes on all nodes."
            )
        if other.rank >= other.world_size:
            return (
                f"Rank {other.rank} on {other.host} does not exist in a job of {other.world_size} processes. Number "
                "the nodes from NODE_RANK=0 to num_nodes - 1."
            )
    rank, count = Counter(arrival.rank for arrival in arrivals).most_common(1)[0]
    if count > 1:
        hosts = " and ".join(arrival.host for arrival in arrivals if arrival.rank == rank)
        return f"Rank {rank} was started more than once, on {hosts}. Give each node its own NODE_RANK, and restart all."
    return None


class FailureChannel:
    """Stop all ranks when one fails during start-up, and report its error on each. Collective: all ranks create one.

    Creating a process group, or waiting in NCCL, does not notice that a peer has exited. A gloo collective does, so
    :meth:`barrier` precedes those waits. The first error's text travels through the default group's store.

    Args:
        timeout: how long :meth:`barrier` waits.
        machine: the index of this process's machine.
    """

    def __init__(self, timeout: timedelta, machine: int = 0) -> None:
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self._processes = ControlPlane(timeout=timeout)
        self._processes._connect_control(machine, leader=-1)  # the first process has the workers' sockets already
        token = self._processes.gather_objects(token_hex(8))  # torchrun's store keeps the keys of earlier attempts
        self.store = dist.PrefixStore(f"slowmo/failure/{token[0]}", dist.distributed_c10d._get_default_store())
        self.failed, self.starting = False, True

    def barrier(self) -> None:
        """Collective: wait for all ranks, unless start-up is over or has failed.

        Raises:
            SyncError: if another rank has failed or exited.
        """
        if self.starting and not self.failed:
            self.gather(None)

    def gather(self, value: Any) -> list[Any]:
        """Collective: gather a small object from each rank, independently of the workers' control messages.

        Raises:
            SyncError: if another rank has failed or exited.
        """
        try:
            return self._processes.gather_objects(value)
        except RuntimeError as error:
            when = "during start-up" if self.starting else f"({error.__cause__})"
            unknown = f"Another process exited or timed out {when}. Look for the first error in its output."
            raise SyncError(self._exchange("") or unknown) from error

    def report(self, error: Exception) -> None:
        """Publish this rank's error. If another rank failed first, log that error as the cause."""
        text = f"{type(error).__name__}: {error}"[:1000]
        own = "" if isinstance(error, SyncError) else f"Rank {self.rank} on {socket.gethostname()} failed with {text}"
        if not self.failed and (first := self._exchange(own)) and not first.endswith(text):
            log.error("%s", first)

    def end_startup(self) -> None:
        """Turn :meth:`barrier` off."""
        self.starting = False

    def close(self) -> None:
        """Close the group. After a failure, rank 0 waits briefly until all ranks have read the cause."""
        with suppress(ValueError):  # the user has destroyed all groups
            self._processes.close()
        if self.failed and self.rank == 0:
            deadline = time.monotonic() + LINGER

            def linger() -> None:
                while self.store.check(["cause"]) and self.store.add("readers", 0) < self.size:
                    if time.monotonic() > deadline:
                        return
                    time.sleep(0.02)

            best_effort(linger)

    def _exchange(self, own: str) -> str:
        """Publish an error unless it is empty or not the first; return the first one, or "" if there is none."""
        self.failed = True

        def exchange() -> str:
            if own:
                self.store.compare_set("cause", "", own)
            first = self.store.get("cause").decode() if self.store.check(["cause"]) else ""
            self.store.add("readers", 1)
            return first

        return best_effort(exchange) or ""
