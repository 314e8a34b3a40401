"""Runs both sides of a comparison on real processes, and returns its row."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from importlib.metadata import version
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.hosts.processes import run_trainers
from benchmarks.parity import recipe, weights
from benchmarks.parity.comparisons import COMPARISONS, Comparison, Program
from benchmarks.parity.conventions import Convention
from benchmarks.parity.runs import Run
from benchmarks.result_rows import Row
from recipes.storage.record import Record

TOLERANCE = 1e-9
"""The largest difference of a weight at which two programs agree."""

LIMIT = 600
"""The seconds that one run may take, not counting its waits for a CPU."""


def measure(name: str, only_aligned: bool = False) -> Row:
    """Run a comparison, and return its row.

    Args:
        name: a key of ``COMPARISONS``.
        only_aligned: whether to leave out the runs in which the other program keeps its own conventions.
    """
    comparison = COMPARISONS[name]
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        ours = Run(comparison.task, data=folder / "data", folder=folder / "ours", ours=folder / "ours")
        ours.folder.mkdir()
        _start(1, ours, f"{__name__}:_write_data")
        if comparison.theirs.function == "generate":
            figures = _compare_translations(comparison, ours)
        else:
            figures = _compare_weights(comparison, ours, only_aligned)
        record = Record.read(recipe.result_folder(ours))
    return {
        "name": name,
        "program": _release(comparison.theirs),
        "setting": comparison.title,
        "ours": comparison.ours,
        "theirs": comparison.theirs.arguments,
        "processes": comparison.task.processes,
        "parameters": record.parameters,
        "steps": record.steps,
        "epochs": record.epochs,
        "val_loss": record.metrics.get("val/loss"),
        **figures,
    }


def agrees(row: Row) -> bool:
    """Return whether both sides of a row agree, with the conventions aligned."""
    if "sentences" in row:
        return row["equal_sentences"] == row["sentences"] and abs(row["bleu"] - row["their_bleu"]) < TOLERANCE
    return row["aligned"] < TOLERANCE


def _compare_weights(comparison: Comparison, ours: Run, only_aligned: bool) -> Row:
    processes, conventions = comparison.task.processes, frozenset(comparison.conventions)
    _start(processes, ours, "benchmarks.parity.recipe:train", arguments=comparison.ours)
    parameters = Record.read(recipe.result_folder(ours)).parameters

    @cache
    def compared(aligned: frozenset[Convention]) -> Row:
        with _other_run(ours, aligned) as theirs:
            reported = _start(processes, theirs, comparison.theirs.name, **comparison.theirs.arguments) or {}
            return reported | {"aligned": weights.largest_difference(ours.folder, theirs.folder, processes)}

    row = {"moved": weights.largest_move(ours.folder, parameters), **compared(conventions)}
    if only_aligned:
        return row
    row["released"] = compared(frozenset())["aligned"]
    if comparison.measures_effects:
        left_out = [each for each in Convention if each in conventions]
        row["effects"] = {each.name: compared(conventions - {each})["aligned"] for each in left_out}
    return row


def _compare_translations(comparison: Comparison, ours: Run) -> Row:
    processes = comparison.task.processes
    translations = _start(processes, ours, "benchmarks.parity.recipe:translate", arguments=comparison.ours)
    with _other_run(ours, frozenset()) as theirs:
        their_translations, their_bleu = _start(1, theirs, comparison.theirs.name)
    return {
        "sentences": len(translations),
        "equal_sentences": sum(a == b for a, b in zip(translations, their_translations, strict=True)),
        "bleu": Record.read(recipe.result_folder(ours)).value,
        "their_bleu": their_bleu,
    }


@contextmanager
def _other_run(ours: Run, aligned: frozenset[Convention]) -> Iterator[Run]:
    """Yield a run of the other program, in a folder that is then removed."""
    with TemporaryDirectory() as folder:
        yield replace(ours, folder=Path(folder), aligned=aligned)


def _start(processes: int, run: Run, function: str, **arguments: Any) -> Any:
    """Call a function, given as ``module:name``, on new processes. Return the result of rank 0."""
    return run_trainers(processes, _call_quietly, run, function, arguments, limit=LIMIT)[0]


def _call_quietly(rank: int, run: Run, function: str, arguments: dict[str, Any]) -> Any:
    """Call a function with this process's output in a file, which an error then quotes."""
    log = run.folder / f"{rank}.log"
    with log.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    try:
        return resolve_name(function)(rank, run, **arguments)
    except SystemExit as stop:  # Hydra and argparse print the cause, and exit
        raise RuntimeError(f"{function} has exited with this output:\n{log.read_text()}") from stop


def _write_data(rank: int, run: Run) -> None:
    run.task.write_data(run.data)


def _release(program: Program) -> str:
    """Return the name and version of the program's package on PyPI."""
    distribution = {"fairseq": "fairseq-fixed"}.get(program.package, program.package)
    return f"{distribution} {version(distribution).partition('+')[0]}"
