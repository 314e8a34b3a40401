"""How the loops of the fused kernels are compiled, and what they share.

Inner loops count from 0 over pointers or slices, since numba vectorizes no index that may be negative.
"""

import os
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from hashlib import sha256
from inspect import getfile
from pathlib import Path
from typing import Any

import numba
import numpy as np
from numba.core import event
from numba.core.registry import cpu_target
from numba.extending import intrinsic
from numpy import float32, int32

from lightning_slowmo import __version__

TINY = np.finfo(float32).tiny
WORD, EACH_BYTE = numba.int64, 0x0101010101010101

Floats = Any  # a pointer, or an array

cache_failures: list[str] = []
"""The errors of numba's cache in this process. The loops were compiled nevertheless."""

_njit: Any = partial(numba.njit, error_model="numpy", no_cfunc_wrapper=True, _nrt=False)  # the loops allocate nothing


class _Announcer(event.Listener):
    """Prints one line per machine when numba starts to compile, which it does only after a miss in its cache."""

    def __init__(self) -> None:
        self._is_due = os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0")) == "0"

    def on_start(self, event: Any) -> None:
        if self._is_due:
            self._is_due = False
            with suppress(OSError):  # a log on a full disk
                print("Compiling the fused kernels for numba's cache. That takes about half a minute.", file=sys.stderr)

    def on_end(self, event: Any) -> None:
        pass


def announcing_compilation() -> AbstractContextManager[Any]:
    """Return a context in which the first compilation prints a line."""
    return event.install_listener("numba:compile", _Announcer())


def inner(*fastmath: str) -> Callable[[Any], Any]:
    """Compile a function that only other loops call. The flags are explicit, or it would inherit those of a caller."""
    return _njit(fastmath={*fastmath} or False, no_cpython_wrapper=True)


_inlined: Callable[[Any], Any] = _njit(fastmath=False, no_cpython_wrapper=True, forceinline=True)
"""Compiles a function into its callers, so that the vectors that it takes and returns stay in registers."""


def entry(signature: str) -> Callable[[Any], Any]:
    """Compile a function that Python calls, or read it from numba's cache."""
    types = signature.replace("quantizer", "UniTuple(i8, 3)")

    def decorate(function: Any) -> Any:
        compiled = _njit(nogil=True)(function)
        try:
            function.__qualname__ += f"_{_fingerprint(function)}"  # numba names the cache's files after it
            compiled.enable_caching()
            compiled.compile(types)
        except Exception as error:  # a damaged file can raise anything
            folder = compiled.stats.cache_path
            cache_failures.append(f"{type(error).__name__}: {error}" + (f", in {folder}" if folder else ""))
        if not compiled.signatures:  # the cache could not be read: replace its entry
            with suppress(Exception):
                compiled.recompile()  # only empties the entry, as nothing is compiled yet
                compiled.compile(types)
        if not compiled.signatures:  # nor written: do without it. An error of the compiler is raised here.
            compiled = _njit(nogil=True)(function)
            compiled.compile(types)
        compiled.disable_compile()
        return compiled

    return decorate


def _fingerprint(function: Any) -> str:
    """Return a hash of this file and a loop's folder, the versions of this package and of numba, and the kind of CPU.

    numba's own check covers only the loop's file, and not the functions and constants that are compiled into it. It
    tells CPUs apart, but numbers their files without a lock, so that two which first start together can leave one's
    entry pointing to the other's machine code.
    """
    sources = [file.read_bytes() for file in (Path(__file__), *sorted(Path(getfile(function)).parent.glob("*.py")))]
    target = cpu_target.target_context.codegen().magic_tuple()
    return sha256(b"".join([*sources, f"{__version__} {numba.__version__} {target}".encode()])).hexdigest()[:12]


def _pointer_to(element: Any) -> Any:
    """Return the function that makes a pointer of an address. A pointer can be indexed."""

    def at(_: Any, address: Any) -> Any:
        def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            return builder.inttoptr(arguments[0], context.get_value_type(signature.return_type))

        return numba.types.CPointer(element)(address), generate

    return intrinsic(at)


floats_at, bytes_at = _pointer_to(numba.float32), _pointer_to(numba.uint8)


@intrinsic
def load_word(_: Any, address: Any) -> Any:
    """Read eight bytes, which need not be aligned."""

    def generate(context: Any, builder: Any, _: Any, arguments: Any) -> Any:
        return builder.load(builder.inttoptr(arguments[0], context.get_value_type(WORD).as_pointer()), align=1)

    return WORD(address), generate


@intrinsic
def store_word(_: Any, address: Any, word: Any) -> Any:
    """Write eight bytes, which need not be aligned."""

    def generate(context: Any, builder: Any, _: Any, arguments: Any) -> Any:
        builder.store(arguments[1], builder.inttoptr(arguments[0], arguments[1].type.as_pointer()), align=1)
        return context.get_dummy_value()

    return numba.void(address, WORD), generate


@inner("reassoc")
def dot(a: Floats, b: Floats, count: int) -> float32:
    """Return the dot product."""
    total = float32(0)
    for i in range(count):
        total += a[i] * b[i]
    return total


@inner()
def largest_magnitude(x: Floats, count: int) -> float32:
    """Return the largest magnitude in a vector; NaN if it has one."""
    largest = int32(0)
    for i in range(count):
        largest = max(largest, int32(float32(x[i]).view(int32) & 0x7FFFFFFF))  # magnitudes order as their bits do
    return int32(largest).view(float32)
