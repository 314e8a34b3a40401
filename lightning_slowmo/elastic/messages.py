"""The messages to the rendezvous server: their schemas and limits. Each is one line of JSON."""

import json
from asyncio import StreamReader, StreamWriter
from collections.abc import Mapping
from typing import Any

MAX_MESSAGE_BYTES = 2**20
"""Size limit of a message to the server."""

MAX_NESTING = 32
"""Limit on the depth of a message's lists and objects, so that the server can encode the message again."""

NUMBER: Any = (int, float)
HELLO: dict[str, Any] = {"worker": str, "trained": bool, "waited": NUMBER}
PROOF = {"proof": str}
SOON = {"soon": NUMBER}
PING = {"ping": bool}
RESULT = {"sync": str, "ok": bool, "unreached": list}
LOADED = {"loaded": str, "seconds": NUMBER, "bytes": int, "unreached": list}
STATUS = {"name": str, "address": str, "run_id": str, "sync_id": str, "steps_at_sync": int, "syncs": int, "steps": int}
STATUS |= {"min_workers": int, "grace": NUMBER, "steps_since_sync": int, "due": bool, "last": bool}
STATUS |= {"size": int, "seconds": NUMBER, "bytes": int}
"""Schemas of the workers' messages: the fields that the server reads. ``HELLO`` and ``PROOF`` are the handshake."""

_TELLING_FIELDS = "ping", "soon", "loaded", "ok"
"""The fields by which the server recognizes the kind of a message. A status has none of them."""


def parse_bounded_int(text: str) -> int:
    """Parse a JSON integer that is small enough to convert to a float.

    Raises:
        ValueError: if it has too many digits.
    """
    if len(text) > 18:
        raise ValueError("too many digits")
    return int(text)


def _is_nested_too_deeply(message: Any) -> bool:
    """Return whether a message exceeds ``MAX_NESTING``, without recursion."""
    values = [message]
    for _ in range(MAX_NESTING):
        containers = [each for each in values if isinstance(each, list | dict)]
        values = [value for each in containers for value in (each.values() if isinstance(each, dict) else each)]
    return any(isinstance(value, list | dict) for value in values)


async def read(reader: StreamReader, *kinds: Mapping[str, Any]) -> dict[str, Any]:
    """Wait for a message that matches one of the given schemas.

    Raises:
        ValueError: if the message matches none, or exceeds the limit of size or of nesting.
        EOFError: if the connection was closed.
    """
    if not (line := await reader.readline()).endswith(b"\n"):
        raise EOFError
    try:
        message = json.loads(line, parse_constant=int, parse_int=parse_bounded_int)  # parse_constant rejects NaN
    except RecursionError as error:
        raise ValueError("too many brackets") from error
    if _is_nested_too_deeply(message):
        raise ValueError("too many brackets")
    if not any(_matches(message, kind) for kind in kinds):
        raise ValueError("malformed message")
    return message


def _matches(message: Any, kind: Mapping[str, Any]) -> bool:
    """Return whether a message has the fields of a schema, and no field by which another kind is recognized."""
    if not isinstance(message, dict) or any(name in message and name not in kind for name in _TELLING_FIELDS):
        return False
    return all(isinstance(message.get(name), type_) for name, type_ in kind.items())


def write(message: Any, *writers: StreamWriter) -> None:
    """Send a message to the given workers."""
    line = json.dumps(message).encode() + b"\n"
    for writer in writers:
        writer.write(line)
