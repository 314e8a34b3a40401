"""Selects gloo's network interface. By default gloo uses the one that the hostname resolves to."""

import os
import socket
import warnings
from contextlib import suppress
from ipaddress import ip_address

import psutil

INTERFACE = "GLOO_SOCKET_IFNAME"
"""Environment variable that gloo reads whenever a process group is created."""

LOCAL_PREFIXES = ("lo", "docker", "virbr")
"""Interfaces that lead to no other machine, and are therefore chosen last."""


def address_of(interface: str) -> str | None:
    """Return the IPv4 address of a network interface; None if it has none."""
    addresses = psutil.net_if_addrs().get(interface, ())
    return next((each.address for each in addresses if each.family == socket.AF_INET), None)


def name_interface(main_address: str | None = None) -> None:
    """Point gloo at the job's network: ``GLOO_SOCKET_IFNAME``, ``NCCL_SOCKET_IFNAME``, or the route to the main node.

    A loopback address of the main node says nothing about the network, and leaves gloo's default in place.

    Args:
        main_address: address of the main node. Default: the environment variable ``MASTER_ADDR``.
    """
    if os.environ.get(INTERFACE):
        return
    chosen = routed = _interface_towards(main_address or os.environ.get("MASTER_ADDR"))
    if pattern := os.environ.get("NCCL_SOCKET_IFNAME"):
        names = [name for name in _addressed_interfaces() if matches_nccl_pattern(name, pattern)]
        if names:
            chosen = min(names, key=lambda name: (name != routed, name.startswith(LOCAL_PREFIXES)))
        else:
            warnings.warn(
                f"NCCL_SOCKET_IFNAME={pattern} matches no interface with an address on {socket.gethostname()}, so gloo "
                f"ignores it. Correct it, or set {INTERFACE}.",
                stacklevel=2,
            )
    if chosen:
        os.environ[INTERFACE] = chosen


def describe_interface() -> str:
    """Return the interface that new gloo groups use."""
    if named := os.environ.get(INTERFACE):
        return named
    try:
        address = socket.gethostbyname(socket.gethostname())
    except OSError:
        return "its default interface"
    return "lo" if address.startswith("127.") else _interface_with(address) or address


def matches_nccl_pattern(interface: str, pattern: str) -> bool:
    """Return whether NCCL may use an interface: the pattern lists prefixes, or names after ``=``; ``^`` negates it."""
    listed = pattern.removeprefix("^")
    entries = tuple(entry.partition(":")[0] for entry in listed.removeprefix("=").split(",") if entry)
    found = interface in entries if listed.startswith("=") else interface.startswith(entries)
    return found != pattern.startswith("^")


def _addressed_interfaces() -> list[str]:
    """Return the interfaces that have an IPv4 address, and then those with a global IPv6 address."""
    addresses = [(name, each) for name, listed in psutil.net_if_addrs().items() for each in listed]
    ipv6 = [(name, ip_address(each.address)) for name, each in addresses if each.family == socket.AF_INET6]
    names = [name for name, each in addresses if each.family == socket.AF_INET]
    return names + [name for name, address in ipv6 if not (address.is_link_local or address.is_loopback)]


def _interface_towards(host: str | None) -> str | None:
    """Return the interface of the IPv4 route to a host; None if there is none, or it is the loopback interface."""
    if not host:
        return None
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as route:
        route.connect((host, 9))  # sends nothing
        address = route.getsockname()[0]
        return None if address.startswith("127.") else _interface_with(address)
    return None


def _interface_with(address: str) -> str | None:
    return next((name for name in psutil.net_if_addrs() if address_of(name) == address), None)
