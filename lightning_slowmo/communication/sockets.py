"""The operating system's limits on gloo's sockets: the number of open files, idle connections, and TCP's slow start.

A process opens a few sockets per worker and per process of its node, such as 177 for ``lean`` on 32 nodes of 8 GPUs.
"""

import os
import socket
import struct
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from lightning_slowmo.communication.process_groups import SyncError

if sys.platform == "linux":
    import resource

OPEN_FILES = Path("/proc/self/fd")

FILES_PER_GROUP = 4
"""The files that a gloo group opens besides its connections, such as its listening socket."""

FILES_PER_PROCESS, OTHER_FILES = 11, 512
"""An upper bound of the connections to one other process, over all groups and stores, and room for data loaders."""

SLOW_START_AFTER_IDLE = Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle")

DISTANT = 0.01
"""The round-trip time, in seconds, from which slow start is worth a warning."""

KEEPALIVE_SECONDS = 60
"""The idle time after which a connection sends a keepalive. Firewalls forget a silent one after a few minutes."""

MIN_RTT = struct.Struct("148xI")
"""The field ``tcpi_min_rtt`` of Linux's ``struct tcp_info``, in microseconds."""


def raise_file_limit(processes: int) -> int:
    """Raise the soft limit on open files if a job of this size may exceed it, and return how many more files fit."""
    if sys.platform != "linux":
        return sys.maxsize
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    in_use = len(os.listdir(OPEN_FILES))
    wanted = min(hard, in_use + FILES_PER_PROCESS * processes + OTHER_FILES)
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return max(soft, wanted) - in_use


def require_files(spare: Sequence[int], group_sizes: Sequence[int]) -> None:
    """Raise a SyncError unless each rank's spare files suffice for groups of these sizes. gloo would abort instead."""
    needed, fewest = sum(size - 1 + FILES_PER_GROUP for size in group_sizes), min(spare)
    if fewest < needed:
        raise SyncError(
            f"Rank {spare.index(fewest)} needs {needed} more open files for its connections, and its hard limit leaves "
            f"{fewest}. Raise that limit (ulimit -Hn) by {FILES_PER_PROCESS * len(spare) + OTHER_FILES}."
        )


@contextmanager
def warning_of_slow_start() -> Iterator[None]:
    """Warn if a connection that is opened in this context is distant, and shrinks its window whenever it idles.

    A process cannot turn that off for its own sockets: Linux also shrinks the window of a connection that keep-alive
    messages underuse, and BBR, which is exempt, is a module that only root can load.
    """
    before = open_sockets()
    yield
    if any(_restarts_slowly(descriptor) for name, descriptor in open_sockets().items() if name not in before):
        warnings.warn(
            f"A round trip from {socket.gethostname()} to another node takes over {1e3 * DISTANT:.0f} ms, and TCP "
            "restarts its slow start after each pause, so a sync can take several times as long. On every node, run: "
            "sudo sysctl -w net.ipv4.tcp_slow_start_after_idle=0",
            stacklevel=3,
        )


def keep_connections_alive() -> None:
    """Turn on TCP's keepalive, which gloo and the store never do, for this process's sockets that lack it.

    That includes those of the default process group, which are idle between validations here, and busy under DDP.
    """
    for descriptor in open_sockets().values():
        with suppress(OSError), _duplicate(descriptor) as connection:  # it may be closed by now, or not use TCP
            if not connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def _duplicate(descriptor: int) -> socket.socket:
    """Return a socket for a descriptor. The flag keeps Python from applying its default timeout to the original."""
    return socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)


def open_sockets() -> dict[str, int]:
    """Return the file descriptors of this process's sockets, by the kernel's name for each; none except on Linux."""
    sockets = {}
    for file in OPEN_FILES.glob("*"):
        with suppress(OSError):  # closed since the listing
            if (name := os.readlink(file)).startswith("socket:"):
                sockets[name] = int(file.name)
    return sockets


def _restarts_slowly(descriptor: int) -> bool:
    """Ask the kernel about a connection: a route may override the machine's congestion control."""
    with suppress(OSError, struct.error), _duplicate(descriptor) as connection:
        (microseconds,) = MIN_RTT.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, MIN_RTT.size))
        distant = 1e6 * DISTANT < microseconds < 2**32 - 1  # the largest value stands for no measurement
        exempt = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"bbr")
        return distant and not exempt and SLOW_START_AFTER_IDLE.read_text().strip() != "0"
    return False
