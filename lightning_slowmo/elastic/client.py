"""A worker's connection to the rendezvous, and what either side says first.

It needs Python alone, no torch. Every message is a line of JSON. At first, both sides send one another a random number,
and prove with a hash of both that they know the same secret, which may be empty.
"""

from __future__ import annotations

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
"""Seconds in which either side answers the other's first messages."""

VERSION = 2
"""Of what workers and the rendezvous say to one another."""


class WrongSecret(ConnectionError):
    """The other side of a connection does not know the secret."""


class OtherVersion(ConnectionError):
    """The other side of a connection speaks as another version of this package does."""


def check_secret(secret: str | None) -> str:
    """Return a secret without white space at its ends; for None that of ``SLOWMO_SECRET``, or an empty one.

    Raises:
        ValueError: if one is given and empty.
    """
    given = os.environ.get("SLOWMO_SECRET") if secret is None else secret
    if given is not None and not given.strip():
        raise ValueError("The secret of elastic workers is empty. Make one with `openssl rand -hex 32`, or give none.")
    return (given or "").strip()


def prove(secret: str, *said: str) -> str:
    """Return what only somebody who knows the secret can answer."""
    return hmac.new(secret.encode(), " ".join(said).encode(), "sha256").hexdigest()


def greet(connection: socket.socket, lines: Any, secret: str, side: str) -> None:
    """Prove to another worker that this one knows the secret, and let it do the same.

    Args:
        connection: to the other one.
        lines: that come from it.
        secret: that both know.
        side: "host" or "guest"; the other one is the other.

    Raises:
        WrongSecret: if the other one does not know it.
        ValueError: if it says something else.
    """
    own, sides = token_hex(), {"host": "guest", "guest": "host"}
    connection.sendall(json.dumps(own).encode() + b"\n")
    other = str(json.loads(lines.readline(1000)))
    connection.sendall(json.dumps(prove(secret, side, own, other)).encode() + b"\n")
    answer = str(json.loads(lines.readline(1000)))
    if not hmac.compare_digest(answer.encode(), prove(secret, sides[side], other, own).encode()):
        raise WrongSecret("it has another secret, or none")


def order(address: str) -> tuple[int, bytes]:
    """Return by what gloo sorts addresses: of two workers, the one with the higher address connects to the other."""
    try:
        found = ip_address(address.partition("%")[0])
    except ValueError:
        return 0, b""
    return found.version, found.packed


def notice_loss(connection: Any) -> None:
    """Let a connection end some seconds after its other machine is lost, in place of hours."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in {"KEEPIDLE": 10, "KEEPINTVL": 5, "KEEPCNT": 3, "USER_TIMEOUT": 25_000}.items():
        if hasattr(socket, f"TCP_{option}"):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, f"TCP_{option}"), value)


class RendezvousClient:
    """A worker's connection to the rendezvous, which sends a line to call it, and one to answer.

    Args:
        address: host and port.
        secret: that the rendezvous must know, too.
        trained: whether the others expect this worker at the next sync.
        waited: seconds since this worker came. Where nobody has trained, the others begin with the first one's state.
        run: name of the training.

    Raises:
        WrongSecret: if the rendezvous has another secret.
        OtherVersion: if it has another version of this package.
        OSError: if there is no rendezvous; all methods raise it if the connection is lost.
    """

    def __init__(
        self, address: tuple[str, int], secret: str = "", trained: bool = False, waited: float = 0.0, run: str = ""
    ) -> None:
        self.socket = socket.create_connection(address, timeout=HANDSHAKE_TIMEOUT)
        notice_loss(self.socket)
        self.lines, self.sync = b"", inf  # when another worker needs the next sync
        own = token_hex()
        self.send({"worker": own, "trained": trained, "waited": waited, "run": run, "version": VERSION})
        try:
            answer = self.receive()
            other = answer["number"]
            if answer.get("version") != VERSION:
                raise OtherVersion("it has another version of lightning-slowmo")
            self.send({"proof": prove(secret, "worker", own, other)})
            known = hmac.compare_digest(self.receive()["proof"], prove(secret, "rendezvous", own, other))
        except (ValueError, KeyError, TypeError) as error:
            raise ConnectionError("another program answers there") from error
        if not known:
            raise WrongSecret("it has another secret, or none")
        self.socket.settimeout(None)

    def send(self, message: dict[str, Any]) -> None:
        """Send a line."""
        self.socket.sendall(json.dumps(message).encode() + b"\n")

    def receive(self) -> Any:
        """Wait for a line: an answer, or in how many seconds another worker needs a sync."""
        while b"\n" not in self.lines:
            if not (arrived := self.socket.recv(2**16)):
                raise ConnectionError("the connection was closed")
            self.lines += arrived
        line, _, self.lines = self.lines.partition(b"\n")
        return json.loads(line)

    def called(self, step: float, left: int) -> bool:
        """Whether a sync is nearer than the end of another step, so that nobody waits for the slowest worker.

        Args:
            step: seconds that a step takes.
            left: steps until this worker needs a sync. With three to go, it tells the others when that will be.
        """
        if left == 3:
            self.send({"soon": 3 * step})
        self.hear()
        return left <= 0 or self.sync - time.monotonic() < 0.8 * step

    def hear(self) -> set[str]:
        """Read what comes without a question: calls, and names of syncs that have failed, which are returned."""
        failed = set()
        while self.lines or select.select([self.socket], [], [], 0)[0]:
            if isinstance(line := self.receive(), str):
                failed.add(line)
            else:
                self.sync = time.monotonic() + line
        return failed

    def ask(self, message: dict[str, Any]) -> dict[str, Any]:
        """Send a message, and wait for the answer."""
        self.send(message)
        self.sync = inf
        return next(line for line in iter(self.receive, None) if isinstance(line, dict))  # see `hear`
