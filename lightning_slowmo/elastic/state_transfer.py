"""Peer-to-peer state transfer to joining workers, in the background of training.

Each worker runs a :class:`StateServer`, which answers reachability probes and serves the state of the last committed
sync. Tensors that the receiver already has, such as a frozen base model, are recognized by checksum and not sent.
"""

import json
import logging
import socket
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from threading import Condition, Thread
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.elastic.client import address_order, authenticate

log = logging.getLogger("lightning.pytorch")

CHUNK_BYTES = 2**16
"""Size of the chunks in which tensors are sent."""

CONNECT_TIMEOUT = 1.0
"""Timeout of a reachability probe, in seconds."""

LOG_INTERVAL = 5.0
"""Seconds between two progress messages."""


@dataclass
class State:
    """The training state in transferable form: tensors, and a serialized message that refers to them by index."""

    message: bytes
    tensors: Sequence[Tensor]


def as_bytes(tensor: Tensor) -> memoryview:
    """Return a tensor's bytes, without a copy if it is contiguous and on the CPU."""
    content: Any = local_tensor(tensor).cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
    return memoryview(content)


def checksum(tensor: Tensor) -> str:
    """Return a hash of a tensor's dtype, shape and content."""
    digest = blake2b(f"{tensor.dtype} {list(tensor.shape)} ".encode(), digest_size=20)
    digest.update(as_bytes(tensor))
    return digest.hexdigest()


def send_json(connection: socket.socket, message: Any) -> None:
    """Send a message as one line of JSON."""
    connection.sendall(json.dumps(message).encode() + b"\n")


class StateServer:
    """Serve state and reachability probes to other workers from background threads.

    Args:
        address: address at which the other workers reach this worker.
        secret: shared secret that peers must know.
        timeout: timeout of each socket operation, in seconds.
    """

    def __init__(self, address: str, secret: str, timeout: float) -> None:
        self.address, self.secret, self.timeout = address, secret, timeout
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self.listener = socket.create_server((address, 0), family=family, backlog=128)
        self.port = self.listener.getsockname()[1]
        self.sync_id, self.state = "", State(b"", [])
        self.changed = Condition()
        Thread(target=self._listen, daemon=True).start()

    def close(self) -> None:
        """Stop accepting connections."""
        with suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def offer(self, sync_id: str, state: State) -> None:
        """Serve the state of the sync ``sync_id``, replacing the previous state."""
        with self.changed:
            self.sync_id, self.state = sync_id, state
            self.changed.notify_all()

    def _listen(self) -> None:
        with suppress(OSError):  # raised by close()
            while True:
                Thread(target=self._serve, args=self.listener.accept()[:1], daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        connection.settimeout(self.timeout)
        with suppress(OSError, ValueError, KeyError, TypeError), connection, connection.makefile("rb") as lines:
            authenticate(connection, lines, self.secret, "host")
            request = json.loads(lines.readline())
            if "reach" in request:
                send_json(connection, can_connect((connection.getpeername()[0], request["reach"])))
                return
            with self.changed:
                self.changed.wait_for(lambda: self.sync_id == request["load"], self.timeout)
                state = self.state if self.sync_id == request["load"] else None
            if state is not None:
                self._send(connection, lines, state)

    def _send(self, connection: socket.socket, lines: Any, state: State) -> None:
        entries = [[checksum(t), str(t.dtype).removeprefix("torch."), list(t.shape)] for t in state.tensors]
        send_json(connection, {"length": len(state.message), "tensors": entries})
        wanted = json.loads(lines.readline())
        for x in (memoryview(state.message), *(as_bytes(state.tensors[index]) for index in wanted)):
            for start in range(0, len(x), CHUNK_BYTES):
                connection.sendall(x[start : start + CHUNK_BYTES])


def can_connect(peer: tuple[str, int]) -> bool:
    """Return whether a TCP connection to the peer succeeds."""
    with suppress(OSError), socket.create_connection(peer, timeout=CONNECT_TIMEOUT):
        return True
    return False


def open_request(peer: tuple[str, int], secret: str, timeout: float, request: Any) -> tuple[socket.socket, Any]:
    """Authenticate to a peer's state server and send a request; return the socket and a file that reads from it."""
    connection = socket.create_connection(peer, timeout=timeout)
    try:
        lines = connection.makefile("rb")
        authenticate(connection, lines, secret, "guest")
        send_json(connection, request)
    except BaseException:
        connection.close()
        raise
    return connection, lines


def load(peer: tuple[str, int], secret: str, timeout: float, sync_id: str, own: Iterable[Tensor]) -> tuple[State, int]:
    """Load the state of a sync from a peer; return the state and the number of bytes received.

    Args:
        peer: address and port of the peer's state server.
        secret: shared secret.
        timeout: timeout of each chunk, in seconds.
        sync_id: ID of the sync.
        own: this worker's tensors. Those that equal a tensor of the state are not transferred.

    Raises:
        OSError: if a chunk times out or the connection is lost.
        ValueError: if the peer sends malformed messages.
    """
    connection, lines = open_request(peer, secret, timeout, {"load": sync_id})
    with connection, lines:
        connection.settimeout(60 * timeout)  # the peer computes its checksums first
        header = json.loads(lines.readline() or b"null")
        if header is None:
            raise ConnectionError("the peer no longer has the state of this sync")
        connection.settimeout(timeout)
        wanted = {(dtype, *shape) for _, dtype, shape in header["tensors"]}
        candidates = [t for t in own if (str(t.dtype).removeprefix("torch."), *t.shape) in wanted]
        known = {checksum(t): t for t in candidates}
        missing = {entry[0]: index for index, entry in enumerate(header["tensors"]) if entry[0] not in known}
        send_json(connection, list(missing.values()))
        arriving = [torch.empty(header["length"], dtype=torch.uint8)]
        for index in missing.values():
            _, dtype, shape = header["tensors"][index]
            arriving.append(torch.empty(shape, dtype=getattr(torch, dtype)))
        total = sum(t.nbytes for t in arriving)
        receive(lines, [as_bytes(t) for t in arriving], total)
        known |= zip(missing, arriving[1:], strict=True)
        return State(arriving[0].numpy().tobytes(), [known[each[0]] for each in header["tensors"]]), total


def receive(lines: Any, buffers: Iterable[memoryview], total: int) -> None:
    """Fill the buffers from the connection, and log the progress periodically."""
    done, logged = 0, time.monotonic()
    for buffer in buffers:
        for start in range(0, len(buffer), CHUNK_BYTES):
            chunk = buffer[start : start + CHUNK_BYTES]
            while chunk:
                if not (count := lines.readinto1(chunk)):
                    raise ConnectionError("the peer closed the connection")
                chunk, done = chunk[count:], done + count
            if time.monotonic() - logged > LOG_INTERVAL:
                logged = time.monotonic()
                log.info("Loading the training state from a peer: %.0f of %.0f MB.", done / 1e6, total / 1e6)


def unreached(server: StateServer, members: Sequence[dict[str, Any]], back: bool = False) -> list[dict[str, Any]]:
    """Return the members that this worker cannot connect to in gloo's direction, from higher to lower addresses.

    Args:
        server: this worker's state server.
        members: the members' status messages, from the rendezvous.
        back: whether to also ask members with higher addresses to connect to this worker.
    """

    def connected(member: dict[str, Any]) -> bool:
        peer = member["address"], member["ports"][0]
        if address_order(server.address) >= address_order(member["address"]):
            return can_connect(peer)
        if not back:
            return True
        with suppress(OSError, ValueError):
            connection, lines = open_request(peer, server.secret, 3 * CONNECT_TIMEOUT, {"reach": server.port})
            with connection, lines:
                return bool(json.loads(lines.readline()))
        return False

    if not members:
        return []
    with ThreadPoolExecutor(len(members)) as pool:
        return [member for member, ok in zip(members, pool.map(connected, members), strict=True) if not ok]
