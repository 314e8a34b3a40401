"""Parse numbers with units, addresses and function names from the command line, without importing torch.

Every parser raises :class:`Unreadable`, whose message argparse prints unchanged, so it can be an argument's ``type``.
"""

from __future__ import annotations

import argparse
import re
import sys
import warnings
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from math import inf
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

NUMBER = re.compile(r"([+-]?[.,]?\d(?:[\d_.,'\u2019]|\s(?=\d{3}))*(?:e[+-]?\d+)?)\s*(.*)", re.IGNORECASE)
GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}(?=(?P<separator>[.,'\u2019\s]))(?:(?P=separator)\d{2,3})*(?P=separator)\d{3}")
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


def parse_number(text: str, decimal: str = ".") -> float | None:
    """Parse a number with optional thousands separators, or return None.

    Args:
        text: the number, such as ``1,234.5``, ``1.234,5``, ``1 234,5``, ``1'234.5`` or ``12,34,567``.
        decimal: the decimal separator, ``"."`` or ``","``.
    """
    whole, point, fraction = text.replace("\u2212", "-").partition(decimal)
    if grouped := GROUPED.fullmatch(whole):
        whole = whole.replace(grouped["separator"], "")
    try:
        return None if "." in whole else float(f"{whole}.{fraction}" if point else whole)
    except ValueError:
        return None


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
    return _read(text, lambda unit: SECONDS.get(unit.lower()), wanted, zero=True, warn=False)  # ping prints 1.234 ms


def duration(text: str) -> float:
    """Parse a duration in seconds: ``170ms``, ``0.17s``, or ``170``, which means milliseconds."""
    units = SECONDS | {"": 1e-3}
    match = NUMBER.fullmatch(text.strip())
    if match and not match[2] and 0 < min(_readings(match[1]), default=0) < 1:  # most likely seconds
        raise Unreadable(f"must have a unit where it is below 1: {text.strip()}s or {text.strip()}ms")
    return _read(text, lambda unit: units.get(unit.lower()), "above 0, in milliseconds or with a unit of us, ms or s")


def count(text: str) -> int:
    """Parse a positive integer: ``32``, ``25.6M``, ``7B``, ``1e6``, ``25,600,000``."""
    wanted = "above 0 and whole, such as 32, 25.6e6, 25.6M or 7B"
    grouped = GROUPED.fullmatch(text.strip())  # an integer has no fraction, so 350.000 is not ambiguous
    digits = grouped[0].replace(grouped["separator"], "") if grouped else text
    number = _read(digits, lambda unit: COUNTS.get(unit.lower()), wanted)
    if abs(number - round(number)) > 1e-9 * number:
        raise Unreadable(f"must be a number {wanted}, got {text!r}")
    return round(number)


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
    file = Path(place) if place.endswith(".py") else Path("module.py")
    sys.path.insert(0, str(file.parent.resolve()))
    module = file.stem if place.endswith(".py") else place
    if not module or not find_spec(module.partition(".")[0]):
        raise Unreadable(f"must be MODULE:FUNCTION, such as my_project.train:make or train.py:make, got {text!r}")
    found = getattr(import_module(module), name, None)
    if not callable(found):
        raise Unreadable(f"{place} has no function {name!r}")
    return found


def _readings(digits: str) -> list[float]:
    """Return the values that a number has with a decimal point or a decimal comma, in ascending order."""
    return sorted({value for decimal in ".," if (value := parse_number(digits, decimal)) is not None})


def _read(
    text: str, factor: Callable[[str], float | None], wanted: str, zero: bool = False, warn: bool = True
) -> float:
    """Parse a finite, positive number and multiply it by the factor of its unit.

    ``1,500`` and ``1.500`` mean 1.5 in some countries and 1500 in others. The first is an error; the second is 1.5.

    Args:
        text: the number and its unit.
        factor: a function from a unit to its factor, or to None if the unit is unknown.
        wanted: the expected form, for the error message.
        zero: whether 0 is allowed.
        warn: whether an ambiguous decimal point causes a warning.
    """
    match = NUMBER.fullmatch(text.strip())
    values, times = (_readings(match[1]), factor(match[2])) if match else ([], None)
    if not (match and values and times and (0 < values[0] * times < inf or (zero and values[0] == 0))):
        raise Unreadable(f"must be a number {wanted}, got {text!r}")
    if len(values) > 1:
        fraction, thousands = (f"{value:g}{match[2]}" for value in values)
        if "," in match[1]:
            raise Unreadable(f"{text!r} is ambiguous: write {fraction} or {thousands}")
        if warn:
            warnings.warn(f"{text!r} is read as {fraction}. If you mean {thousands}, omit the point.", stacklevel=3)
    return values[0] * times
