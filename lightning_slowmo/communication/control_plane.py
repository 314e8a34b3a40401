"""Small messages between all processes: all-gathers of one round trip, and agreement through the store."""

import json
import pickle
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from secrets import token_hex
from typing import Any
from weakref import finalize

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_slowmo.communication.buckets import wait_for
from lightning_slowmo.communication.connections import Connections
from lightning_slowmo.communication.direct import direct_all_gather
from lightning_slowmo.communication.process_groups import new_group, new_lazy_group
from lightning_slowmo.communication.relay import Relay
from lightning_slowmo.communication.sockets import raise_file_limit, require_files
from lightning_slowmo.communication.store import BoundedStore, call_within
from lightning_slowmo.communication.waits import WaitMonitor, waiting_for

LENGTH_BYTES, FIRST_BYTES = 8, 128
"""The first message of :meth:`Workers.gather_objects` holds the length of a pickle and as much of it as fits."""


class ControlPlane(Connections):
    """The part of :class:`Workers` that exchanges control messages, over gloo and from CPU memory."""

    poll_seconds = 1.0
    """The interval at which a worker polls the store to learn whether another worker needs it."""

    hosts: Sequence[str] = ()
    """The host of each process, if the workers are all processes of ``torch.distributed``."""

    def _connect_control(self, machine: int, leader: int = 0) -> list[tuple[int, str]]:
        """Collective: connect all processes of ``torch.distributed``; return each one's machine index and host name."""
        self.processes = dist.get_world_size()
        entries = _gather_through_store([machine, socket.gethostname(), raise_file_limit(self.processes)], self.timeout)
        indices, hosts, spare_files = zip(*entries, strict=True)
        self.hosts = hosts
        places = list(zip(indices, hosts, strict=True))
        machines = [[rank for rank, other in enumerate(places) if other == place] for place in dict.fromkeys(places)]
        require_files(spare_files, [1, len(machines), max(map(len, machines))])
        if 1 < len(machines) < self.processes:
            self.control, self._relay = new_lazy_group(self.timeout), Relay(machines, hosts, self.timeout, leader)
            self._register_exit_handler()
        else:
            self.control = new_group("gloo", self.timeout)
        return places

    def _reserve_files(self, group_sizes: Sequence[int]) -> None:
        """Collective: make sure that all processes are alive, and can open the sockets of groups of these sizes."""
        require_files(self.gather_objects(raise_file_limit(self.processes)), group_sizes)

    def watch_nccl(self) -> None:
        """Collective: declare that the groups for tensors use NCCL, and abort them if another rank fails."""
        self._start_watchdog(self._store_for_thread())

    def _watch_waits(self) -> None:
        """Collective: start to explain this thread's long waits, until this object is closed or dropped."""
        self._monitor = WaitMonitor(self._store_for_thread(), self.control.rank(), self.processes)
        finalize(self, self._monitor.stop)

    def _store_for_thread(self) -> BoundedStore:
        """Collective: return the store for a background thread, with a prefix that no other has.

        The training thread's connection will not do: ``new_group`` keeps it locked until all ranks have arrived.
        """
        token = self.gather_objects(token_hex(8))[0]  # torchrun's store keeps the keys of earlier attempts
        if self._thread_store is None:
            with self.detecting_loss():
                self._thread_store = call_within(self.timeout.total_seconds(), _default_store().clone)
        return BoundedStore(self._thread_store, f"slowmo/{self.control.group_name}/{token}", self.timeout)

    def gather_numbers(self, header: Tensor) -> Callable[[], Tensor]:
        """Gather a small CPU tensor from each process, as the rows of the result."""
        if self.control is None or self.processes == 1:
            return lambda: header[None]
        volume = header.nbytes * (self.processes - self.processes // self.size)
        self._count(volume, volume, control=True)
        return self._launch_gather(header)

    @contextmanager
    def _waiting_as_long_as(self, group: Any) -> Iterator[None]:
        """In this context, let control messages wait as long as a group's collectives; None is the default group."""
        usual = self.timeout
        if self.control is not None:
            group = group or dist.group.WORLD
            options = getattr(group._get_backend(group._device_types[0]), "options", None)
            self._set_control_timeout(max(usual, getattr(options, "_timeout", usual)))
        try:
            yield
        finally:
            self._set_control_timeout(usual)

    def _set_control_timeout(self, timeout: timedelta) -> None:
        if timeout != self.timeout:
            self.timeout = timeout
            for group in filter(None, (self._relay._local, self._relay._leaders) if self._relay else [self.control]):
                group.set_timeout(timeout)

    def gather_objects(self, value: Any) -> list[Any]:
        """Gather a small Python object from each process. This call blocks, for one round trip or two."""
        if self.control is None:
            return [value]
        pickled = pickle.dumps(value)
        message = (LENGTH_BYTES + len(pickled)).to_bytes(LENGTH_BYTES, "little") + pickled
        rows = self._gather_bytes(message[:FIRST_BYTES], FIRST_BYTES)
        longest = max(int.from_bytes(row[:LENGTH_BYTES], "little") for row in rows)
        if longest > FIRST_BYTES:
            rows = self._gather_bytes(message, longest)
        return [pickle.loads(row[LENGTH_BYTES:]) for row in rows]  # pickle ignores the padding

    def gather_from_peers(self, value: Any) -> list[Any]:
        """Gather a small object from one process of each worker: those with which this process exchanges tensors."""
        rows = self.gather_objects(value)
        return [value] if self.size == 1 else [rows[index] for index in self._peer_rows(len(rows))]

    def _peer_rows(self, rows: int) -> list[int]:
        """Return the peers' rows in a control all-gather. In a subgroup, these are not their global ranks."""
        return [*range(rows)] if rows == self.size else self.peers

    def _gather_bytes(self, message: bytes, length: int) -> list[bytes]:
        padded = torch.frombuffer(bytearray(message.ljust(length, b"\0")), dtype=torch.uint8)
        return [row.tobytes() for row in wait_for(self._launch_gather(padded)).numpy()]

    def _launch_gather(self, message: Tensor) -> Callable[[], Tensor]:
        out = message.new_empty(self.processes, *message.shape)
        operation = self._relay.all_gather if self._relay else direct_all_gather
        wait = self._start(operation, self.control, [_as_bytes(out), _as_bytes(message)])

        def result() -> Tensor:
            wait()
            return out

        return result

    # Agreement through the store, without a collective ----------------------------------------------------------------

    def _compare_and_set(self, name: str, expected: str, desired: str) -> str:
        """Replace the value under a name if it is the expected one, which at first is "", and return the new value."""
        if self.control is None:
            return desired
        with self._using_store() as store:
            return store.compare_set(name, expected, desired).decode()

    def timed_barrier(self, name: str, seconds: float) -> bool:
        """Return whether all processes arrive before one of them has waited this long. All get the same answer."""
        if self.control is None:
            return True
        with self._using_store() as store:
            arrived, deadline = store.add(f"{name}/arrived", 1), time.monotonic() + seconds
            while arrived < self.processes and time.monotonic() < deadline and not store.check([name]):
                time.sleep(0.01)
                arrived = store.add(f"{name}/arrived", 0)
        return self._compare_and_set(name, "", "all" if arrived >= self.processes else "some") == "all"

    @contextmanager
    def _using_store(self) -> Iterator[BoundedStore]:
        """Yield the training thread's store, and raise SyncError if a call fails or outlasts the timeout."""
        with self.detecting_loss(), waiting_for("the store"):
            yield BoundedStore(_default_store(), f"slowmo/{self.control.group_name}", self.timeout)


def _default_store() -> Any:
    return dist.distributed_c10d._get_default_store()


def _as_bytes(x: Tensor) -> Tensor:
    if x.stride() != (1,):
        x = x.contiguous().as_strided([x.numel()], [1])  # a dimension of size 1 may have any stride
    return x.view(torch.uint8)


def _gather_through_store(value: Any, timeout: timedelta) -> list[Any]:
    """Collective: gather a JSON value from each process, without connecting each to all others."""
    group = new_lazy_group(timeout)
    store = BoundedStore(_default_store(), f"slowmo/{group.group_name}", timeout)
    store.set(str(group.rank()), json.dumps(value))
    dist.barrier(group)  # torchrun's store keeps the values of earlier attempts
    values = store.multi_get([str(rank) for rank in range(group.size())])
    dist.barrier(group)  # the store ends with rank 0, which the values may cause to fail
    dist.destroy_process_group(group)
    return [json.loads(text) for text in values]
