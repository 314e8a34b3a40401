"""The tables of ``conf/table``, and their rows."""

import os
import re
import shlex
import warnings
from argparse import ArgumentTypeError
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any, get_type_hints

from hydra import compose, initialize_config_dir
from hydra.core.global_hydra import GlobalHydra
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override, ValueType
from hydra.errors import HydraException
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf
from yaml import YAMLError

from recipes.configuration.config import check_choice_of_file, check_value
from recipes.configuration.cost import Cost, read_cost
from recipes.configuration.hydra_versions import VERSION_BASE
from recipes.configuration.search_path import CONF, config_options, project_first

CONFIG_DIR = "--config-dir="
"""Hydra's option for a custom config folder. It precedes the overrides of a row from such a folder."""


@dataclass(frozen=True)
class Table:
    """A table of results.

    Attributes:
        title: heading of the report.
        experiments: ``rows`` in the table's file. Each is a file of ``conf/experiment``, optionally followed by config
            overrides. An experiment that is a sweep makes several rows.
        seeds: default seeds of each row.
        report: options of ``slowmo-report``, such as ``--target 95``.
        config_dir: a custom config folder, in which experiments are searched as well.
        cost: the estimated cost of a run; None if the file has none.
    """

    title: str
    experiments: tuple[str, ...]
    seeds: tuple[int, ...]
    report: str = ""
    config_dir: str | None = None
    cost: Cost | None = None


@dataclass
class _File:
    """The keys of a table's file."""

    rows: list[str]
    title: str = ""
    seeds: Sequence[int] = (1, 2, 3)
    report: str = ""
    cost: Any = None


def read_table(path: Path, config_dir: str | None = None) -> Table:
    """Read a file of the config group ``table``.

    Raises:
        ValueError: with the file's name, if it does not describe a table.
    """
    try:
        values: Any = OmegaConf.to_container(OmegaConf.load(path), resolve=True)
        known = [field.name for field in fields(_File)]
        if not isinstance(values, dict) or not values.get("rows") or values.keys() - known:
            raise ValueError(f"it needs rows, and may have only the keys {', '.join(known)}.")
        for key, value in values.items():
            check_value(key, value, get_type_hints(_File)[key])
        file = _File(**values)
        for key, kind in (("rows", str), ("seeds", int)):
            for value in getattr(file, key):
                check_value(f"each of its {key}", value, kind)
        for row in file.rows:
            _check_row(row)
        cost = None if file.cost is None else read_cost(file.cost)
    except (ValueError, YAMLError, HydraException) as error:
        raise ValueError(f"{path} is not a table: {error}") from None
    return Table(file.title or path.stem, tuple(file.rows), tuple(file.seeds), file.report, config_dir, cost)


def _check_row(row: str) -> None:
    """Raise a ValueError with the fix unless a row is an experiment's name, followed by overrides of single values."""
    experiment, *overrides = shlex.split(row) or [""]
    if not experiment or "=" in experiment:
        name = experiment.removeprefix("experiment=") if experiment.startswith("experiment=") else "digits/slowmo"
        raise ValueError(f"the row {row!r} must start with the bare name of an experiment, such as {name}.")
    for each in OverridesParser.create().parse_overrides([word for word in overrides if not word.startswith("--")]):
        if each.is_sweep_override():
            raise ValueError(f"{each.input_line} has several values, so write one row for each of them.")


def seed_list(text: str) -> list[int]:
    """Parse the value of ``--seeds``."""
    try:
        return list(dict.fromkeys(int(seed) for seed in text.split(",")))
    except ValueError:
        raise ArgumentTypeError(f"list each seed, as in --seeds 1,2,3, instead of {text!r}.") from None


def tables(config_dir: str | None = None) -> dict[str, Table]:
    """Return all tables by name. Those of a custom config folder replace the built-in ones of the same name.

    Raises:
        ValueError: if the folder does not exist, or a file is not a table.
    """
    if config_dir and not os.path.isdir(config_dir):
        raise ValueError(f"--config-dir {config_dir} is not a folder.")
    folders = [CONF, *([Path(config_dir)] if config_dir else [])]
    return {path.stem: read_table(path, config_dir) for top in folders for path in sorted(top.glob("table/*.yaml"))}


def table_named(name: str, config_dir: str | None = None) -> Table:
    """Return a table by its name.

    Raises:
        ValueError: as :func:`tables`, or if there is no such table.
    """
    found = tables(config_dir)
    if name not in found:
        check_choice_of_file("table", name, config_dir)
        raise ValueError(f"There is no table {name!r}: choose from {', '.join(found)}, or give --config-dir.")
    return found[name]


TABLES = tables()
"""The built-in tables, by their command-line name."""


@dataclass(frozen=True)
class Row:
    """One row of a table.

    Attributes:
        name: name used for folders and jobs.
        overrides: config overrides for ``slowmo-train``.
        nodes: number of nodes that the experiment is meant for.
        processes: processes per node; None for one per GPU.
        workers: number of workers on any cluster; None if each process is a worker.
        simulated: whether the experiment itself simulates its workers.
    """

    name: str
    overrides: tuple[str, ...]
    nodes: int
    processes: int | None
    workers: int | None = None
    simulated: bool = False

    @property
    def short_name(self) -> str:
        """The name without the experiment's folder, as reports show it."""
        experiment = next(word for word in self.overrides if word.startswith("experiment="))
        return self.name[experiment.removeprefix("experiment=").rfind("/") + 1 :]


@cache
def rows(table: Table) -> list[Row]:
    """Return the rows of a table; a sweep contributes one row per combination.

    Raises:
        hydra.errors.HydraException: if there is no such experiment.
        ValueError: if two rows would have the same name, or the values of a sweep cannot be listed.
    """
    found: list[Row] = []
    for experiment, *own in map(shlex.split, table.experiments):
        given = (*([CONFIG_DIR + table.config_dir] if table.config_dir else []), f"experiment={experiment}", *own)
        check_choice_of_file("experiment", experiment, table.config_dir)
        config = compose_train(given)
        nodes, devices = config.trainer.get("num_nodes", 1), config.trainer.get("devices")
        processes = devices if isinstance(devices, int) else None
        for chosen in product(*_axes(experiment, config, given)):
            parts = [experiment.replace("/", "_"), *(choice.rpartition("=")[2] for choice in (*own, *chosen))]
            # Each combination of a sweep is a run of its own, so that finished ones can be skipped.
            alone = ("hydra.mode=RUN",) if config.hydra.mode and config.hydra.sweeper.get("params") else ()
            workers, simulated = (config.machines or {}).get("workers"), config.trainer.get("workers") is not None
            name = re.sub(r"[^\w.+-]", "_", "_".join(parts))
            if name in (row.name for row in found):
                raise ValueError(f"Two rows of the table are named {name}: make one of them an experiment of its own.")
            found.append(Row(name, (*given, *chosen, *alone), nodes, processes, workers, simulated))
    return found


def _axes(experiment: str, config: DictConfig, given: Sequence[str]) -> list[list[str]]:
    """Return one override per value for each key of ``hydra.sweeper.params``, except the keys that the row sets.

    Without ``hydra.mode`` a file is also a single run. So the table's seeds replace its own, and a search is left out.
    """
    sweeper, is_optional = config.hydra.sweeper, not config.hydra.mode
    if not sweeper.get("params"):
        return []
    taken = {word.partition("=")[0].lstrip("+~") for word in given} | ({"seed"} if is_optional else set())
    words = [f"{key}={value}" for key, value in sweeper.params.items() if key.lstrip("+~") not in taken]
    with _initialized(given):
        swept = OverridesParser.create(GlobalHydra.instance().config_loader()).parse_overrides(words)
        is_search = not sweeper._target_.endswith(".BasicSweeper") or any(each.is_interval_sweep() for each in swept)
        if swept and is_search and is_optional:
            warnings.warn(f"The table trains {experiment} without its search in hydra.sweeper.params.", stacklevel=1)
            return []
        return [_values(experiment, each) for each in swept]


def _values(experiment: str, swept: Override) -> list[str]:
    """Return one override per value of a key. Those of a plain list keep their spelling, which names the folders."""
    word, key = str(swept.input_line), swept.get_key_element()
    if not swept.is_sweep_override():
        return [word]
    values = list(swept.sweep_string_iterator()) if swept.is_discrete_sweep() else []
    if not values:
        raise ValueError(f"{experiment} sweeps over {word}, which gives a table no list of values. List the values.")
    typed = word.partition("=")[2].split(",")
    is_plain = swept.value_type == ValueType.SIMPLE_CHOICE_SWEEP and len(typed) == len(values)
    return [f"{key}={value}" for value in (typed if is_plain else values)]


def chosen(table: Table, patterns: str | None) -> list[Row]:
    """Return the rows that comma-separated names or regular expressions select; None selects all.

    A row's name, with or without its experiment's folder (``imagenet_sgp`` or ``sgp``), selects that row alone.

    Raises:
        ValueError: if a pattern is not a regular expression.
    """
    every = rows(table)
    if patterns is None:
        return every
    selected = []
    for pattern in patterns.split(","):
        named = [row for row in every if row.name == pattern] or [row for row in every if row.short_name == pattern]
        try:
            selected += named or [row for row in every if re.search(pattern, row.name)]
        except re.error as error:
            raise ValueError(f"--rows {pattern} is neither a row's name nor a regular expression: {error}.") from None
    return [row for row in every if row in selected]


def composed(experiment: str) -> DictConfig:
    """Return an experiment's configuration, including the ``hydra`` section."""
    return compose_train([f"experiment={experiment}"])


def compose_train(overrides: Sequence[str]) -> DictConfig:
    """Compose as ``slowmo-train`` would, including the ``hydra`` section. Safe to call while that command runs."""
    options = [word for word in overrides if word.startswith("--")]
    words = [word for word in overrides if word not in options]
    with _initialized(options):
        return compose(config_options(options)[1], words, return_hydra_config=True)


def selected_files(overrides: Sequence[str]) -> list[tuple[str, str]]:
    """Return the name of each config file that :func:`compose_train` would read, and the key that it is put under."""
    words = [word for word in overrides if not word.startswith("--")]
    with _initialized(overrides):
        loader = GlobalHydra.instance().config_loader()
        files = loader.compute_defaults_list(config_options(overrides)[1], words, RunMode.RUN).defaults
    return [(str(file.config_path), file.package or "") for file in files]


@contextmanager
def _initialized(arguments: Sequence[str]) -> Iterator[None]:
    """Initialize Hydra with the config folders that ``slowmo-train`` has with these arguments."""
    options = [word for word in arguments if word.startswith("--")]
    with _without_running_hydra(), project_first(options), initialize_config_dir(str(CONF), "train", **VERSION_BASE):
        yield


@contextmanager
def _without_running_hydra() -> Iterator[None]:
    """Allow Hydra to be initialized in this context, even within a Hydra application."""
    running = GlobalHydra.instance().hydra
    GlobalHydra.instance().clear()
    try:
        yield
    finally:
        GlobalHydra.instance().hydra = running
