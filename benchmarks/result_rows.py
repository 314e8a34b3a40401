"""Stores results as JSON Lines: one flat, unrounded row per run, from which tables and plots are generated.

A row has the run's settings and measurements, and then its provenance: ``seed``, ``machine``, ``commit``, ``version``,
``torch`` and ``command``. A value that was not recorded is null.

A row with ``"summary": true`` has the figures of a printed table, which may be rounded to ``decimals``. Without a seed,
they are means over a number of ``seeds``. Beside a column ``x``, it may have ``x_difference``, the paired difference to
the strategy ``baseline``. The suffix ``_interval`` marks the half-width of a 95 % interval.
"""

import argparse
import json
import shlex
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import torch

from lightning_slowmo import __version__
from recipes.storage.lines import read_lines
from recipes.training.commit import commit
from recipes.training.hardware import cpu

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
    if path.is_file() and path.read_bytes()[-1:] not in (b"", b"\n"):  # an editor has dropped the last line break
        line = f"\n{line}"
    with path.open("a", encoding="utf-8") as file:
        file.write(f"{line}\n")
    return row


def add_out_argument(parser: argparse.ArgumentParser, name: str) -> None:
    """Add ``--out`` to a benchmark whose only file is that of its rows."""
    default = Path("outputs", f"{name}.jsonl")
    parser.add_argument("--out", type=Path, default=default, help="file to append the rows to (default: %(default)s)")


def read_rows(path: Path, check: Callable[[Row], None] | None = None) -> list[Row]:
    """Return a file's rows in the order in which they were appended.

    Args:
        path: the ``.jsonl`` file, in UTF-8.
        check: a function that raises a ValueError for a faulty row.

    Raises:
        ValueError: with the file's name and the line, if the file cannot be decoded or a row is faulty.
    """
    rows = []
    for number, line in enumerate(read_lines(path), start=1):
        if not line.strip():
            continue
        try:
            row = _parsed(line)
            if check is not None:
                check(row)
        except ValueError as error:
            raise ValueError(f"{path}, line {number}: {error}") from None
        rows.append(row)
    return rows


def _parsed(line: str) -> Row:
    fix = "Each line must be one JSON object, as it was written."
    try:
        row = json.loads(line)
    except json.JSONDecodeError as error:
        raise ValueError(f"this is not JSON ({error.msg}: column {error.colno}). {fix}") from None
    if not isinstance(row, dict):
        raise ValueError(f"this is not a row. {fix}")
    return row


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
    return {
        "machine": machine(),
        "commit": commit(Path(__file__).parents[1]),
        "version": __version__,
        "torch": str(torch.__version__),
        "command": shlex.join(["python", *sys.orig_argv[1:]]),
    }


def machine() -> str:
    """Describe the hardware: the usable cores, the CPU's model, and any GPUs."""
    if not torch.cuda.is_available():
        return cpu()
    return f"{cpu()}, {torch.cuda.device_count()} × {torch.cuda.get_device_name()}"
