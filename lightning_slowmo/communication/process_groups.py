"""Creates all process groups of this package, and defines their settings and errors.

Patches the default group's ``bound_device_id`` while a group is created. Otherwise torch would split a gloo group from
NCCL's communicator, and hang.
"""

import os
import socket
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from datetime import timedelta
from math import gcd
from typing import Any, Literal

import torch
import torch.distributed as dist

from lightning_slowmo.communication.interfaces import name_interface

TIMEOUT = timedelta(minutes=30)
"""How long a worker waits for the others by default."""

NCCL_SETTINGS = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",  # the waiting process raises the error; torch's watchdog does not kill it
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",  # no flight-recorder dump, for which torch would wait several minutes
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "250",
}

_ALL_TO_ALL_CHANNELS = 4
"""NCCL's channels in a group whose ranks all send to each other. Within a node, each peer and channel takes 12 MiB of
GPU memory (``transport/p2p.cc``): among eight GPUs 336 MiB, where the 32 channels of NVLink would take 2.6 GiB."""

TORCHRUN_DEFAULTS = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}
"""Values that torchrun sets in every process, and that therefore do not count as the user's choice."""


class SyncError(RuntimeError):
    """The workers could not communicate, or their models or settings do not match."""


@contextmanager
def nccl_settings(*names: str) -> Iterator[None]:
    """Set the named :data:`NCCL_SETTINGS`, or all, while process groups are created. The user's own values stay."""
    defaults = TORCHRUN_DEFAULTS if "TORCHELASTIC_RUN_ID" in os.environ else {}
    unset = [name for name in names or NCCL_SETTINGS if os.environ.get(name) in (None, defaults.get(name))]
    with _environment({name: NCCL_SETTINGS[name] for name in unset}):
        yield


@contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def default_backend(device: torch.device) -> str:
    """Return the default group's backend for a device's tensors; if it has none, torch's default for that device."""
    return _backend_of(None, device)


def _backend_of(group: Any, device: torch.device) -> str:
    chosen = dict(entry.split(":") for entry in dist.get_backend_config(group).split(","))
    return chosen.get(device.type) or dist.Backend.default_device_backend_map[device.type]


@contextmanager
def creating_groups(backend: str | None = None) -> Iterator[None]:
    """Prepare torch, gloo and NCCL for the process groups that are created in this context.

    * gloo gets the job's network interface.
    * gloo's threads do not preempt others. NCCL's must, so a group that has both backends keeps the process's policy.
    * Only NCCL is split from NCCL's communicator. On GPUs, Lightning binds the default group to a device, and torch
      then lets the ranks outside a new group take part in a split. A gloo default group has no such call.

    Args:
        backend: the backend of the new groups; None for the default group's.
    """
    world: Any = dist.group.WORLD
    device, of_world = world.bound_device_id, dist.get_backend_config()
    backends = {entry.rpartition(":")[2] for entry in (backend or of_world).lower().split(",")}
    if "gloo" in backends:
        name_interface()
    if "nccl" not in of_world or "nccl" not in (backend or of_world):
        world.bound_device_id = None
    try:
        with _starting_threads_that_do_not_preempt() if backends == {"gloo"} else nullcontext():
            yield
    finally:
        world.bound_device_id = device


def new_group(backend: str | None, timeout: timedelta | None, ranks: Sequence[int] | None = None) -> Any:
    """Collective: create a group of some ranks, or of all. None stands for the default group's backend."""
    with creating_groups(backend):
        return dist.new_group(ranks, timeout, backend)


def new_subgroup(partition: Sequence[Sequence[int]], backend: str, timeout: timedelta) -> Any:
    """Collective: create a group for each list of ranks, and return this process's; None if it is in none."""
    with creating_groups(backend):
        return dist.new_subgroups_by_enumeration([*map(list, partition)], timeout=timeout, backend=backend)[0]


def _new_all_to_all_subgroup(partition: Sequence[Sequence[int]], backend: str, timeout: timedelta) -> Any:
    """Collective: do as :func:`new_subgroup`, with NCCL on a stream of high priority and with few channels.

    ``NCCL_MAX_CTAS`` overrides the number of channels.
    """
    options: Any = None
    if "nccl" in backend and dist.is_nccl_available():
        options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
        options.config.max_ctas = _ALL_TO_ALL_CHANNELS
        options._timeout = timeout  # torch warns if the two differ
    with creating_groups(backend):
        return dist.new_subgroups_by_enumeration([*map(list, partition)], timeout, backend, options)[0]


def new_lazy_group(timeout: timedelta) -> Any:
    """Collective: create a gloo group of all processes, in which two of them connect only at their first message."""
    supported = sys.platform == "linux" and os.environ.get("GLOO_DEVICE_TRANSPORT", "TCP") == "TCP"
    with _environment({"TORCH_GLOO_LAZY_INIT": str(int(supported))}):
        return new_group("gloo", timeout)


def _new_standalone_group(store: dist.Store, rank: int, size: int, address: str, timeout: timedelta) -> Any:
    """Collective: create a gloo group of processes that share no default group, on the interface with this address."""
    options: Any = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
    options._devices = [dist.ProcessGroupGloo.create_device(hostname=address)]
    options._timeout, options._threads = timeout, 2
    return dist.ProcessGroupGloo(store, rank, size, options)


def connect_to_first(lazy_group: Any, ranks: Sequence[int]) -> None:
    """Connect these ranks to the first of them now: only a connection that exists notices a lost process."""
    message = torch.zeros(1, device="cpu")
    if dist.get_rank() == ranks[0]:
        for rank in ranks[1:]:
            dist.recv(message, rank, lazy_group)
    else:
        dist.send(message, ranks[0], lazy_group)


def this_machine() -> tuple[str, str | None]:
    """Return what the processes of a machine have in common: its name, and the launcher's number for it."""
    return socket.gethostname(), os.environ.get("GROUP_RANK", os.environ.get("NODE_RANK"))


def ranks_by_worker(machines: Sequence[float], per_worker: int | Literal["all"]) -> list[list[int]]:
    """Split each machine's ranks into workers, given the machine of each rank; launchers order ranks differently."""
    workers = []
    for machine in sorted(set(machines)):
        ranks = [rank for rank, other in enumerate(machines) if other == machine]
        size = len(ranks) if per_worker == "all" else per_worker
        if len(ranks) % size:
            raise ValueError(f"processes_per_worker={per_worker} does not divide a machine's {len(ranks)} processes.")
        workers += [ranks[start : start + size] for start in range(0, len(ranks), size)]
    if len({len(worker) for worker in workers}) > 1:
        sizes = [len(worker) for worker in workers]
        raise ValueError(
            f"All machines must have as many processes, got {sizes}: start equally many on each, or pass "
            f"processes_per_worker={gcd(*sizes)}, which divides all of them."
        )
    return workers


@contextmanager
def _starting_threads_that_do_not_preempt() -> Iterator[None]:
    """Let the threads that start in this context wait for a busy core's time slice to end, where Linux allows it.

    gloo's event loop spins while another thread holds a connection's lock. If a reply wakes it on the core of a sender
    that still has the lock, it would spin for a whole time slice. The threads keep their share of the CPU.
    """
    with ExitStack() as stack:
        with suppress(AttributeError, OSError):
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # new threads inherit it
                stack.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield
