"""Find finished runs, and group runs that differ only in their seed."""

import json
import math
import os
import re
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from lightning_slowmo import PRESETS
from recipes.configuration.overrides import shorten_path
from recipes.configuration.paper import built_in_row, departures
from recipes.configuration.tables import CONFIG_DIR
from recipes.report import code_identity, data_identity, parts
from recipes.report.intervals import half_interval
from recipes.report.origin import Origin, origin_of
from recipes.report.row_names import NUMBERS, Renaming, RowNames, stem
from recipes.report.soundness import LARGEST, check_record
from recipes.storage.lines import read_numbers
from recipes.storage.migrations import values
from recipes.storage.migrations.history import reconstructed_settings, with_origin
from recipes.storage.record import FILE, METRICS, SUPERSEDED, Record
from recipes.storage.run_files import reading
from recipes.tracking.logs import LOG

NAMED = 3
"""Number of unfinished runs that are listed by name."""

NOT_SETTINGS = (
    *("seed", "experiment", "strategy", "data", "model", "metric", "mode", "sweep_name", "ckpt_path", "weights_only"),
    *("data.root", "data.cache", "data.text.cache", "data.num_workers", "check_data"),
    *("trainer.enable_progress_bar", "trainer.enable_model_summary"),
)
"""Overrides that are not shown: the seed, fields of the record, and options that do not affect the result."""

EVERY_STEP = ("ddp", "allreduce")
"""The baselines: two equivalent strategies that all-reduce gradients at every step, see :attr:`Group.method`."""

PAYLOAD = "progress/payload_mb"
"""The logged megabytes of the algorithm's own messages."""

_UNCOUNTED_GROUPS = ("logger", "callbacks", "hydra")
# These keys describe a paper's row, and do not identify it.
_DESCRIPTIONS = ("unstated", "differences", "tunable", "data", "norm_batch", "metric")
_COMPRESSOR = "strategy.algorithm.compressor._target_"
_CONFIG_NAME = re.compile(r"--config-name=[\w-]+(\.yaml)?")
_ORDER = (*EVERY_STEP, *PRESETS)


@dataclass(frozen=True)
class Run:
    """A finished run.

    Attributes:
        folder: the run's output folder.
        record: the run's result.
        history: the logged metrics, by step and name.
        options: Hydra's options for the user's own config files, if the run had some and the user has named them.
    """

    folder: Path
    record: Record
    history: dict[int, dict[str, float]]
    _origin: Origin = field(default_factory=Origin, compare=False)
    options: tuple[str, ...] = ()

    @property
    def merit(self) -> float:
        """The final metric as a score, where larger is better."""
        return merit_of(self.record.value, self.record.mode)


@dataclass(frozen=True, eq=False)
class Group:
    """Runs that differ only in their seed.

    Attributes:
        runs: one run per seed.
    """

    runs: tuple[Run, ...]
    _data_name: data_identity.DataName | None = None
    _code_marks: Mapping[str, str] = field(default_factory=dict)

    @property
    def record(self) -> Record:
        """The first run's record, for the fields that all runs share."""
        return self.runs[0].record

    @cached_property
    def departures(self) -> list[str]:
        """The deviations of these runs from the paper's row that their experiment reproduces."""
        record, options = self.record, self.runs[0].options
        if not record.paper:
            return []
        lacks_files = record.options and not options and not built_in_row(record.paper)
        if record.settings is None or lacks_files:  # only the overrides can be compared
            return [*self.changed, *parts.phrases(record)]
        inventories = [run.record.inventory or {} for run in self.runs]
        own = departures(record.experiment, record.settings, record.workers, options, inventories, record.paper)
        return own + parts.departures(record, options)

    @cached_property
    def changed(self) -> tuple[str, ...]:
        """The overrides that are shown, as ``name=value``, and what else tells the data and the code from others."""
        kept = [each for each in changed(self.record.overrides) if each.partition("=")[0] not in self._marks]
        return tuple(sorted([*kept, *(f"{key}={value}" for key, value in self._marks.items())]))

    @property
    def _marks(self) -> Mapping[str, str]:
        return {**self._shown_data, **self._code_marks}

    @property
    def _shown_data(self) -> Mapping[str, str]:
        return self._data_name.settings if self._data_name and self._data_name.is_shown else {}

    @property
    def _changed_in_every_run(self) -> list[str]:
        """The shown overrides, except those without which another seed has the same settings."""
        keys = [{setting.partition("=")[0] for setting in changed(run.record.overrides)} for run in self.runs]
        shared = set.intersection(*keys).union(self._marks)
        return [setting for setting in self.changed if setting.partition("=")[0] in shared]

    @cached_property
    def settings(self) -> dict[str, Any]:
        """The settings that all runs share, see :func:`settings`. They differ for other data or edited code."""
        return {**data_identity.with_name(settings(self.record), self._data_name), **self._code_marks}

    def _value(self, key: str) -> Any:
        """Return a setting, or else the text of an override, such as a config group's; None if there is neither."""
        if key in NUMBERS and (number := getattr(self.record, NUMBERS[key])) is not None:
            return number
        if key in self.settings:
            return self.settings[key]
        return next((each.partition("=")[2] for each in self.changed if each.startswith(f"{key}=")), None)

    @property
    def values(self) -> dict[int, float]:
        """The final metric, by the seed with which each run began."""
        return {run.record.first_seed: run.record.value for run in self.runs}

    @property
    def mean(self) -> float:
        """The mean of the final metric."""
        return statistics.fmean(self.values.values())

    @property
    def half(self) -> float | None:
        """The half-width of the mean's 95 % interval; None if it is undefined."""
        return half_interval(list(self.values.values()))

    @cached_property
    def method(self) -> str:
        """The strategy. An all-reduce with a compressor is no baseline, but a method of its own."""
        compressor = compressor_of_all_reduce(self.record)
        return f"{self.record.label} with {compressor}" if compressor else self.record.label

    @property
    def base(self) -> str:
        """The method without SlowMo."""
        label = self.method
        if label != "slowmo":
            return label.removeprefix("slowmo_")
        return "allreduce" if "base=AllReduce(" in self.record.algorithm else "local_sgd"

    @property
    def slow(self) -> bool:
        """Whether the strategy has slow momentum."""
        return self.base != self.method and self.record.slow_momentum != 0

    @property
    def payload_mb(self) -> float | None:
        """The mean payload per worker; None if one of the runs has not recorded it."""
        return None if any(run.record.payload_mb is None for run in self.runs) else self.average("payload_mb")

    def values_of(self, metric: str) -> dict[int, float]:
        """Return the final value of any logged metric by seed, for the runs that have it."""
        records = [run.record for run in self.runs]
        return {record.first_seed: record.metrics[metric] for record in records if metric in record.metrics}

    def average(self, name: str) -> float:
        """Return the mean of a numeric field of the records."""
        return statistics.fmean(getattr(run.record, name) for run in self.runs)


@dataclass(frozen=True)
class Problem:
    """Groups that can be compared, because they have the same data, model and metric.

    Attributes:
        groups: the groups, in table order.
        also: further metrics whose final values the table shows.
        paper: by row name, the figures of a paper's table of which these runs are a smaller version.
        is_first_chosen: whether the user has chosen the first group as the baseline.
        renamed: the labels that the user has given to groups.
    """

    groups: tuple[Group, ...]
    also: tuple[str, ...] = ()
    paper: Mapping[str, float] = field(default_factory=dict, compare=False)
    is_first_chosen: bool = False
    renamed: Mapping[Group, Renaming] = field(default_factory=dict, compare=False)
    _all_names: RowNames | None = field(default=None, compare=False)  # from before a selection, which changes none

    @property
    def record(self) -> Record:
        """One of the records, for the fields that all groups share."""
        return self.groups[0].record

    @property
    def has_baseline(self) -> bool:
        """Whether the first group, with which the others are compared, is an all-reduce or the user's choice."""
        return self.is_first_chosen or self.groups[0].method in EVERY_STEP

    def with_baseline(self, name: str) -> Problem | None:
        """Return the problem with the row of this name in the first place; None if it has no such row."""
        for group in self.groups:
            if name in (self.name(group), self._label(group), self._names.names[group], self._names.labels[group]):
                others = (other for other in self.groups if other is not group)
                return replace(self, groups=(group, *others), is_first_chosen=True)
        return None

    @cached_property
    def _names(self) -> RowNames:
        return self._all_names or RowNames(self.groups)

    @cached_property
    def _has_trials(self) -> bool:
        return any(run._origin.is_trial for group in self.groups for run in group.runs)

    @property
    def common(self) -> tuple[str, ...]:
        """The overrides that all groups share."""
        return self._names.common

    def shared_phrases(self) -> list[str]:
        """Return the overrides that the labels leave out, as phrases that continue "All"."""
        phrases = [f"with {', '.join(self.common)}"] if self.common else []
        for setting, lacking in self._names.exceptions.items():
            but = f"but {self.family(lacking, stem(lacking))} " if lacking in self.groups else ""
            if self.groups != (lacking,):
                phrases.append(f"{but}with {setting}")
        return phrases

    def name(self, group: Group) -> str:
        """Return a group's name: its experiment or strategy, and the settings that distinguish it from namesakes."""
        return self._with_label(group, self._names.names[group])

    def _label(self, group: Group) -> str:
        """Return a group's name for a legend, a ranking or the page, with all of a sweeper's numbers rounded."""
        return self._with_label(group, self._names.labels[group])

    def _with_label(self, group: Group, name: str) -> str:
        return self.renamed[group].of(name) if group in self.renamed else name

    def family(self, group: Group, default: str) -> str:
        """Return the user's label of a group without the settings that follow it, or the default if it has none."""
        return self.renamed[group].label if group in self.renamed else default

    def edited(self, group: Group) -> dict[str, Any]:
        """Return the settings that distinguish a group from others with the same overrides, after a config edit."""
        return dict(self._names.edited[group])


def compressor_of_all_reduce(record: Record) -> str | None:
    """Return the class with which a run has compressed the gradients of an all-reduce at every step, if any."""
    target = (record.settings or {}).get(_COMPRESSOR) if record.label in EVERY_STEP else None
    return str(target).rpartition(".")[2] if target else None


def merit_of(value: float, mode: str) -> float:
    """Return a value of a metric as a score, where larger is better. That of a diverged run is the lowest."""
    if not math.isfinite(value):
        return -math.inf
    return value if mode == "max" else -value


def with_unit(metric: str, problem: Problem) -> str:
    """Return a metric's label for a column or an axis. Only the recipes' own modules are known to log percent."""
    own = (problem.record.settings or {}).get("model._target_", "recipes.").startswith("recipes.")
    return f"{metric}, %" if own and metric.endswith("accuracy") else metric


def find(folders: Iterable[Path], config_dir: str | None = None) -> tuple[list[Run], list[str]]:
    """Read all finished runs in and below some folders.

    Args:
        folders: run folders, or folders that contain them.
        config_dir: the user's own config files. The folder that a record names is never read.

    Returns:
        The runs, and remarks: one that counts the unfinished runs, and one for each unreadable run.
    """
    runs: list[Run] = []
    remarks: list[str] = []
    unfinished: list[str] = []
    for folder in sorted({found.resolve() for top in folders for found in _candidates(top)}):
        try:
            runs.append(_read(folder, config_dir))
        except FileNotFoundError:
            unfinished.append(_tail(folder))
        except (OSError, ValueError) as error:
            remarks.append(f"{_tail(folder)} cannot be read: {' '.join(str(error).split())}")
    if unfinished:
        named = ", ".join(unfinished[:NAMED]) + (", ..." if len(unfinished) > NAMED else "")
        remarks.insert(0, f"Not finished, or failed: {len(unfinished)} ({named}).")
    return runs, remarks


def _read(folder: Path, config_dir: str | None) -> Run:
    record = Record.read(folder)
    with reading(folder / FILE):
        check_record(record)
    with reading(folder):
        record = with_origin(record, folder / LOG)
        origin = origin_of(folder, record)
    options = []
    if config_dir and record.options:
        options = [f"{CONFIG_DIR}{config_dir}", *filter(_CONFIG_NAME.fullmatch, record.options)]
    return Run(folder, record, _in_current_units(read_history(folder), record), origin, tuple(options))


def _in_current_units(history: dict[int, dict[str, float]], record: Record) -> dict[int, dict[str, float]]:
    return {step: values.metrics(logged, vars(record)) for step, logged in history.items()}


def read_history(folder: Path) -> dict[int, dict[str, float]]:
    """Return a run's logged metrics by step, including those from before it was resumed; empty if it has no CSV log.

    Raises:
        ValueError: if a log cannot be parsed.
    """
    history: dict[int, dict[str, float]] = {}
    logs = (folder / METRICS).parent
    # Earlier parts have their time in their names. Modification times do not survive copying.
    for path in [*sorted(logs.glob("before_*.csv")), *logs.glob(METRICS.name)]:
        try:
            for row in read_numbers(path, key="step"):
                step = row.pop("step", None)
                if step is None or not step.is_integer() or not 0 <= step <= LARGEST:
                    raise ValueError(f"a row's step is {step}")
                history.setdefault(int(step), {}).update(row)
        except ValueError as error:
            raise ValueError(f"{path.relative_to(folder)} is damaged: {error}") from None
    return history


def group(runs: Iterable[Run]) -> tuple[list[Problem], list[str]]:
    """Group runs by their settings, data, code and earlier parts, and the groups by data module, model and metric.

    Args:
        runs: the runs, in any order.

    Returns:
        The problems, and remarks on runs that a later run with the same seed replaces, on data that may differ, on
        edited code, and on groups whose runs used different versions.
    """
    by_problem: dict[tuple[str, str, str], list[Run]] = {}
    for run in sorted(
        runs, key=lambda run: (run.record.finished or 0, (run.folder / FILE).stat().st_mtime, run.folder)
    ):
        by_problem.setdefault((run.record.data, run.record.model, run.record.metric), []).append(run)
    found, remarks = [], []
    for key in sorted(by_problem):
        groups, of_problem = _groups(by_problem[key])
        found.append(Problem(tuple(sorted(groups, key=_rank))))
        remarks += of_problem
    for problem in found:
        for each in problem.groups:
            if len({json.dumps(run.record.versions) for run in each.runs}) > 1:
                remarks.append(f"{problem.name(each)}: its seeds ran with different versions (see Versions).")
    return found, remarks


def _groups(runs: Sequence[Run]) -> tuple[list[Group], list[str]]:
    """Return the groups of one problem's runs, which are sorted by their age, and remarks."""
    data_names, remarks = data_identity.identify([run.record for run in runs], [run._origin for run in runs])
    code_marks, of_code = code_identity.identify([run.record for run in runs])
    remarks += of_code
    seeds: dict[str, dict[int, Run]] = {}
    identities = {}
    for run, data_name, marks in zip(runs, data_names, code_marks, strict=True):
        record = run.record
        paper = {key: value for key, value in (record.paper or {}).items() if key not in _DESCRIPTIONS}
        own = data_identity.with_name(settings(record), data_name) | marks
        key = json.dumps([record.label, own, paper, parts.identity(record)], sort_keys=True)
        replaced = seeds.setdefault(key, {}).get(record.first_seed)
        if replaced is not None:
            remarks.append(f"{_tail(replaced.folder)} is skipped: {_tail(run.folder)} is a later run of the same seed.")
        seeds[key][record.first_seed] = run
        identities[key] = data_name, marks
    return [Group(tuple(of[seed] for seed in sorted(of)), *identities[key]) for key, of in seeds.items()], remarks


def settings(record: Record) -> dict[str, Any]:
    """Return the settings that identify a run."""
    if record.settings is not None:
        return record.settings
    return reconstructed_settings(record, changed(record.overrides))


def changed(overrides: Iterable[str]) -> tuple[str, ...]:
    """Return the sorted overrides that a table shows, with absolute paths shortened.

    The seed and the hyperparameters that are fields of the record are omitted.
    """
    kept = set()
    for override in overrides:
        name, _, value = override.partition("=")
        name = name.lstrip("+~")
        if (
            name not in NUMBERS
            and name not in NOT_SETTINGS
            and name.partition(".")[0].partition("/")[0] not in _UNCOUNTED_GROUPS
        ):
            kept.add(f"{name}={shorten_path(value)}")
    return tuple(sorted(kept))


def _candidates(top: Path) -> Iterable[Path]:
    if not top.is_dir():
        raise FileNotFoundError(f"There is no folder {top}.")
    for path in _walk(top):
        if path.name in (FILE, ".hydra"):
            yield path.parent
        elif path.parts[-2:] == METRICS.parts:
            yield path.parents[1]


def _walk(top: Path) -> Iterator[Path]:
    """Yield everything below a folder, following symbolic links, such as to a cluster's scratch space, once each."""
    visited = set()
    for folder, subfolders, files in os.walk(top, followlinks=True):
        visited.add(os.path.realpath(folder))
        yield from (Path(folder, name) for name in (*subfolders, *files))
        subfolders[:] = [
            name
            for name in subfolders
            if name not in ("__MACOSX", SUPERSEDED) and os.path.realpath(Path(folder, name)) not in visited
        ]


def _rank(group: Group) -> tuple:
    """Return the sort key: the base algorithm, then without SlowMo before with it, then the hyperparameters."""
    record = group.record
    place = next((_ORDER.index(name) for name in (group.base, record.label) if name in _ORDER), len(_ORDER))
    numbers = (record.sync_every or 0, record.slow_momentum or 0.0)
    steps = [part.step or 0 for part in record.parts or ()]
    return (place, group.base, group.slow, numbers, record.experiment or "", steps, group.changed)


def _tail(folder: Path) -> str:
    """Return the last components of a path, which identify a run without exposing the machine's layout."""
    return "/".join(folder.parts[-3:])
