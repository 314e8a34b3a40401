"""Trains every row of a table with every seed, skipping the runs that have finished, are queued or are running.

    slowmo-reproduce --list
    slowmo-reproduce cifar10_small data.root=data/cifar10
    slowmo-reproduce cifar10_small --launch simulated --workers 32 --parallel 2 data.root=data/cifar10
    slowmo-reproduce cifar10 --dry-run --launch torchrun --rendezvous node0:29500 data.root=/data/cifar10
    slowmo-reproduce imagenet --launch slurm --sbatch=--partition=long
    slowmo-reproduce mine --config-dir my_conf

A table is a file in conf/table, or in table/ of the folder that --config-dir names.

--launch local trains the runs one after another on this machine and reports at the end. --launch simulated runs all
workers of a run in one process on one device; on a GPU, the papers' image experiments then take bfloat16 and CUDA
graphs. With --launch torchrun, start the same command on every node at about the same time, in a shared folder.
--launch slurm checks all rows and queues one job per run, which requeues itself at its time limit; repeat the command
to see each run's state, queue the failed ones again, or get the report. On a cluster other than the paper's, give
--nodes and --processes. Further arguments are config overrides for slowmo-train.
"""

import argparse
import os
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hydra.errors import HydraException

from recipes.configuration.composition import settings_of
from recipes.configuration.credentials import masked_words
from recipes.configuration.folders import output_folder
from recipes.configuration.overrides import quote_paths, repeatable
from recipes.configuration.search_path import replacement_notice
from recipes.configuration.settings import _is_trial, differing
from recipes.configuration.tables import Row, Table, chosen, compose_train, rows, seed_list, table_named, tables
from recipes.launching.data_of_command import other_data_of_command
from recipes.launching.jobs import Job
from recipes.launching.preflight import ERRORS
from recipes.launching.sbatch import as_comment
from recipes.reproduce import start
from recipes.reproduce.launchers import Launcher, Local, Simulated, Slurm, Torchrun, fitted
from recipes.reproduce.on_gpu import FAST_SETTINGS, runs_at_a_time
from recipes.reproduce.options import (
    AS_OPTIONS,
    check_launch,
    check_overrides,
    check_row,
    positive,
    take_seeds,
    value_of,
)
from recipes.reproduce.pool import train_all
from recipes.storage.lines import read_json
from recipes.storage.record import FILE, Record
from recipes.storage.run_folder import saved_config
from recipes.tracking.logs import IN_TABLE
from recipes.tracking.shared_id import shared_id_error


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="slowmo-reproduce", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("table", nargs="?", help="name of the table, see --list")
    parser.add_argument("overrides", nargs="*", help="config overrides for every run, such as data.root=...")
    parser.add_argument("--list", action="store_true", help="list the tables, with their estimated costs")
    parser.add_argument("--config-dir", metavar="FOLDER", help="a folder with your own table/, experiment/, ...")
    parser.add_argument("--launch", choices=("local", "simulated", "torchrun", "slurm"), default="local")
    parser.add_argument("--nodes", type=positive, help="nodes per run (default: the experiment's)")
    parser.add_argument("--processes", type=positive, help="processes per node (default: the experiment's)")
    parser.add_argument("--workers", default="auto", help="simulated workers per run (default: the experiment's)")
    parser.add_argument(
        "--parallel", type=positive, metavar="RUNS", help="simulated runs at a time (default: one or two per GPU)"
    )
    parser.add_argument("--tuned", type=Path, help="tuned.json from slowmo-tune, with each row's hyperparameters")
    parser.add_argument("--rendezvous", default="", help="HOST:PORT of one node, for torchrun")
    parser.add_argument(
        "--sbatch", action="append", default=[], metavar="OPTION", help="an option for sbatch, repeatable"
    )
    parser.add_argument("--rows", help="comma-separated names of rows, or regular expressions")
    parser.add_argument("--seeds", type=seed_list, help="the seeds themselves, such as 1,2,3 (default: the table's)")
    parser.add_argument(
        "--folder", type=output_folder, default=Path("outputs/reproduce"), help="parent folder of the runs"
    )
    parser.add_argument("--dry-run", action="store_true", help="only print the cost, and each run's state and command")
    return parser


def main(arguments: Sequence[str] | None = None) -> None:
    """Start the unfinished runs, and write the report once all have finished.

    Args:
        arguments: command-line arguments.

    Raises:
        SystemExit: with 1 if a run failed.
    """
    parser = make_parser()
    a = parser.parse_intermixed_args(arguments)
    try:
        if a.list or a.table is None:
            alone = vars(parser.parse_args([])) | {"list": a.list, "table": a.table, "config_dir": a.config_dir}
            if unused := [name for name, value in vars(a).items() if value != alone[name]]:
                name = a.overrides[0] if a.overrides else f"--{unused[0].replace('_', '-')}"
                parser.error(f"{name} has no effect on the list of tables. Name a table, without --list.")
            found = {a.table: table_named(a.table, a.config_dir)} if a.table else tables(a.config_dir)
            for name, table in found.items():
                print(f"{name:{max(map(len, found))}}  {_listed(table)}")
            return
        table, folder = table_named(a.table, a.config_dir), a.folder / a.table
        wanted = chosen(table, a.rows)
        take_seeds(a)
        check_overrides(quote_paths(a.overrides))
        check_launch(a)
    except (ValueError, HydraException) as error:
        parser.error(str(error))
    seeds = a.seeds or table.seeds
    for pattern in a.rows.split(",") if a.rows else ():
        if not chosen(table, pattern):
            parser.error(f"--rows {pattern}: no row matches; the rows are {', '.join(r.name for r in rows(table))}.")
    try:
        tuned = read_tuned(a.tuned) if a.tuned else {}
    except (OSError, ValueError) as error:
        parser.error(str(error))
    missing = [row.name for row in wanted if a.tuned and row.name not in tuned]
    if missing:
        parser.error(f"{a.tuned} has no choice for {', '.join(missing)}. Tune them too, or exclude them with --rows.")
    if a.config_dir and (notice := replacement_notice(a.config_dir)):
        print(as_comment(notice))
    from recipes.report import __main__ as report  # imports torch, which --list and --help do not need

    metrics = report.check_options(table.report, a.table)
    print(f"# Seeds of each row: {', '.join(map(str, seeds))}", flush=True)
    jobs: dict[Job, Launcher] = {}
    for row in wanted:
        also = (*tuned.get(row.name, ()), *quote_paths(a.overrides))
        try:
            own = launcher(a, row, also)
            of_row = jobs_of(row, seeds, folder, also, own)
            check_row(a, settings_of(of_row[0].overrides))
        except ERRORS as error:
            sys.exit(f"{row.name}: {error}")
        jobs |= dict.fromkeys(of_row, own)
    if len(jobs) > 1 and (refusal := shared_id_error(value_of("logger.wandb.id", a.overrides))):
        parser.error(refusal)
    used = {word for job in jobs for word in job.overrides}.difference(a.overrides)
    if a.launch == "simulated" and (fast := [word for word in FAST_SETTINGS.values() if word in used]):
        print(f"# Fast settings for a GPU, which your own overrides replace: {' '.join(fast)}", flush=True)
    os.environ.setdefault("WANDB_RUN_GROUP", a.table)  # W&B's own variable: with logger=wandb, a table is a group
    os.environ[IN_TABLE] = "1"
    if finished_before := sum(job.done for job in jobs):
        print(f"# {finished_before} of {len(jobs)} runs have already finished", flush=True)
    own_trainer = any(word.startswith("trainer=") for word in a.overrides)
    by_rows = a.launch == "local" and not own_trainer and all(row.simulated for row in wanted)
    simulated = a.launch == "simulated" or by_rows or a.parallel is not None
    if a.dry_run:
        _print_cost(table, [job for job in jobs if not job.done])
        start.print_commands(jobs, metrics)
        return
    if a.launch == "slurm":
        start.queue(jobs, folder, metrics)
    else:
        start.check_unfinished(jobs, metrics)
        if simulated:
            idle = start.idle(jobs)
            failed = train_all(idle, a.parallel or runs_at_a_time(table.cost, [job for job in idle if not job.done]))
        else:
            failed = start.one_by_one(jobs)
        if failed:
            sys.exit(f"Failed: {', '.join(failed)}. See train.log in their folders; the same command retries them.")
    if all(job.done for job in jobs):
        options = [f"--title={table.title}", "--skip-missing", *shlex.split(table.report)]
        options += [f"--config-dir={table.config_dir}"] if table.config_dir else []
        if a.launch == "torchrun":  # every node reaches this point, and one report is enough
            print(f"All have finished: slowmo-report {shlex.join([str(folder), *options])}")
        else:
            with_trials = any(_is_trial(settings_of(job.overrides)) for job in jobs)
            finished = [run for row in rows(table) for run in _finished(folder / row.name, with_trials)]
            command = made_by(table, finished, sys.argv[1:] if arguments is None else arguments)
            if not all(_is_made_by(a, row, folder, tuned, finished) for row in rows(table)):
                command = None  # the report has the commands of each row
            report.main([*map(str, finished), "--out", str(folder / "report"), *options], command)


def _listed(table: Table) -> str:
    """Return a table's title, its seeds and, if its file has them, the estimated costs of all its runs."""
    parts = [table.title, f"seeds {', '.join(map(str, table.seeds))}"]
    if table.cost is not None:
        parts.append(table.cost.of((table.cost.rows or len(table.experiments)) * len(table.seeds)))
    return "; ".join(parts)


def _print_cost(table: Table, unfinished: Sequence[Job]) -> None:
    """Print the estimated cost of the runs that remain."""
    if table.cost is None or not unfinished:
        return
    simulated = "strategy.workers" in settings_of(unfinished[0].overrides)
    runs = f"{len(unfinished)} run{'s' if len(unfinished) > 1 else ''}"
    print(
        f"# Estimated cost of {runs} at the table's own size and length: {table.cost.of(len(unfinished), simulated)}."
    )


def jobs_of(row: Row, seeds: Sequence[int], folder: Path, overrides: Sequence[str], launcher: Launcher) -> list[Job]:
    """Return a row's runs, one per seed.

    Args:
        row: the row.
        seeds: its seeds.
        folder: the table's folder.
        overrides: config overrides besides the row's own.
        launcher: the launcher of the runs.

    Raises:
        SystemExit: if the row cannot be composed, or its folder has an interrupted run with other settings.
    """
    try:
        overrides = (*overrides, *fitted(launcher.overrides, (*row.overrides, *overrides), folder / row.name))
        settings_of((*row.overrides, *overrides))
        jobs = []
        for seed in seeds:
            words, run = (*row.overrides, f"seed={seed}", *overrides), folder / row.name / f"seed_{seed}"
            jobs.append(Job(f"{row.name}_seed_{seed}", run, words, keeps_settings=True).resuming())
        if kept := jobs[0].kept:
            print(f"# {row.name} {kept}")
    except ERRORS as error:
        sys.exit(f"{row.name}: {error}")
    return jobs


def _finished(folder: Path, with_trials: bool) -> list[Path]:
    """Return the finished runs in a row's folder. A damaged record is left for the report to name."""
    found = []
    for file in folder.glob(f"seed_*/{FILE}"):
        with suppress(ValueError):
            if not with_trials and _is_trial(Record.read(file.parent).settings):
                continue
        found.append(file.parent)
    return found


def _is_made_by(
    options: argparse.Namespace, row: Row, folder: Path, tuned: Mapping[str, Sequence[str]], finished: Sequence[Path]
) -> bool:
    """Return whether a command would train a row's finished runs as they were trained, possibly by other commands."""
    runs = [run for run in finished if run.parent.name == row.name]
    if not runs:
        return True
    if options.tuned and row.name not in tuned:
        return False
    also = (*tuned.get(row.name, ()), *quote_paths(options.overrides))
    try:
        given = (*row.overrides, *also)
        words = (*given, *fitted(launcher(options, row, also).overrides, given, folder / row.name))
        for run in runs:
            record = Record.read(run)
            overrides = (*words, f"seed={record.seed}")
            if record.parts or (record.settings is not None and differing(record.settings, settings_of(overrides))):
                return False
            if other_data_of_command(run, saved_config(run), overrides):
                return False
    except (*ERRORS, SystemExit):  # the options do not fit a row that they have not selected
        return False
    return True


def made_by(table: Table, finished: Sequence[Path], words: Sequence[str]) -> str | None:
    """Return a single command that would reproduce all finished runs of a table.

    Args:
        table: the table.
        finished: the runs' folders.
        words: arguments of the last call.

    Returns:
        The command, or None if the rows have different seeds.
    """
    every = [row.name for row in rows(table)]
    made = [row for row in every if row in {run.parent.name for run in finished}]
    seeds = sorted({int(run.name.removeprefix("seed_")) for run in finished})
    if len(finished) != len(made) * len(seeds):
        return None
    kept, left_out = [], ("--folder", "--rows", "--seeds")  # rebuilt below, or specific to this machine

    def is_left_out(option: str) -> bool:
        return len(option) > 2 and any(name.startswith(option) for name in left_out)  # argparse takes abbreviations

    for before, word in zip(["", *words], words, strict=False):
        if not is_left_out(before) and not is_left_out(word.partition("=")[0]) and value_of("seed", [word]) is None:
            kept.append(word)
    kept += [] if made == every else ["--rows", ",".join(f"^{re.escape(row)}$" for row in made)]
    kept += [] if seeds == sorted(table.seeds) else ["--seeds", ",".join(map(str, seeds))]
    return shlex.join(["slowmo-reproduce", *masked_words(repeatable(kept))])


def read_tuned(path: Path) -> dict[str, list[str]]:
    """Return the overrides that ``slowmo-tune`` selected, by row name.

    Raises:
        OSError: if the file cannot be read.
        ValueError: if its contents have another format.
    """
    try:
        return {name: [str(each) for each in choice["overrides"]] for name, choice in read_json(path).items()}
    except AttributeError, KeyError, TypeError:
        raise ValueError(f'{path} must have {{"overrides": [...]}} for each row, as slowmo-tune writes it.') from None


def launcher(options: argparse.Namespace, row: Row, overrides: Sequence[str] = ()) -> Launcher:
    """Return the launcher of a row's runs, sized by the options, or else by the overrides, or else by the experiment.

    Raises:
        SystemExit: if none gives the number of processes.
        ValueError: if the workers that ``--workers`` counts are not simulated, or an override is no size.
    """
    given = (*row.overrides, *overrides)
    if options.launch == "simulated":
        own = compose_train(row.overrides).trainer.get("workers") if row.simulated else None
        workers = options.workers if options.workers != "auto" else value_of("trainer.workers", given)
        return Simulated(str(workers or own or "auto"))
    if options.workers != "auto" and compose_train(given).trainer.get("workers") is None:
        raise ValueError("--workers counts simulated workers. Add --launch simulated, or use --processes and --nodes.")
    if options.launch == "local":
        sizes = {key: getattr(options, name) for key, name in AS_OPTIONS.items()}
        return Local(tuple(f"{name}={size}" for name, size in sizes.items() if size not in (None, "auto")))
    if options.workers != "auto":
        raise ValueError(f"--workers has no effect with --launch {options.launch}. Write trainer.workers= instead.")
    nodes, processes = options.nodes or row.nodes, options.processes or row.processes
    if value_of("trainer.num_nodes", overrides):
        nodes = compose_train(given).trainer.num_nodes
    if value_of("trainer.devices", overrides):
        processes = compose_train(given).trainer.devices
        if not isinstance(processes, int) or processes < 1:
            raise ValueError(f"trainer.devices={processes} is no number of processes. Give that with --processes.")
    if processes is None:
        sys.exit(f"{row.name} uses all GPUs of a node: give their number with --processes.")
    if options.launch == "torchrun":
        return Torchrun(nodes, processes, options.rendezvous)
    return Slurm(nodes, processes, tuple(options.sbatch))


if __name__ == "__main__":
    main()
