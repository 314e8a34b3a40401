"""Stores results as JSON Lines: one flat, unrounded row per run, from which tables and plots are generated.

A row has the run's settings and measurements, and then its provenance: ``seed``, ``machine``, ``commit``, ``version``,
``torch`` and ``command``. A value that was not recorded is null.

A row with ``"summary": true`` has the figures of a printed table, which may be rounded to ``decimals``. Without a seed,
they are means over a number of ``seeds``. Beside a column ``x``, it may have ``x_difference``, the paired difference to
the strategy ``baseline``. The suffix ``_interval`` marks the half-width of a 95 % interval.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import shlex
import sys
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import torch

from lightning_slowmo import __version__

Row = dict[str, Any]


def append_row(path: Path, values: Mapping[str, Any], seed: int | None = None) -> Row:
    """Append one run to a file, which is created if necessary, and return its row.

    Args:
        path: the ``.jsonl`` file.
        values: the run's settings and unrounded measurements. They take precedence over this process's provenance.
        seed: the run's seed; None if the result does not depend on one.
    """
    row = {**values, "seed": seed, **provenance()} | dict(values)
    line = json.dumps(row, ensure_ascii=False)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a", encoding="utf-8") as file:
        file.write(f"{line}\n")
    return row


def add_out_argument(parser: argparse.ArgumentParser, name: str) -> None:
    """Add ``--out`` to a benchmark whose only file is that of its rows."""
    default = Path("outputs", f"{name}.jsonl")
    parser.add_argument("--out", type=Path, default=default, help="file to append the rows to (default: %(default)s)")


def read_rows(path: Path) -> list[Row]:
    """Return a file's rows in the order in which they were appended."""
    return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines() if line.strip()]


def grouped(rows: Iterable[Row], *columns: str) -> dict[Any, list[Row]]:
    """Group rows by the value of one column, or by the tuple of several, in the order of their first appearance."""
    groups: dict[Any, list[Row]] = {}
    for row in rows:
        key = tuple(row[column] for column in columns)
        groups.setdefault(key[0] if len(columns) == 1 else key, []).append(row)
    return groups


@cache
def provenance() -> Row:
    """Return the machine, the code and the command of this process."""
    from recipes.training.job import commit  # a benchmark's workers must not pay for importing Hydra

    return {
        "machine": machine(),
        "commit": commit(Path(__file__).parents[1]),
        "version": __version__,
        "torch": str(torch.__version__),
        "command": shlex.join(["python", *sys.orig_argv[1:]]),
    }


def machine() -> str:
    """Describe the hardware: the usable cores, the CPU's model, and any GPUs."""
    cpuinfo = Path("/proc/cpuinfo")
    model = re.search(r"^model name\s*: (.+)$", cpuinfo.read_text(), re.MULTILINE) if cpuinfo.exists() else None
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    cpu = f"{cores} cores of {model[1] if model else platform.machine()}"
    return f"{cpu}, {torch.cuda.device_count()} × {torch.cuda.get_device_name()}" if torch.cuda.is_available() else cpu
