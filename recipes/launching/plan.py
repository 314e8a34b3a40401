"""The plan of a sweep: the jobs that are checked, each composed once, and what each would meet at its start.

Of more than 32 jobs, a sample is checked, which has every combination of swept files, numbers of devices and data
paths. Three values stand for a search's ``interval()`` or ``range()``.
"""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any

from hydra.conf import HydraConf
from hydra.core.global_hydra import GlobalHydra
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import InstantiationException
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException
from tqdm import tqdm
from yaml import YAMLError

from recipes.configuration.arguments import check_read
from recipes.configuration.composition import _without_hydra
from recipes.configuration.config import check, check_names
from recipes.configuration.folders import check_not_url, with_home
from recipes.configuration.hydra_context import _as_current, hydra_job
from recipes.configuration.node_data import ON_NODES
from recipes.configuration.overrides import _as_typed, options, task_overrides
from recipes.configuration.own_code import own_targets
from recipes.configuration.settings import PLACES
from recipes.configuration.simulated import resolved
from recipes.configuration.tables import compose_train
from recipes.launching import preflight, search
from recipes.launching.checks import _checked_data
from recipes.launching.child_processes import release_unless_worker
from recipes.launching.processes import processes_of
from recipes.launching.sweep_grid import axes_of, is_grid, sample
from recipes.training.ranks import started_outside

SIZING_KEYS = ("trainer.num_nodes", "trainer.devices", "trainer.accelerator", "trainer.workers", "data.num_workers")
"""The keys that determine a job's resources."""

LOCAL = (".BasicLauncher", ".JoblibLauncher", "submitit_launcher.LocalLauncher")
"""The launchers whose jobs run on this machine."""


@dataclass
class PlannedJob:
    """One job of a sweep.

    Attributes:
        name: its swept overrides.
        source: its overrides of files, sizes and data paths.
        composed: its configuration as Hydra will compose it, with the ``hydra`` section.
        top: its ``hydra.sweep.dir``; None if only the running job can resolve that.
        config: the configuration that it will train with; None if that cannot be resolved.
        failure: the error with which it will fail at its start.
        obstacle: the error that kept the check from a verdict.
        data: the lines that describe its data.
    """

    name: str
    source: tuple[str, ...]
    composed: DictConfig
    top: Path | None
    config: DictConfig | None = None
    failure: str | None = None
    obstacle: str | None = None
    data: list[str] = field(default_factory=list)

    @property
    def hydra(self) -> Any:
        """The job's ``hydra`` section."""
        return self.composed.hydra


@dataclass(frozen=True)
class Plan:
    """A sweep's own configuration, which Hydra composes without the swept values, and its checked jobs."""

    sweep: DictConfig
    jobs: Sequence[PlannedJob]

    @property
    def runnable(self) -> list[PlannedJob]:
        """The jobs that are not known to fail."""
        return [job for job in self.jobs if job.failure is None]

    @property
    def folders(self) -> list[Path]:
        """The values of ``hydra.sweep.dir`` that these jobs have; a swept file may set its own."""
        return list(dict.fromkeys(job.top for job in self.runnable if job.top))


def plan_of(sweep: DictConfig, with_data: bool = True) -> Plan:
    """Compose and check the jobs of a sweep, and prepare their data. The sweep's configuration is not changed.

    Raises:
        ValueError: if Hydra cannot compose a job, and so would refuse the sweep itself.
    """
    hydra, axes = sweep.hydra, axes_of(sweep.hydra)
    checked = sample(axes, [key for key in axes if _is_source(key, hydra)])
    jobs = _composed_jobs(sweep, checked)
    if is_grid(hydra) and not all(search.has_numbered_folder(job.hydra) for job in jobs):  # any two may share one
        jobs += _composed_jobs(sweep, sorted(set(product(*axes.values())) - set(checked)))
    direction = search.settings_for(sweep, [job.composed for job in jobs]).get("sweeper.direction")
    rehearsal = _Rehearsal(hydra, direction, with_data)
    for job in _with_progress(jobs, "checking"):
        rehearsal.check(job)
    return Plan(sweep, jobs)


def is_local(hydra: HydraConf) -> bool:
    """Return whether a launcher runs its jobs on this machine."""
    return hydra.launcher._target_.endswith(LOCAL)


def swept_keys(hydra: HydraConf) -> list[str]:
    """Return the keys that the command line or ``hydra.sweeper.params`` sweeps over."""
    return [key for key, each in task_overrides(hydra).items() if each.is_sweep_override()]


def _is_source(word: str, hydra: HydraConf) -> bool:
    return _key(word) in (*hydra.runtime.choices, *SIZING_KEYS, *PLACES)


def _key(word: str) -> str:
    return word.lstrip("+~").partition("=")[0]


def _with_progress(jobs: Sequence[Any], verb: str) -> Iterable[Any]:
    return tqdm(jobs, f"{verb} the sweep", unit=" jobs", leave=False, delay=2, disable=None)


def _composed_jobs(sweep: DictConfig, checked: Sequence[tuple[str, ...]]) -> list[PlannedJob]:
    """Compose the job of each tuple of overrides, or raise a ValueError for the first that Hydra refuses."""
    hydra, axes, swept = sweep.hydra, axes_of(sweep.hydra), swept_keys(sweep.hydra)
    jobs, errors = [], []
    for words in _with_progress(checked, "composing"):
        name, number = " ".join(word for word in words if _key(word) in swept), 0
        if is_grid(hydra):
            for word, axis in zip(words, axes.values(), strict=True):
                number = number * len(axis) + axis.index(word)
        try:
            source = tuple(word for word in words if _is_source(word, hydra))
            jobs.append(PlannedJob(name, source, *_composed(sweep, words, number)))
        except (*preflight.ERRORS, YAMLError) as error:
            errors.append((name, words, str(error)))
        if errors and jobs:
            break
    for name, words, cause in errors:
        advice = _with_advice(cause, words, hydra, others_compose=bool(jobs))
        raise ValueError(f"Hydra refuses the job with {name}. {advice}" if name else advice)
    return jobs


def _composed(sweep: DictConfig, words: Sequence[str], number: int) -> tuple[DictConfig, Path | None]:
    """Return a job as the launcher will compose it, with its number and its folder, and its ``hydra.sweep.dir``."""
    overrides = [*_as_typed(sweep.hydra.overrides.hydra), *words]
    if (running := GlobalHydra.instance()).is_initialized():
        job = running.config_loader().load_configuration(sweep.hydra.job.config_name, overrides, RunMode.RUN)
    else:
        job = compose_train([*options(sweep.hydra), *overrides])
    OmegaConf.copy_cache(sweep, job)  # ${now:...} is the same for all
    job.hydra.job.num, job.hydra.job.id = number, str(number)
    with _as_current(job), suppress(OmegaConfBaseException):
        top = Path(with_home(str(job.hydra.sweep.dir))).absolute()
        job.hydra.runtime.output_dir = os.path.abspath(top / str(job.hydra.sweep.subdir))
        return job, top
    job.hydra.runtime.output_dir = job.hydra.runtime.cwd
    return job, None


def _with_advice(error: str, words: Sequence[str], hydra: HydraConf, others_compose: bool) -> str:
    """Return an error of Hydra's composition, with the advice that fits a sweep."""
    for each in OverridesParser.create().parse_overrides(list(words)):
        key = each.key_or_group
        if key in hydra.runtime.choices and isinstance(each.value(), (int, float)):
            return f"It reads this {key} as a number or a truth value. Quote the names, as in \"{key}='1','1e-3'\"."
        if others_compose and error.startswith(f"Could not override '{key}'.\n"):
            return f"It has no {key}, which other jobs have. Run it in a command of its own, without that key."
    return error


class _Rehearsal:
    """Does on this machine what the jobs of a sweep do before they start their workers."""

    def __init__(self, hydra: HydraConf, direction: str | None, with_data: bool) -> None:
        self.hydra, self.direction, self.with_data = hydra, direction, with_data
        self.inventories: dict[str, Any] = {}
        self.prepared: set[tuple[str, ...]] = set()

    def check(self, job: PlannedJob) -> None:
        """Record in a job its configuration, its data, and its failure or the obstacle to a verdict."""
        has_all_values = True
        try:
            with _as_current(job.composed):
                check_not_url(str(job.hydra.sweep.dir), "hydra.sweep.dir")
                if not is_grid(self.hydra):
                    search.check_choice(job.composed, job.hydra, self.direction)
            has_all_values = not search.has_own_space(self.hydra)
            self._start(job, self.with_data and (has_all_values or not is_local(job.hydra)))
        except Exception as error:
            if not has_all_values or not isinstance(error, preflight.ERRORS) or _may_pass_elsewhere(job, error):
                job.obstacle = f"{type(error).__name__}: {error}"
            elif isinstance(error, FileNotFoundError) and not is_local(job.hydra):
                job.failure = f"{error} {ON_NODES}"
            else:
                job.failure = str(error)

    def _start(self, job: PlannedJob, with_data: bool) -> None:
        unresolved = _without_hydra(job.composed, options(self.hydra))
        with hydra_job(job.composed):
            check_names(unresolved)
            config = job.config = resolved(unresolved)
            release_unless_worker(config)
            check(config)
            check_read(config)
            preflight.check_values(config)
            if not with_data or started_outside():
                return
            if is_local(job.hydra):
                processes_of(config.trainer)
            elif job.source in self.prepared and own_targets(config.data):
                return  # a project's prepare_data() may be work for a compute node, as that of each fold is
            job.data = _checked_data(config, self.inventories)
            self.prepared.add(job.source)


def _may_pass_elsewhere(job: PlannedJob, error: Exception) -> bool:
    """Return whether a project's code has failed here, and will run on machines with other packages and devices."""
    targets = [*own_targets(job.config).values()]
    if is_local(job.hydra) or not targets or isinstance(error, FileNotFoundError):
        return False
    is_in_constructor = isinstance(error, InstantiationException) and any(target in str(error) for target in targets)
    return is_in_constructor or isinstance(error, (ImportError, OSError))
