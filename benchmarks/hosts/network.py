"""Emulated hosts on one machine, connected by rate-limited links.

A host is a network namespace with one interface, ``eth0``. A veth pair connects it to a bridge in a further namespace.
The machine's own network is not touched, and deleting the namespaces removes everything. A token bucket (``tc tbf``)
at each end of a link limits both directions to the rate. With a round-trip time,
:mod:`benchmarks.hosts.delaying_switch` replaces the bridge. The hosts have Linux's defaults: CUBIC, and frames of 1,500
bytes.

Needs Linux, root, and iproute2. A process joins a host with :func:`enter`; its traffic to other hosts then crosses the
rate-limited links::

    with Network(hosts=4, rate=100e6) as network:
        network.address(0)          # 10.77.0.1
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

PREFIX = "slowlinks"
"""Prefix of the namespace names: ``slowlinks-<process>-<host>``."""

NAMESPACES = Path("/run/netns")

MTU = 1500
"""Ethernet's default frame size. Headers take 4.4 % of the rate."""

CONGESTION_CONTROL = "cubic"
"""Linux's default. It is set on each host's route, because a namespace inherits the machine's own choice."""

QUEUE_SECONDS = 0.2
"""Queue length of a link, in seconds of traffic; further packets are dropped."""

FAST = 1e10
"""A rate in bits per second that limits nothing, for the parts of a run that are not timed."""


class Unavailable(RuntimeError):
    """This machine cannot emulate a network; the message names what is missing."""


@dataclass(frozen=True)
class Link:
    """A token bucket.

    The burst must be small: tokens that accumulate on an idle link let a short message through instantly, unlike a real
    link. But no packet may exceed the bucket, and small packets cost more CPU time than large ones with segmentation
    offload. One millisecond of traffic is the compromise.

    Args:
        rate: bandwidth in bits per second.
        burst_seconds: size of the bucket, in seconds of traffic.
    """

    rate: float
    burst_seconds: float = 1e-3

    @property
    def burst(self) -> int:
        """Size of the bucket in bytes."""
        return max(MTU + 100, int(self.rate / 8 * self.burst_seconds))

    @property
    def largest(self) -> int:
        """Largest segment that the sender's network stack may pass to the link (``gso_max_size``), in bytes."""
        return min(65536, max(MTU, self.burst // 2))

    @property
    def limit(self) -> int:
        """Queue length in bytes."""
        return max(256 * 1024, int(self.rate / 8 * QUEUE_SECONDS))

    def arguments(self) -> list[str]:
        """Return the arguments for ``tc qdisc``."""
        return ["tbf", "rate", f"{self.rate:.0f}bit", "burst", str(self.burst), "limit", str(self.limit)]


def build_commands(tag: str, hosts: int, link: Link) -> list[list[str]]:
    """Return the commands that create a network.

    Args:
        tag: prefix of the namespace names.
        hosts: number of hosts.
        link: rate limit of each host's link.
    """
    switch = f"{tag}-switch"
    lines = [
        f"ip netns add {switch}",
        f"ip -n {switch} link add bridge type bridge",
        f"ip -n {switch} link set bridge mtu {MTU} up",
    ]
    for host in range(hosts):
        name, port = f"{tag}-{host}", f"port{host}"
        shape = " ".join(link.arguments())
        lines += [
            f"ip netns add {name}",
            f"ip -n {name} link set lo up",
            f"ip -n {switch} link add {port} mtu {MTU} type veth peer name eth0 mtu {MTU} netns {name}",
            f"ip -n {switch} link set {port} gso_max_size {link.largest} master bridge up",
            f"ip -n {name} link set eth0 gso_max_size {link.largest} up",
            f"ip -n {name} address add {address(host)}/16 dev eth0",
            f"ip -n {name} route replace 10.77.0.0/16 dev eth0 congctl {CONGESTION_CONTROL}",
            f"tc -n {switch} qdisc add dev {port} root {shape}",
            f"tc -n {name} qdisc add dev eth0 root {shape}",
        ]
    return [line.split() for line in lines]


def cleanup_commands(names: list[str]) -> list[list[str]]:
    """Return the commands that delete namespaces, including their interfaces."""
    return [["ip", "netns", "delete", name] for name in names]


def address(host: int) -> str:
    """Return the IPv4 address of a host."""
    return f"10.77.{(host + 1) // 256}.{(host + 1) % 256}"


def stale(names: list[str], alive: set[int]) -> list[str]:
    """Return the namespaces that this module created for processes that no longer exist.

    Args:
        names: names of all namespaces.
        alive: ids of the running processes.
    """
    owners = {name: re.fullmatch(rf"{PREFIX}-(\d+)-(\d+|switch)", name) for name in names}
    return [name for name, owner in owners.items() if owner and int(owner[1]) not in alive]


def check() -> None:
    """Check that this machine can emulate networks, by creating a small one.

    Raises:
        Unavailable: if it cannot; the message names what is missing.
    """
    missing = [tool for tool in ("ip", "tc") if shutil.which(tool) is None]
    if missing:
        raise Unavailable(f"{' and '.join(missing)} cannot be found: install iproute2.")
    if os.geteuid() != 0:
        raise Unavailable("Network namespaces need root: run this with sudo, or in a container allowed to create them.")
    with Network(hosts=1, rate=1e6):
        pass


@dataclass
class Network:
    """A context manager that creates a network and always deletes it. It also deletes leftovers of crashed runs.

    Args:
        hosts: number of hosts.
        rate: bandwidth of each link and direction, in bits per second.
        burst_seconds: size of the token buckets, see :class:`Link`.
        round_trip: seconds that a message to another host and its reply take, besides their transfer.
        slow_start_after_idle: the hosts' ``net.ipv4.tcp_slow_start_after_idle``; 1 is Linux's default.

    Raises:
        Unavailable: if a command fails; the message includes its error output.
    """

    hosts: int
    rate: float
    burst_seconds: float = 1e-3
    round_trip: float = 0.0
    slow_start_after_idle: int = 1
    tag: str = field(init=False)

    def __post_init__(self) -> None:
        self.tag = f"{PREFIX}-{os.getpid()}"
        self._switch: subprocess.Popen[bytes] | None = None

    def __getstate__(self) -> dict[str, object]:
        """Omit the switch's process: the hosts get a copy of the network, to change its rate."""
        return vars(self) | {"_switch": None}

    def __enter__(self) -> Network:
        names = [path.name for path in NAMESPACES.iterdir()] if NAMESPACES.exists() else []
        alive = {int(path.name) for path in Path("/proc").iterdir() if path.name.isdecimal()}
        for command in cleanup_commands(stale(names, alive)):
            with suppress(Unavailable):  # another run may have removed it
                _run(command)
        try:
            for command in build_commands(self.tag, self.hosts, Link(self.rate, self.burst_seconds)):
                _run(command)
            if not self.slow_start_after_idle:
                for name in map(self.name, range(self.hosts)):
                    _run(["ip", "netns", "exec", name, "sysctl", "-w", "net.ipv4.tcp_slow_start_after_idle=0"])
            if self.round_trip:
                self._start_switch()
        except BaseException:
            self._remove()
            raise
        return self

    def _start_switch(self) -> None:
        """Turn the bridge off, and forward the frames with a delay instead."""
        switch, ports = f"{self.tag}-switch", [f"port{host}" for host in range(self.hosts)]
        _run(["ip", "-n", switch, "link", "set", "bridge", "down"])
        script = [sys.executable, str(Path(__file__).with_name("delaying_switch.py")), str(self.round_trip / 2)]
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._switch = subprocess.Popen(["ip", "netns", "exec", switch, *script, *ports], **pipes)
        if not self._switch.stdout or not self._switch.stdout.readline():
            raise Unavailable("The switch that delays frames has not started: a round-trip time needs packet sockets.")

    def __exit__(self, *_: object) -> None:
        self._remove()

    def name(self, host: int) -> str:
        """Return the name of a host's namespace."""
        return f"{self.tag}-{host}"

    def address(self, host: int) -> str:
        """The address of a host."""
        return address(host)

    def set_rate(self, rate: float) -> None:
        """Change the rate of all links while they are in use."""
        for command in build_commands(self.tag, self.hosts, Link(rate, self.burst_seconds)):
            if command[0] == "tc":
                _run(["change" if word == "add" else word for word in command])
            elif "gso_max_size" in command:  # no packet may exceed the token bucket
                _run(command)

    def _remove(self) -> None:
        if self._switch:
            self._switch.kill()
            self._switch.communicate()
            self._switch = None
        names = [*(self.name(host) for host in range(self.hosts)), f"{self.tag}-switch"]
        for command in cleanup_commands([name for name in names if (NAMESPACES / name).exists()]):
            with suppress(Unavailable):  # still delete the remaining namespaces
                _run(command)


@contextmanager
def running(network: Network) -> Iterator[Path]:
    """Create a command's network and a temporary folder, and remove both afterwards, also on a signal."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    os.environ |= {"TORCH_CPP_LOG_LEVEL": "ERROR", "OMP_NUM_THREADS": "1"}
    try:
        check()
        with tempfile.TemporaryDirectory() as folder, network:
            yield Path(folder)
    except Unavailable as error:
        sys.exit(f"error: {error}")


def _run(command: list[str]) -> None:
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        reason = done.stderr.strip() or f"exit code {done.returncode}"
        hint = " Are sch_tbf, veth and bridge in the kernel?" if "not supported" in reason.lower() else ""
        if "Specified qdisc" in reason or "Unknown device type" in reason:
            hint = " The kernel lacks that module (sch_tbf, veth or bridge)."
        raise Unavailable(f"`{' '.join(command)}` failed: {reason}{hint}")


def enter(name: str) -> None:
    """Move this process into a host's network namespace. Call this before starting any thread.

    Args:
        name: name of the namespace, from :meth:`Network.name`.
    """
    with open(NAMESPACES / name) as namespace:
        os.setns(namespace, os.CLONE_NEWNET)


def interface_bytes(text: str | None = None) -> tuple[int, int]:
    """Return the bytes sent and received by ``eth0`` in this process's namespace, including protocol headers.

    Args:
        text: contents of ``/proc/net/dev``; None reads this process's file.
    """
    text = Path("/proc/self/net/dev").read_text() if text is None else text
    columns = next(line.split(":")[1].split() for line in text.splitlines() if line.strip().startswith("eth0:"))
    return int(columns[8]), int(columns[0])
