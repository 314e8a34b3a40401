"""Parse numbers with units, addresses and function names from the command line, without importing torch.

Every parser raises :class:`Unreadable`, whose message argparse prints unchanged, so it can be an argument's ``type``.
"""

import argparse
import pkgutil
import re
import sys
from collections.abc import Callable
from importlib import import_module
from math import inf
from pathlib import Path
from traceback import extract_tb
from typing import Any
from urllib.parse import urlsplit

NUMBER = re.compile(r"([+-]?(?:\d+(?:_\d+)*\.?\d*|\.\d+)(?:e[+-]?\d+)?)\s*(.*)", re.IGNORECASE)
SEPARATOR = re.compile(r",|\d['\u2019\s]\d|\.\d+\.")
RATE = re.compile(r"(?i:([kmgt]i?)?)(?:((?i:bits?|be)|b)|(?i:bytes?)|B)(?:/s|/sec|ps)?")
COUNTS = {"": 1.0, "k": 1e3, "m": 1e6, "b": 1e9, "bn": 1e9, "t": 1e12}
PREFIXES = {
    "": 1.0,
    "k": 1e3,
    "m": 1e6,
    "g": 1e9,
    "t": 1e12,
    "ki": 2.0**10,
    "mi": 2.0**20,
    "gi": 2.0**30,
    "ti": 2.0**40,
}
SECONDS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "\u00b5s": 1e-6, "\u03bcs": 1e-6}  # Unicode has two micro signs


class Unreadable(argparse.ArgumentTypeError, ValueError):
    """A text cannot be parsed; the message gives the expected form."""


def bandwidth(text: str) -> float:
    """Parse bits per second: ``100mbit``, ``943 Mbits/sec``, ``12.5MB/s``, ``10GbE``. ``b`` is a bit, ``B`` a byte."""

    def bits(unit: str) -> float | None:
        match = RATE.fullmatch(unit)
        return match and PREFIXES[(match[1] or "").lower()] * (1 if match[2] else 8)

    return _read(text, bits, "above 0 with a unit, such as 100mbit, 1Gb/s or 12.5MB/s")


def latency(text: str) -> float:
    """Parse a latency in seconds: ``0.2ms``, ``200 us``, ``1s``, ``0``."""
    wanted = "with a unit of us, ms or s, or 0"
    if text.strip() == "0":
        return 0.0
    return _read(text, lambda unit: SECONDS.get(unit.lower()), wanted, zero=True)


def duration(text: str) -> float:
    """Parse a duration in seconds: ``170ms``, ``0.17s``, or ``170``, which means milliseconds."""
    units = SECONDS | {"": 1e-3}
    match = NUMBER.fullmatch(text.strip())
    if match and not match[2] and 0 < float(match[1]) < 1:  # most likely seconds
        raise Unreadable(f"must have a unit where it is below 1: {text.strip()}s or {text.strip()}ms")
    return _read(text, lambda unit: units.get(unit.lower()), "above 0, in milliseconds or with a unit of us, ms or s")


def count(text: str) -> int:
    """Parse a positive integer: ``32``, ``25.6M``, ``7B``, ``1e6``."""
    wanted = "above 0 and whole, such as 32, 25.6e6, 25.6M or 7B"
    number = _read(text, lambda unit: COUNTS.get(unit.lower()), wanted)
    if abs(number - round(number)) > 1e-9 * number or re.fullmatch(r"\+?\d{1,3}\.\d{3}", text.strip()):  # 350.000
        raise Unreadable(f"must be a number {wanted}, got {text!r}")
    return round(number)


def share(text: str) -> float:
    """Parse a share from 0 to 1: ``0.85``, ``85%``."""
    wanted = "from 0 to 1, or in percent, such as 0.85 or 85%"
    number = _read(text, {"": 1.0, "%": 0.01}.get, wanted, zero=True)
    if number > 1:
        raise Unreadable(f"must be a number {wanted}, got {text!r}")
    return number


def address(text: str) -> tuple[str, int]:
    """Parse a host and port: ``node0:29400``, ``10.0.0.1:29400``, ``[::1]:29400``, ``tcp://node0:29400``."""
    try:
        parts = urlsplit(text.strip() if "://" in text else f"//{text.strip()}")
        host, port, more = parts.hostname, parts.port, parts.path.strip("/") or parts.query or parts.fragment
    except ValueError:  # the port is not a number, or a bracket is missing
        host = port = more = None
    if not host or not port or more or re.search(r"[\s,@]", host):
        raise Unreadable(f"must be HOST:PORT, such as node0:29400, 10.0.0.1:29400 or [::1]:29400, got {text!r}")
    return host, port


def function(text: str) -> Callable[..., Any]:
    """Import a function from a module or a file: ``my_project.train:make``, ``train.py:make``."""
    place, _, name = text.strip().rpartition(":")
    sys.path.insert(0, str(Path(place).parent.resolve()))
    try:
        if place.endswith(".py"):  # a file's name need not be an identifier
            found = getattr(import_module(Path(place).stem), name)
        else:
            found = pkgutil.resolve_name(f"{place}:{name}")
    except (AttributeError, ImportError, ValueError) as error:
        if any(frame.name == "<module>" for frame in extract_tb(error.__traceback__)):
            raise  # the module exists, and its own code has failed
        found = None
    if not callable(found):
        raise Unreadable(f"found no function {text!r}: give MODULE:FUNCTION, such as my.train:make or train.py:make")
    return found


def _read(text: str, factor: Callable[[str], float | None], wanted: str, zero: bool = False) -> float:
    """Parse a finite, positive number and multiply it by the factor of its unit.

    Args:
        text: the number and its unit.
        factor: a function from a unit to its factor, or to None if the unit is unknown.
        wanted: the expected form, for the error message.
        zero: whether 0 is allowed.
    """
    if SEPARATOR.search(text):
        raise Unreadable(f"must have no comma or thousands separator: write a number like 1234.5, got {text!r}")
    match = NUMBER.fullmatch(text.strip())
    if match and (times := factor(match[2])):
        value = float(match[1]) * times
        if 0 < value < inf or (zero and value == 0):
            return value
    raise Unreadable(f"must be a number {wanted}, got {text!r}")
