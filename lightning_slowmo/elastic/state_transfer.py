"""State on its way from one worker to another, in pieces, while both do something else.

Each worker has a :class:`Host`, a thread that answers others. They learn from it whether it reaches them, and load the
state of the last sync. Tensors that the receiver has already, such as a frozen base, are known by their checksums and
not sent.
"""

from __future__ import annotations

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
from lightning_slowmo.elastic.client import greet, order

log = logging.getLogger("lightning.pytorch")

PIECE = 2**16
"""Bytes of a piece."""

REACH = 1.0
"""Seconds in which a connection to another worker must come about."""

SAY_EVERY = 5.0
"""Seconds between two lines on how much has been loaded."""


@dataclass
class State:
    """What a worker needs to take part: tensors, and a message that says where they belong."""

    message: bytes
    tensors: Sequence[Tensor]


def raw(tensor: Tensor) -> memoryview:
    """Return the bytes of a tensor, which share its memory if that is on the CPU."""
    content: Any = local_tensor(tensor).cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
    return memoryview(content)


def checksum(tensor: Tensor) -> str:
    """Return what differs between two tensors of other bytes, dtypes or shapes."""
    found = blake2b(f"{tensor.dtype} {list(tensor.shape)} ".encode(), digest_size=20)
    found.update(raw(tensor))
    return found.hexdigest()


def say(connection: socket.socket, message: Any) -> None:
    """Send a line."""
    connection.sendall(json.dumps(message).encode() + b"\n")


class StateServer:
    """Answers other workers, in a thread of its own.

    Args:
        address: of this worker, for the others.
        secret: that they must know.
        patience: seconds that either side waits for each piece.
    """

    def __init__(self, address: str, secret: str, patience: float) -> None:
        self.address, self.secret, self.patience = address, secret, patience
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self.listening = socket.create_server((address, 0), family=family, backlog=128)
        self.port = self.listening.getsockname()[1]
        self.point, self.state = "", State(b"", [])
        self.news = Condition()
        Thread(target=self._listen, daemon=True).start()

    def close(self) -> None:
        """Answer nobody any more."""
        with suppress(OSError):
            self.listening.shutdown(socket.SHUT_RDWR)
        self.listening.close()

    def offer(self, point: str, state: State) -> None:
        """Let others load the state of a sync, in place of an earlier one."""
        with self.news:
            self.point, self.state = point, state
            self.news.notify_all()

    def _listen(self) -> None:
        with suppress(OSError):  # when it is closed
            while True:
                Thread(target=self._answer, args=self.listening.accept()[:1], daemon=True).start()

    def _answer(self, connection: socket.socket) -> None:
        connection.settimeout(self.patience)
        with suppress(OSError, ValueError, KeyError, TypeError), connection, connection.makefile("rb") as lines:
            greet(connection, lines, self.secret, "host")
            question = json.loads(lines.readline())
            if "reach" in question:
                say(connection, reaches((connection.getpeername()[0], question["reach"])))
                return
            with self.news:
                self.news.wait_for(lambda: self.point == question["load"], self.patience)
                state = self.state if self.point == question["load"] else None
            if state is not None:
                self._send(connection, lines, state)

    def _send(self, connection: socket.socket, lines: Any, state: State) -> None:
        pieces = [[checksum(t), str(t.dtype).removeprefix("torch."), list(t.shape)] for t in state.tensors]
        say(connection, {"length": len(state.message), "tensors": pieces})
        wanted = json.loads(lines.readline())
        for x in (memoryview(state.message), *(raw(state.tensors[index]) for index in wanted)):
            for start in range(0, len(x), PIECE):
                connection.sendall(x[start : start + PIECE])


def reaches(place: tuple[str, int]) -> bool:
    """Whether a connection to a place comes about."""
    with suppress(OSError), socket.create_connection(place, timeout=REACH):
        return True
    return False


def ask(place: tuple[str, int], secret: str, patience: float, question: Any) -> tuple[socket.socket, Any]:
    """Ask another worker's host something; return the connection, and its lines."""
    connection = socket.create_connection(place, timeout=patience)
    try:
        lines = connection.makefile("rb")
        greet(connection, lines, secret, "guest")
        say(connection, question)
    except BaseException:
        connection.close()
        raise
    return connection, lines


def load(place: tuple[str, int], secret: str, patience: float, point: str, own: Iterable[Tensor]) -> tuple[State, int]:
    """Load the state of a sync from another worker; return it, and how many bytes were sent.

    Args:
        place: address and port of its host.
        secret: that both know.
        patience: seconds to wait for each piece.
        point: name of the sync.
        own: tensors that this worker has already, and the other one may have, too.

    Raises:
        OSError: if no piece comes in time, or the connection is lost.
        ValueError: if something else comes.
    """
    connection, lines = ask(place, secret, patience, {"load": point})
    with connection, lines:
        connection.settimeout(60 * patience)  # in which the other one computes its checksums
        told = json.loads(lines.readline() or b"null")
        if told is None:
            raise ConnectionError("the other worker has no state of this sync any more")
        connection.settimeout(patience)
        wanted = {(dtype, *shape) for _, dtype, shape in told["tensors"]}
        alike = [t for t in own if (str(t.dtype).removeprefix("torch."), *t.shape) in wanted]
        known = {checksum(t): t for t in alike}
        missing = {told[0]: index for index, told in enumerate(told["tensors"]) if told[0] not in known}
        say(connection, list(missing.values()))
        arriving = [torch.empty(told["length"], dtype=torch.uint8)]
        for index in missing.values():
            _, dtype, shape = told["tensors"][index]
            arriving.append(torch.empty(shape, dtype=getattr(torch, dtype)))
        total = sum(t.nbytes for t in arriving)
        receive(lines, [raw(t) for t in arriving], total)
        known |= zip(missing, arriving[1:], strict=True)
        return State(arriving[0].numpy().tobytes(), [known[each[0]] for each in told["tensors"]]), total


def receive(lines: Any, places: Iterable[memoryview], total: int) -> None:
    """Fill some memory with what comes, and say now and then how much has."""
    done, said = 0, time.monotonic()
    for place in places:
        for start in range(0, len(place), PIECE):
            piece = place[start : start + PIECE]
            while piece:
                if not (count := lines.readinto1(piece)):
                    raise ConnectionError("the other worker has gone")
                piece, done = piece[count:], done + count
            if time.monotonic() - said > SAY_EVERY:
                said = time.monotonic()
                log.info("The state of the training is loaded: %.0f of %.0f MB. Others train.", done / 1e6, total / 1e6)


def unreached(host: StateServer, members: Sequence[dict[str, Any]], back: bool = False) -> list[dict[str, Any]]:
    """Return the members of a sync to which a worker cannot connect; gloo does so from higher addresses to lower ones.

    Args:
        host: of this worker.
        members: as the rendezvous describes them.
        back: whether to ask those with higher addresses to connect to this worker, too.
    """

    def meets(member: dict[str, Any]) -> bool:
        place = member["address"], member["ports"][0]
        if order(host.address) >= order(member["address"]):
            return reaches(place)
        if not back:
            return True
        with suppress(OSError, ValueError):
            connection, lines = ask(place, host.secret, 3 * REACH, {"reach": host.port})
            with connection, lines:
                return bool(json.loads(lines.readline()))
        return False

    if not members:
        return []
    with ThreadPoolExecutor(len(members)) as pool:
        return [member for member, well in zip(members, pool.map(meets, members), strict=True) if not well]
