"""Says how a sweep has ended: which jobs have failed, how to continue it, and how to get its report.

Patches Hydra's ``multirun``, to end a failed search, or a refusal by sbatch, with a sentence.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from hydra._internal.hydra import Hydra
from omegaconf import DictConfig, OmegaConf

from recipes.configuration.overrides import _as_typed, override
from recipes.launching.launcher import array_of, is_slurm, split
from recipes.launching.sweep_grid import is_grid
from recipes.storage import trials as _trials
from recipes.storage.record import FILE, SUPERSEDED, Record
from recipes.training.ranks import is_first_process, started_outside

FAILED = ".failed"
"""Subfolder of a sweep with one file per failed job. Jobs may run in other processes and on other nodes."""

running: list[Ending] = []
"""The sweep of this process, once it has passed its checks."""


class Ending:
    """What the end of a sweep needs to know.

    Args:
        sweep: the sweep's configuration.
        failed: its folder of failed jobs.
        folders: the values of ``hydra.sweep.dir`` that its jobs have.
        study: its stored study, if it has one.
    """

    def __init__(self, sweep: DictConfig, failed: Path, folders: Sequence[Path], study: Any) -> None:
        self.hydra, self.failed, self.folders, self.study = sweep.hydra, failed, folders, study
        self.earlier = self._results()
        self.last_words: str | None = None

    def conclude(self) -> None:
        """Print the failed jobs, the command for a report, and why the sweep has ended early."""
        print_failures(self.failed)
        if is_first_process():
            print_report_command(*self.folders, *(_trials.folders_of(self.study) if self.study else ()))
            if self.last_words:
                sys.stdout.flush()
                print(self.last_words, file=sys.stderr)

    def explanation(self, error: Exception | None) -> str | None:
        """Return a sentence for a search whose trials have all failed, or for an error that is sbatch's refusal."""
        cause = error.__cause__ if error else None
        if isinstance(cause, subprocess.CalledProcessError) and cause.cmd[0] == "sbatch":
            key, size = array_of(self.hydra)
            if not re.search("MaxSubmit|job submit limit", str(error)):
                return "sbatch has refused the sweep for the reason above. Correct the settings of hydra.launcher."
            return (
                f"sbatch has refused {size:,} jobs, probably as you may queue only N (MaxSubmitJobs). {split(key, 'N')}"
            )
        causes = Counter(entry.splitlines()[1].strip() for entry in _failures(self.failed))
        has_no_best = re.search("No trials are completed|Record does not exist", str(error))
        if (
            is_grid(self.hydra)
            or not causes
            or not (has_no_best or causes.total() == self.hydra.sweeper.get("n_trials"))
        ):
            return None
        ((commonest, times),) = causes.most_common(1)
        return f"Every trial has failed, {times} of {causes.total()} with this error: {commonest}"

    def stop(self) -> None:
        """Save what an interrupted search has finished, and end with the command that continues the sweep."""
        sweeper, finished = self.hydra.sweeper, self._results() - self.earlier
        changed = [override("hydra.sweep.dir", os.path.relpath(self.folders[0]))] if len(self.folders) == 1 else []
        seed, notes = OmegaConf.select(sweeper, "sampler.seed"), []
        if self.study:
            _trials.tell_finished(self.study, [Record.read(path.parent) for path in finished])
        # Without a study, a seeded sampler draws the same trials again, and those that have finished are skipped.
        if sweeper.get("n_trials") and (self.study or seed is None):
            failures = _failures(self.failed)
            ended = len(failures) + sum(f"Log: {path.parent}{os.sep}" not in "".join(failures) for path in finished)
            changed.append(f"hydra.sweeper.n_trials={max(1, sweeper.n_trials - ended)}")
            if seed is not None:
                changed.append(f"hydra.sweeper.sampler.seed={seed + 1}")
            if not self.study:
                notes.append("The search has no storage and study name, so its sampler will start afresh.")
        if is_slurm(self.hydra):
            notes.append("The submitted jobs go on: wait for them, or end them with scancel.")
        launcher = ", under the same launcher" if started_outside() else ""
        self.last_words = " ".join([*notes, f"To continue the sweep{launcher}: {self._command(changed)}"])

    def _command(self, changed: Sequence[str]) -> str:
        """Return the sweep's command line with some overrides added or replaced."""
        known = {*_as_typed(self.hydra.overrides.task), *_as_typed(self.hydra.overrides.hydra)}
        keys = tuple(word.partition("=")[0] + "=" for word in changed)
        words = [word for word in sys.argv[1:] if not word.lstrip("+").startswith(keys)]
        return shlex.join(["slowmo-train", *sorted(words, key=known.__contains__), *changed])  # the options first

    def _results(self) -> set[Path]:
        """Return the result files of a search's trials."""
        folders = [] if is_grid(self.hydra) else self.folders
        return {path for folder in folders for path in folder.rglob(FILE) if SUPERSEDED not in path.parts}


@contextmanager
def ending_without_traceback() -> Iterator[None]:
    """End ``slowmo-train`` with a sentence after Ctrl-C, and where a sweeper or a launcher would print a traceback."""
    original = Hydra.multirun

    def multirun(*arguments: Any, **options: Any) -> Any:
        try:
            result = original(*arguments, **options)
        except Exception as error:
            _exit_if_explained(error)
            raise
        _exit_if_explained(None)
        return result

    running.clear()
    try:
        with patch.object(Hydra, "multirun", multirun):
            yield
    except (KeyboardInterrupt, SystemExit) as stop:
        if running and is_first_process() and _is_interruption(stop):
            running[0].stop()
        if isinstance(stop, SystemExit):
            raise
        print("Stopped by SIGINT.", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)


def _is_interruption(stop: BaseException) -> bool:
    """Return whether a signal has caused an exception. The workers' agent and Lightning turn it into an exit."""
    is_signal = isinstance(stop, SystemExit) and stop.code in (128 + signal.SIGINT, 128 + signal.SIGTERM)
    return is_signal or any(isinstance(each, KeyboardInterrupt) for each in (stop, stop.__context__))


def _exit_if_explained(error: Exception | None) -> None:
    for ending in running:
        ending.last_words = ending.explanation(error)
        if ending.last_words and not (error and os.environ.get("HYDRA_FULL_ERROR") == "1"):
            sys.exit(1)


def print_report_command(folder: Path, *others: Path) -> None:
    """Print the command for a report on the folders of a sweep, if any of its jobs has finished."""
    names = [os.path.relpath(each) for each in dict.fromkeys([folder, *others]) if any(each.rglob(FILE))]
    if names:
        print(f"For a table and plots of the sweep: slowmo-report {shlex.join(names)}")


def print_failures(folder: Path) -> None:
    """Print the entries of a sweep's folder of failed jobs, if there are any."""
    if entries := _failures(folder):
        print(
            f"\n{len(entries)} job{'s' if len(entries) > 1 else ''} failed:\n{''.join(entries)}",
            end="",
            file=sys.stderr,
        )


def _failures(folder: Path) -> list[str]:
    files = sorted(folder.glob("*"), key=lambda path: (len(path.name), path.name))
    return [path.read_text(encoding="utf-8") for path in files]
