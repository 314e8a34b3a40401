r"""Tunes the learning rate, slow momentum and treatment of inner buffers for each row of a table by grid search.

    slowmo-tune cifar10_small --workers 16 --processes 2 data.root=data/cifar10 trainer.max_epochs=3
    slowmo-reproduce cifar10_small --launch simulated --workers 16 \
        --tuned outputs/tune/cifar10_small/tuned.json data.root=data/cifar10

Each row is trained with every applicable combination of the grid and scored on held-out training data, or for
translation on the validation set. Test data are not used. If the best learning rate is at the edge of the grid, the
search continues with half or twice that rate. tuned.json lists each row's best overrides, all scores, the cost and the
command; `slowmo-reproduce --tuned` trains the rows with it. An interrupted search skips its finished runs, and a
search of some --rows keeps the results of the others, so each row can have its own grid. Further arguments are
config overrides for every run.
"""

import argparse
import json
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

from hydra.errors import HydraException
from omegaconf import OmegaConf

from recipes.configuration.composition import settings_of
from recipes.configuration.credentials import masked_words
from recipes.configuration.folders import output_folder
from recipes.configuration.overrides import quote_paths, repeatable
from recipes.configuration.tables import Row, chosen, compose_train, seed_list, table_named
from recipes.launching.checks import check_data, checked_rows
from recipes.launching.jobs import Job, composed
from recipes.launching.preflight import ERRORS
from recipes.reproduce.launchers import Simulated, fitted
from recipes.reproduce.options import check_overrides, value_of
from recipes.reproduce.pool import train_all
from recipes.storage.lines import read_json
from recipes.storage.record import Record, validation_counterpart

GRID = (
    "optimizer.lr=x0.5,x1,x2,x4",
    "strategy.algorithm.slow_momentum=0.3,0.5,0.7",
    "strategy.algorithm.inner_buffers=reset,maintain",
)
"""The default of ``--grid``; ``x2`` means twice the experiment's value."""

RATE = "optimizer.lr="

_HELD_OUT = 0.1
"""The fraction of the training samples that trials hold out, if the experiment itself holds out none."""

SAVING = ("weights", "checkpoint", "average")
"""The files of ``conf/callbacks`` that only add a checkpoint for each epoch, which trials do not need."""


def beyond(scores: Mapping[float, float]) -> float | None:
    """Return the next learning rate to try if the best one is the lowest or highest so far, and None otherwise.

    Example:
        >>> beyond({0.1: 70.0, 0.2: 74.0, 0.4: 75.0}), beyond({0.1: 70.0, 0.2: 74.0, 0.4: 73.0})
        (0.8, None)
    """
    best = max(scores, key=lambda rate: scores[rate])
    return best / 2 if best == min(scores) else 2 * best if best == max(scores) else None


@dataclass(frozen=True)
class Trial:
    """A row with one combination of the grid, and its runs, one per seed."""

    row: Row
    choice: tuple[str, ...]
    jobs: tuple[Job, ...]

    @property
    def score(self) -> float:
        """Mean over the seeds; minus infinity if a run failed or its value is NaN."""
        if not all(job.done for job in self.jobs):
            return float("-inf")
        records = [Record.read(job.folder) for job in self.jobs]
        value = fmean(record.value if record.mode == "max" else -record.value for record in records)
        return value if value == value else float("-inf")


def trials(row: Row, grid: Sequence[str], seeds: Sequence[int], folder: Path, overrides: Sequence[str]) -> list[Trial]:
    """Return a row's trials: every combination of the grid's keys that exist in its configuration.

    Args:
        row: a row of a table.
        grid: axes as ``key=value,value,...``; ``x2`` means twice the row's value.
        seeds: seeds of each trial.
        folder: parent folder of the runs.
        overrides: config overrides for every run.
    """
    if "held_out" not in composed(Job("", folder, row.overrides)).data:  # translation data have a validation set
        overrides = [each for each in overrides if not each.startswith("data.held_out=")]
    config = composed(Job("", folder, (*row.overrides, *overrides)))
    axes = []
    for axis in grid:
        key, _, values = axis.partition("=")
        own = OmegaConf.select(config, key, default="absent")
        if own != "absent":
            axes.append([f"{key}={_times(own, value)}" for value in values.split(",")])
    found = []
    for choice in product(*axes):
        parts = (each.partition("=") for each in choice)
        name = "_".join(f"{key.rpartition('.')[2]}_{value}" for key, _, value in parts) or "as_it_is"
        jobs = tuple(
            Job(
                f"{row.name} {name} seed {seed}",
                folder / row.name / name / f"seed_{seed}",
                (*row.overrides, *overrides, *choice, f"seed={seed}"),
            )
            for seed in seeds
        )
        found.append(Trial(row, choice, jobs))
    return found


def _times(own: Any, value: str) -> str:
    """Return a grid value, with a multiplier such as ``x2`` applied to the row's value."""
    return f"{float(value[1:]) * own:g}" if re.fullmatch(r"x[\d.]+", value) and isinstance(own, float) else value


def rating(row: Row) -> tuple[str, ...]:
    """Return the overrides that score a row by the validation counterpart of its metric."""
    config = composed(Job("", Path(), row.overrides))
    measure = validation_counterpart(config.metric)
    if measure == "val/bleu" and config.model.val_beam is None:
        return "metric=val/nll", "mode=min"
    return f"metric={measure}", f"mode={config.mode}"


def onward(own: Sequence[Trial]) -> list[str] | None:
    """Return a row's next trial as a grid: the best combination with a learning rate beyond the edge; None if done."""
    best = max(own, key=lambda trial: trial.score)
    rest = [each for each in best.choice if not each.startswith(RATE)]
    scores = {
        float(each.removeprefix(RATE)): trial.score
        for trial in own
        for each in trial.choice
        if each.startswith(RATE) and [other for other in trial.choice if other != each] == rest
    }
    rate = beyond(scores) if len(scores) > 1 and best.score > float("-inf") else None
    return None if rate is None else [f"{RATE}{rate:g}", *rest]


def summary(found: Sequence[Trial]) -> dict[str, Any]:
    """Return each row's best combination, with all scores and the cost of the search."""
    best_of: dict[str, Any] = {}
    for name in dict.fromkeys(trial.row.name for trial in found):
        own = sorted((trial for trial in found if trial.row.name == name), key=lambda trial: -trial.score)
        records = [Record.read(job.folder) for trial in own for job in trial.jobs if job.done]
        best_of[name] = {
            "overrides": list(own[0].choice),
            "score": own[0].score,
            "scores": {" ".join(trial.choice): trial.score for trial in own},
            "runs": len(records),
            "seconds": round(sum(record.seconds for record in records), 1),
        }
    return best_of


def main(arguments: Sequence[str] | None = None) -> None:
    """Search, and write ``tuned.json``.

    Args:
        arguments: command-line arguments.

    Raises:
        SystemExit: if every choice of a row failed.
    """
    parser = argparse.ArgumentParser(
        prog="slowmo-tune", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("table", help="see slowmo-reproduce --list")
    parser.add_argument("overrides", nargs="*", help="config overrides for every run")
    parser.add_argument("--config-dir", metavar="FOLDER", help="a folder with your own table/, experiment/, ...")
    parser.add_argument("--rows", help="comma-separated names of rows, or regular expressions")
    parser.add_argument("--grid", action="append", metavar="KEY=VALUES", help=f"repeatable; default: {' '.join(GRID)}")
    parser.add_argument("--workers", default="auto", help="number of simulated workers (default: the experiment's)")
    parser.add_argument("--seeds", type=seed_list, default="101", help="comma-separated; not those of the final runs")
    parser.add_argument(
        "--held-out",
        type=float,
        help=f"number or fraction of held-out training samples (default: the experiment's, or else {_HELD_OUT})",
    )
    parser.add_argument("--processes", type=int, help="runs at a time (default: one per GPU)")
    parser.add_argument("--beyond", type=int, default=4, help="maximum number of learning rates beyond the grid")
    parser.add_argument("--folder", type=output_folder, default=Path("outputs/tune"), help="parent folder of the runs")
    a = parser.parse_intermixed_args(arguments)
    folder = a.folder / a.table
    file = folder / "tuned.json"
    try:
        wanted = chosen(table_named(a.table, a.config_dir), a.rows)
        if (seed := value_of("seed", a.overrides)) is not None:
            raise ValueError(f"seed={seed} would be replaced by each trial's. Write --seeds {seed}.")
        check_overrides(quote_paths(a.overrides))
    except (ValueError, HydraException) as error:
        parser.error(str(error))
    if not wanted:
        parser.error(f"--rows {a.rows}: no row matches.")
    print(f"# Seeds of each trial: {', '.join(map(str, a.seeds))}", flush=True)

    def tried(row: Row, grid: Sequence[str]) -> list[Trial]:
        given = quote_paths(a.overrides)
        common = [*fitted(Simulated(a.workers).overrides, (*row.overrides, *given), folder / row.name)]
        config = compose_train(row.overrides)
        own_held_out = config.data.get("held_out") or _HELD_OUT
        common.append(f"data.held_out={own_held_out if a.held_out is None else a.held_out}")
        if config.hydra.runtime.choices.callbacks in SAVING:
            common.append("callbacks=default")
        return trials(row, grid, a.seeds, folder, (*common, *rating(row), *given))

    choices = {}
    for row in wanted:
        try:
            choices[row.name] = tried(row, a.grid or GRID)
            settings_of(choices[row.name][0].jobs[0].overrides)
        except ERRORS as error:
            parser.error(f"{row.name} cannot be tuned: {error} Or exclude it with --rows.")
    unfinished = ([job for trial in of_row for job in trial.jobs if not job.done] for of_row in choices.values())
    check_data(checked_rows(jobs[0] for jobs in unfinished if jobs))
    if len({len(of_row) for of_row in choices.values()}) > 1:
        numbers = ", ".join(f"{name} {len(of_row)}" for name, of_row in choices.items())
        print(f"The rows get unequal numbers of trials: {numbers}. With only --grid optimizer.lr=... they are equal.")
    found = [trial for of_row in choices.values() for trial in of_row]
    try:
        new = found
        for extensions in range(a.beyond + 1):
            train_all([job for trial in new for job in trial.jobs], a.processes)
            grids = {row: onward([trial for trial in found if trial.row == row]) for row in wanted}
            new = [each for row, grid in grids.items() if grid for each in tried(row, grid)]
            if not new or extensions == a.beyond:
                break
            found += new
    finally:  # an interrupted search also writes its results so far
        words = sys.argv[1:] if arguments is None else arguments
        command = shlex.join(["slowmo-tune", *masked_words(repeatable(words))])
        best_of = {name: {**best, "command": command} for name, best in summary(found).items()}
        folder.mkdir(parents=True, exist_ok=True)
        earlier = read_json(file) if file.exists() else {}  # only now: another search may have ended meanwhile
        file.write_text(json.dumps(earlier | best_of, indent=2) + "\n")
        for name, best in best_of.items():
            print(f"{name:32} {best['score']:7.2f}  {' '.join(best['overrides'])}  ({best['runs']} runs)")
    if any(best["score"] == float("-inf") for best in best_of.values()):
        raise SystemExit("All trials of at least one row failed; see train.log in their folders.")


if __name__ == "__main__":
    main()
