"""The bytes that this process has really sent, whichever library has sent them."""

import socket
import struct
import sys
from contextlib import suppress

import psutil
import pytest

needs_tcp_counters = pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's counters of TCP")

BYTES_SENT = struct.Struct("200xQQ")
"""The fields ``tcpi_bytes_sent`` and ``tcpi_bytes_retrans`` of Linux's ``tcp_info``."""


def count_tcp_bytes():
    """Return a function that returns the bytes sent from now on, over the TCP connections that are open at its call.

    Repeated segments do not count: on a busy machine, TCP sends one of 64 kB again whenever its receipt is late.
    """
    before = _sent_by_connection()
    return lambda: sum(sent - before.get(addresses, 0) for addresses, sent in _sent_by_connection().items())


def _sent_by_connection():
    found = {}
    for each in psutil.Process().net_connections("tcp"):
        with suppress(OSError), socket.fromfd(each.fd, each.family, each.type) as own:  # a thread may close it
            info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_SENT.size)
            sent, repeated = BYTES_SENT.unpack(info)
            found[own.getsockname(), own.getpeername()] = sent - repeated
    return found
