"""An Ethernet switch that delays every frame, for kernels without ``netem``. :mod:`benchmarks.hosts.network` starts it.

python -m benchmarks.hosts.delaying_switch SECONDS INTERFACE...
"""

import select
import socket
import sys
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

ETH_P_ALL, SOL_PACKET, PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING, SO_RCVBUFFORCE, SO_SNDBUFFORCE = 3, 263, 15, 23, 33, 32

HEADER = 10
"""Bytes of the virtio header before each frame, which carries checksum and segmentation offload through the switch."""


def open_port(interface: str) -> socket.socket:
    """Return a raw socket for the frames of an interface."""
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    for option in (PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING):
        port.setsockopt(SOL_PACKET, option, 1)
    for option in (SO_RCVBUFFORCE, SO_SNDBUFFORCE):
        port.setsockopt(socket.SOL_SOCKET, option, 2**25)
    port.bind((interface, ETH_P_ALL))
    return port


def forward(seconds: float, interfaces: Sequence[str]) -> None:
    """Forward each frame after a delay, until the standard input is closed. Unknown destinations are flooded."""
    ports, port_of = [*map(open_port, interfaces)], dict[bytes, socket.socket]()
    queue: deque[tuple[float, socket.socket, bytes]] = deque()
    print("ready", flush=True)
    while True:
        timeout = max(0.0, queue[0][0] - time.monotonic()) if queue else None
        for source in select.select([sys.stdin, *ports], [], [], timeout)[0]:
            if not isinstance(source, socket.socket):
                return
            frame = source.recv(2**17)
            port_of[frame[HEADER + 6 : HEADER + 12]] = source
            queue.append((time.monotonic() + seconds, source, frame))
        while queue and queue[0][0] <= time.monotonic():
            _, source, frame = queue.popleft()
            known = port_of.get(frame[HEADER : HEADER + 6])
            for port in [known] if known else (port for port in ports if port is not source):
                with suppress(OSError):  # the link's queue is full, and drops the frame
                    port.send(frame)


if __name__ == "__main__":
    forward(float(sys.argv[1]), sys.argv[2:])
