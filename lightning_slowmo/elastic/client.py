"""The worker's connection to the rendezvous server, and the authentication of all elastic connections.

This module does not import torch. Every message is one line of JSON. A connection starts with a mutual HMAC
challenge-response: both sides send a nonce and sign the two nonces with the shared secret, which is empty only on
the loopback interface.
"""

import hmac
import json
import os
import select
import socket
import time
from ipaddress import ip_address
from math import inf
from secrets import token_hex
from typing import Any

HANDSHAKE_TIMEOUT = 5.0
"""Timeout of each handshake message, in seconds."""

SILENCE = 10.0
"""Seconds without a line after which a waiting worker pings the server, and then seconds until it gives the server up.
TCP's keepalive does not notice a frozen process, whose kernel still answers."""

VERSION = 9
"""Version of the protocol between the workers and the rendezvous server."""


class WrongSecret(ConnectionError):
    """The peer failed authentication."""


class OtherVersion(ConnectionError):
    """The peer uses another protocol version."""


def check_secret(secret: str | None) -> str:
    """Return the secret without surrounding whitespace. For None, use ``SLOWMO_SECRET`` if it is set, else "".

    Raises:
        ValueError: if a secret is given but empty.
    """
    given = os.environ.get("SLOWMO_SECRET") if secret is None else secret
    if given is not None and not given.strip():
        raise ValueError("The secret of elastic workers is empty. Make one with `openssl rand -hex 32`, or give none.")
    return (given or "").strip()


def require_secret(secret: str, host: str) -> None:
    """Raise a ValueError if there is no secret, unless ``host`` is ``localhost`` or a loopback address."""
    try:
        is_local = host == "localhost" or ip_address(host).is_loopback
    except ValueError:  # a name
        is_local = False
    if not (secret or is_local):
        raise ValueError(
            f"Elastic training at {host!r} needs a secret, or anyone who can connect could read and change the model: "
            "make one with `openssl rand -hex 32`, and set SLOWMO_SECRET to it for the rendezvous and all workers."
        )


def sign(secret: str, *parts: str) -> str:
    """Return the HMAC-SHA256 of ``parts``, with the secret as key."""
    return hmac.new(secret.encode(), " ".join(parts).encode(), "sha256").hexdigest()


def authenticate(connection: socket.socket, lines: Any, secret: str, side: str) -> None:
    """Run the mutual HMAC challenge-response between two workers.

    Args:
        connection: socket connected to the peer.
        lines: binary file that reads from the socket.
        secret: shared secret.
        side: "host" for the worker that accepted the connection, "guest" for the worker that opened it.

    Raises:
        WrongSecret: if the peer's signature is wrong.
        ValueError: if the peer sends malformed messages.
    """
    nonce, sides = token_hex(), {"host": "guest", "guest": "host"}
    connection.sendall(json.dumps(nonce).encode() + b"\n")
    peer_nonce = str(json.loads(lines.readline(1000)))
    connection.sendall(json.dumps(sign(secret, side, nonce, peer_nonce)).encode() + b"\n")
    reply = str(json.loads(lines.readline(1000)))
    if not hmac.compare_digest(reply.encode(), sign(secret, sides[side], peer_nonce, nonce).encode()):
        raise WrongSecret("it has another secret, or none")


def address_order(address: str) -> tuple[int, bytes]:
    """Return gloo's sort key for an address: of two workers, the higher address opens the connection."""
    try:
        parsed = ip_address(address.partition("%")[0])
    except ValueError:
        return 0, b""
    return parsed.version, parsed.packed


def enable_keepalive(connection: Any) -> None:
    """Configure TCP keepalive, so that a lost peer is detected after about 25 seconds instead of hours."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in {"KEEPIDLE": 10, "KEEPINTVL": 5, "KEEPCNT": 3, "USER_TIMEOUT": 25_000}.items():
        if hasattr(socket, f"TCP_{option}"):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, f"TCP_{option}"), value)


class RendezvousClient:
    """A worker's connection to the rendezvous server.

    The server sends four kinds of lines: replies (objects), sync announcements (the seconds until the sync), abort
    notices (the ID of the sync) and answers to pings (true).

    Args:
        address: host and port of the server.
        secret: shared secret.
        expected: whether the next sync should wait for this worker, because it is already a member of the run.
        waited: seconds since this worker started. A new run starts from the state of the earliest worker.
        run: name of the training run.

    Raises:
        WrongSecret: if the server has another secret.
        OtherVersion: if the server uses another protocol version.
        OSError: if the server is unreachable. All methods raise it when the connection is lost.
    """

    def __init__(
        self, address: tuple[str, int], secret: str = "", expected: bool = False, waited: float = 0.0, run: str = ""
    ) -> None:
        self.socket = socket.create_connection(address, timeout=HANDSHAKE_TIMEOUT)
        enable_keepalive(self.socket)
        self.buffer, self.next_sync = b"", inf  # the announced time of the next sync
        nonce = token_hex()
        self.send({"worker": nonce, "trained": expected, "waited": waited, "run": run, "version": VERSION})
        try:
            reply = self.receive()
            peer_nonce = reply["number"]
            if reply.get("version") != VERSION:
                raise OtherVersion("it has another version of lightning-slowmo")
            self.send({"proof": sign(secret, "worker", nonce, peer_nonce)})
            valid = hmac.compare_digest(self.receive()["proof"], sign(secret, "rendezvous", nonce, peer_nonce))
        except (ValueError, KeyError, TypeError) as error:
            raise ConnectionError("another program answers there") from error
        if not valid:
            raise WrongSecret("it has another secret, or none")
        self.socket.settimeout(SILENCE)

    def send(self, message: dict[str, Any]) -> None:
        """Send a message."""
        self.socket.sendall(json.dumps(message).encode() + b"\n")

    def receive(self) -> Any:
        """Wait for the next line from the server and return it parsed."""
        while b"\n" not in self.buffer:
            if not (chunk := self.socket.recv(2**16)):
                raise ConnectionError("the connection was closed")
            self.buffer += chunk
        line, _, self.buffer = self.buffer.partition(b"\n")
        return json.loads(line)

    def sync_due(self, step: float, left: int) -> bool:
        """Return whether to sync now, because another step would make the other workers wait.

        Args:
            step: duration of one step, in seconds.
            left: steps until this worker's period ends. Three steps before, the worker announces the sync.
        """
        if left == 3:
            self.send({"soon": 3 * step})
        self.poll()
        return left <= 0 or self.next_sync - time.monotonic() < 0.8 * step

    def poll(self) -> set[str]:
        """Process announcements and abort notices without blocking; return the IDs of the aborted syncs."""
        failed = set()
        while self.buffer or select.select([self.socket], [], [], 0)[0]:
            if isinstance(line := self.receive(), str):
                failed.add(line)
            elif line is not True:
                self.next_sync = time.monotonic() + line
        return failed

    def request(self, message: dict[str, Any]) -> dict[str, Any]:
        """Send a message, and wait for the reply for as long as the server answers pings."""
        self.send(message)
        self.next_sync, pinged = inf, False
        while True:
            try:
                if isinstance(line := self.receive(), dict):  # announcements are skipped
                    return line
                pinged = False
            except TimeoutError:
                if pinged:
                    raise
                self.send({"ping": True})
                pinged = True
