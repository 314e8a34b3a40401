"""Numbers with units, addresses and functions, as people type them and tools print them. No torch is needed.

All readers raise :class:`Unreadable`, whose message argparse prints as it is: they can be the ``type`` of an argument.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from math import inf
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

NUMBER = re.compile(r"([+-]?(?:\d[\d_]*\.?\d*|\.\d+)(?:e[+-]?\d+)?)\s*(.*)", re.IGNORECASE)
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
SECONDS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "\u00b5s": 1e-6, "\u03bcs": 1e-6}  # Unicode has two signs for µ


class Unreadable(argparse.ArgumentTypeError, ValueError):
    """A text is not the quantity or the address that is wanted; says what is."""


def bandwidth(text: str) -> float:
    """Bits a second: ``100mbit``, ``943 Mbits/sec``, ``12.5MB/s``, ``10GbE``. ``b`` is a bit, and ``B`` a byte."""

    def bits(unit: str) -> float | None:
        match = RATE.fullmatch(unit)
        return match and PREFIXES[(match[1] or "").lower()] * (1 if match[2] else 8)

    return _read(text, bits, "above 0 with a unit, such as 100mbit, 1Gb/s or 12.5MB/s")


def latency(text: str) -> float:
    """Seconds: ``0.2ms``, ``200 us``, ``1s``, ``0``."""
    wanted = "with a unit of us, ms or s, or 0"
    return 0.0 if text.strip() == "0" else _read(text, lambda unit: SECONDS.get(unit.lower()), wanted, zero=True)


def duration(text: str) -> float:
    """Seconds, from milliseconds where a number from 1 on has no unit: ``170``, ``170ms``, ``0.17s``."""
    runtimes = SECONDS | {"": 1e-3}
    match = NUMBER.fullmatch(text.strip())
    if match and not match[2] and 0 < float(match[1]) < 1:  # most likely seconds
        raise Unreadable(f"must have a unit where it is below 1: {text.strip()}s or {text.strip()}ms")
    return _read(
        text, lambda unit: runtimes.get(unit.lower()), "above 0, of milliseconds or with a unit of us, ms or s"
    )


def count(text: str) -> int:
    """A whole number from 1: ``32``, ``25.6M``, ``7B``, ``1e6``."""
    wanted = "above 0 and whole, such as 32, 25.6e6, 25.6M or 7B"
    number = _read(text, lambda unit: COUNTS.get(unit.lower()), wanted)
    if abs(number - round(number)) > 1e-9 * number:
        raise Unreadable(f"must be a number {wanted}, got {text!r}")
    return round(number)


def address(text: str) -> tuple[str, int]:
    """Host and port: ``node0:29400``, ``10.0.0.1:29400``, ``[::1]:29400``, ``tcp://node0:29400``."""
    try:
        parts = urlsplit(text.strip() if "://" in text else f"//{text.strip()}")
        host, port, more = parts.hostname, parts.port, parts.path.strip("/") or parts.query or parts.fragment
    except ValueError:  # the port is no number, or a bracket is missing
        host = port = more = None
    if not host or not port or more or re.search(r"[\s,@]", host):
        raise Unreadable(f"must be HOST:PORT, such as node0:29400, 10.0.0.1:29400 or [::1]:29400, got {text!r}")
    return host, port


def function(text: str) -> Callable[..., Any]:
    """A function of a module or of a file: ``my_project.train:make``, ``train.py:make``."""
    place, _, name = text.strip().rpartition(":")
    file = Path(place) if place.endswith(".py") else Path("module.py")
    sys.path.insert(0, str(file.parent.resolve()))
    module = file.stem if place.endswith(".py") else place
    if not module or not find_spec(module.partition(".")[0]):
        raise Unreadable(f"must be MODULE:FUNCTION, such as my_project.train:make or train.py:make, got {text!r}")
    found = getattr(import_module(module), name, None)
    if not callable(found):
        raise Unreadable(f"{place} has no function {name!r}")
    return found


def _read(text: str, factor: Callable[[str], float | None], wanted: str, zero: bool = False) -> float:
    """A finite number times the factor of its unit, which is None for those that are not known."""
    match = NUMBER.fullmatch(text.strip())
    times = factor(match[2]) if match else None
    if match and times is not None and (0 < (value := float(match[1]) * times) < inf or (zero and value == 0)):
        return value
    comma = ", with a decimal point and no commas" if "," in text else ""
    raise Unreadable(f"must be a number {wanted}{comma}, got {text!r}")
