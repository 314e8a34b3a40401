"""Selects gloo's network interface. By default gloo uses the one that the hostname resolves to."""

from __future__ import annotations

import os
import socket
import struct
from contextlib import suppress

INTERFACE = "GLOO_SOCKET_IFNAME"
"""Environment variable that gloo reads whenever a process group is created."""


def address_of(interface: str) -> str | None:
    """Return the IPv4 address of a network interface; None if it has none, or the system is not Linux."""
    with suppress(ImportError, OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        from fcntl import ioctl  # not on Windows

        answer = ioctl(any_socket.fileno(), 0x8915, struct.pack("256s", interface.encode()[:15]))  # SIOCGIFADDR
        return socket.inet_ntoa(answer[20:24])
    return None


def name_interface(main_address: str | None = None) -> None:
    """Point gloo at the interface that routes to the main node, if the hostname resolves to loopback.

    Debian and Ubuntu map the hostname to ``127.0.1.1``, which other nodes cannot connect to.

    Args:
        main_address: address of the main node. Default: the environment variable ``MASTER_ADDR``.
    """
    main_address = main_address or os.environ.get("MASTER_ADDR")
    if INTERFACE in os.environ or not main_address:
        return
    with suppress(OSError):
        if not socket.gethostbyname(socket.gethostname()).startswith("127."):
            return
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as route:
        route.connect((main_address, 9))  # sends nothing
        local_address = route.getsockname()[0]
        for _, name in socket.if_nameindex():
            if not local_address.startswith("127.") and address_of(name) == local_address:
                os.environ[INTERFACE] = name
