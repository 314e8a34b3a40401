"""Compiles the Triton kernels for a GPU that is not there, and reads their machine code."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import NamedTemporaryFile
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import triton
from triton.backends.compiler import GPUTarget

from lightning_slowmo.quantized.kernels import triton_piece
from lightning_slowmo.quantized.kernels.triton_cache import private_cache

TARGETS = {f"sm_{number}": GPUTarget("cuda", number, 32) for number in (70, 75, 80, 89, 90, 120)}
TARGETS["gfx942"] = GPUTarget("hip", "gfx942", 64)


@contextmanager
def compiling_for(target: str) -> Iterator[set[Any]]:
    """Let each launch do all but call the driver, and yield the set that collects the compiled variants."""
    variants = set()

    def launch(function: Any, grid: tuple[int, int], *arguments: Any) -> Any:
        variants.add(function.run(*arguments, grid=grid, warmup=True, **triton_piece.OPTIONS))
        return {(*grid, 1): lambda *_: None}  # a compiled variant's launcher is the call of the driver

    driver = SimpleNamespace(
        get_current_device=lambda: target, get_current_stream=lambda _: 0, get_current_target=lambda: TARGETS[target]
    )
    with (
        patch.object(triton.runtime.driver, "_active", driver),
        patch.object(triton_piece, "launch", launch),
        private_cache(),
    ):
        yield variants


def registers_and_spills(variant: Any) -> tuple[int, int]:
    """Return a compiled kernel's registers per thread, and its bytes of stack, which hold any spilled registers."""
    if "amdgcn" in variant.asm:
        report, keys = variant.asm["amdgcn"], ("; NumVgprs: ", "; ScratchSize: ")
    else:
        with NamedTemporaryFile(buffering=0) as file:
            file.write(variant.asm["cubin"])
            command = [triton.knobs.nvidia.cuobjdump.path, "--dump-resource-usage", file.name]
            report, keys = subprocess.check_output(command, text=True, timeout=300), ("REG:", "STACK:")
    registers, stack = (int(re.findall(rf"{key}(\d+)", report)[0]) for key in keys)
    return registers, stack
