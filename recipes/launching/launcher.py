"""Finds the one launcher that serves all jobs of a sweep. Hydra selects its own before it has read the swept files."""

import math
import os
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from typing import Any

from hydra.conf import HydraConf
from omegaconf import DictConfig, ListConfig, OmegaConf, read_write
from omegaconf.errors import OmegaConfBaseException

from recipes.configuration.environment import credentials_in, with_expressions
from recipes.configuration.hydra_context import _as_current
from recipes.configuration.machines import resources
from recipes.configuration.search_path import CONF
from recipes.launching import sbatch
from recipes.launching.import_path import SAFE_PATH
from recipes.launching.plan import Plan, is_local
from recipes.launching.sweep_grid import axes_of, is_grid
from recipes.training.ranks import LAUNCH_NAME, started_outside
from recipes.training.slurm import FOLDER_NAME

LAUNCHER = "hydra/launcher"

DERIVED = {
    "nodes": "${trainer.num_nodes}",
    "tasks_per_node": "${trainer.devices}",
    "gpus_per_node": "${trainer.devices}",
    "cpus_per_task": None,
}
"""The values in ``conf/hydra/launcher/slurm.yaml`` that stand for the jobs' own needs."""

MACHINES = re.compile(r"\b(partition|node(s|list)|n?tasks|gres|gpus|constraint|exclude|reservation|clust|account|qos)")
"""The launcher's settings that select machines, or the account that pays for them."""

LARGEST = ("mem_gb", "cpus_per_task")
"""The settings of which all jobs get the largest value that one of them asks for."""

LABELS = re.compile(r"\b(name|comment|submitit_folder)$")
"""The settings that describe a sweep as a whole, whatever each job would make of their interpolations."""

VARIABLE = re.compile(r"\$\{oc\.env:(\w+)\}")


def launcher_for(plan: Plan) -> DictConfig:
    """Return a copy of the sweep's configuration with the launcher, and the settings, that its jobs ask for."""
    sweep, wishes = deepcopy(plan.sweep), _wishes(plan)
    if not wishes or LAUNCHER in wishes:
        return sweep
    hydra, first = sweep.hydra, plan.runnable[0].hydra
    with read_write(hydra):
        hydra.runtime.choices[LAUNCHER] = first.runtime.choices[LAUNCHER]
        if hydra.launcher._target_ != first.launcher._target_:
            hydra.launcher = first.launcher
        written = [_settings(job.hydra) for job in plan.runnable]
        for key, by_job in wishes.items():
            values = list(by_job.values())
            if _are_equal([each.get(key) for each in written]):
                _set(hydra, key, written[0].get(key))
            if values[0] == written[0].get(key) and _are_equal(values):
                continue
            own = _resolved(sweep, key)  # it may refer to a key of the swept files
            if key in LARGEST and all(isinstance(value, int) for value in values):
                _set(hydra, key, max(values))
            elif own is ... or (_are_equal(values) and own != values[0]):
                _set(hydra, key, values[0])
    return sweep


def request_for(plan: Plan, hydra: HydraConf) -> dict[str, int | None]:
    """Return the values of a SLURM launcher's derived keys."""
    return {key: max(needs) or None for key, needs in _needs(plan, hydra).items() if needs}


def settings_for(plan: Plan, hydra: HydraConf) -> dict[str, Any]:
    """Return the keys of a SLURM launcher that the recipes set, also in the jobs' configurations."""
    if not is_slurm(hydra):
        return {}
    disputes = _disputes(plan)
    return (
        {key: value for key, value in _settings(hydra).items() if key in disputes}
        | request_for(plan, hydra)
        | {"setup": _setup_for(hydra)}
    )


def _setup_for(hydra: HydraConf) -> list[str]:
    """Return the lines of a SLURM job's script before srun: the user's, and those without which it may not start."""
    own: Any = OmegaConf.to_container(hydra.launcher.setup) if hydra.launcher.setup else []
    with _as_current(hydra._get_parent()), suppress(OmegaConfBaseException):  # type: ignore[attr-defined]
        own = _with_shell_variables(hydra.launcher.setup, own) if own else []
    defaults: Any = OmegaConf.load(CONF / "hydra/launcher/slurm.yaml")
    before = [] if hydra.runtime.choices[LAUNCHER] == "submitit_slurm" else list(defaults.setup)
    # With SBATCH_EXPORT=NONE the script has none of this shell's variables, and srun would pass on none of its own.
    names = [name for name in ("WANDB_RUN_GROUP", FOLDER_NAME, LAUNCH_NAME) if name in os.environ]
    before += [f"export {name}={shlex.quote(os.environ[name])}" for name in names]
    path = f'export PYTHONPATH={shlex.quote(str(CONF.parent))}:"$(printenv PYTHONPATH)"'
    after = [path, *(f"export {name}={value}" for name, value in SAFE_PATH.items()), "export SLURM_EXPORT_ENV=ALL"]
    return [*(line for line in before if line not in own), *own, *after]


def _with_shell_variables(setup: ListConfig, lines: list[Any]) -> list[Any]:
    """Return a script's lines, of which those with ``${oc.env:NAME}`` read the variable when the script runs."""

    def in_shell(found: re.Match[str]) -> str:
        value = f"$(printenv {found[1]})"
        return f"'\"{value}\"'" if found.string.count("'", 0, found.start()) % 2 else value

    kept = map(str, with_expressions(setup))
    return [
        VARIABLE.sub(in_shell, own) if VARIABLE.search(own) else line for own, line in zip(kept, lines, strict=True)
    ]


def refusals(plan: Plan) -> Iterator[str]:
    """Yield the reasons for which the jobs would run on the wrong machines, as copies, or be refused by SLURM."""
    sweep = launcher_for(plan)
    hydra, sections = sweep.hydra, [job.hydra for job in plan.runnable]
    composed = [job.composed for job in plan.runnable]
    yield from _line_breaks(sweep)
    yield from dict.fromkeys(error for each in [plan.sweep, *composed] for error in _written_credentials(each))
    for key, values in _disputes(plan).items():
        if key == LAUNCHER:
            is_wrong = not all(map(is_local, [hydra, *sections]))
        else:
            is_wrong = not is_local(hydra) and bool(MACHINES.search(key))
        if is_wrong:
            (first, value), *_ = values.items()
            other = next(job for job in values if values[job] != value)
            fix = "" if key == LAUNCHER else f", or add ++{_shown(key, value)}"
            yield (
                f"The job with {first} asks for {_shown(key, value)}, and the job with {other} for "
                f"{_shown(key, values[other])}, but a sweep has one launcher for all its jobs. Sweep them in separate "
                f"commands{fix}."
            )
    if error := copies_error(hydra):
        yield error
    for key, needs in _needs(plan, hydra).items():
        if len(needs) > 1 and key != "cpus_per_task":
            yield (
                f"The jobs of this sweep need {key}={' and '.join(map(str, sorted(needs)))}, but a sweep makes one "
                "request for all of them. Submit one sweep per size, or a table with slowmo-reproduce."
            )
            break
    key, size = array_of(hydra)
    if is_slurm(hydra) and size > 1 and size > (limit := sbatch.largest_array() or size):
        yield f"This sweep is an array of {size:,} jobs, and the cluster allows {limit:,}. {split(key, limit)}"


def _line_breaks(sweep: DictConfig) -> Iterator[str]:
    """Yield an error for each setting of several lines, which submitit would write into a SLURM script as it is."""
    if not is_slurm(sweep.hydra):
        return
    for key in _settings(sweep.hydra):
        value = _resolved(sweep, key)
        if key == "submitit_folder":
            value = os.path.abspath(str(value))
        # A list, such as setup, has commands and no options.
        if sbatch.has_line_break(key) or (isinstance(value, str) and sbatch.has_line_break(value)):
            yield (
                f"{_shown(key, value)!r} has a line break, after which SLURM would run the rest as a command. Write it "
                "on one line; in YAML, use `>-` in place of `|`."
            )


def _written_credentials(config: DictConfig) -> list[str]:
    """Return an error for each option of SLURM that would write a variable's credential into the job's script."""
    keys = [key for key in _settings(config.hydra) if key != "setup" and is_slurm(config.hydra)]
    with _as_current(config):
        return [
            f"hydra.launcher.{key} would write the value of {name} into the job's script. Name only the variable, as "
            f"in export='ALL,{name}', or set it with a line of hydra.launcher.setup."
            for key in keys
            for name in credentials_in(config.hydra.launcher, key)
        ]


def remarks(plan: Plan) -> Iterator[str]:
    """Yield the settings in which some jobs do not get their wish, and the requests that look too large or small."""
    sweep = launcher_for(plan)
    for key in _disputes(plan):
        chosen = sweep.hydra.runtime.choices[key] if key == LAUNCHER else _resolved(sweep, key)
        yield f"The jobs ask for different settings of their launcher, and all get {_shown(key, chosen)}."
    if not is_slurm(sweep.hydra):
        return
    key, size = array_of(sweep.hydra)
    if size > (usual := sbatch.DEFAULT_ARRAY_SIZE) and sbatch.largest_array() is None:
        yield (
            f"This sweep is an array of {size:,} jobs. scontrol did not report the cluster's MaxArraySize, and SLURM "
            f"allows {usual:,} by default. {split(key, usual)}"
        )
    options = sbatch.as_options(_options(sweep.hydra))
    if "gpus_per_node" not in _derived_keys(sweep.hydra):
        options += sbatch.as_options({"gpus_per_node": _resolved(sweep, "gpus_per_node")})
    with suppress(ValueError):  # trainer.devices=auto takes what the job gets
        needs = [resources(job.config) for job in plan.runnable if job.config]
        yield from {warning for each in needs if (warning := sbatch.too_few_gpus(options, each))}


def copies_error(hydra: HydraConf) -> str | None:
    """Return the error for several tasks per job under ``submitit_local``, which gives them no common process group."""
    if not hydra.launcher._target_.endswith("submitit_launcher.LocalLauncher") or hydra.launcher.tasks_per_node <= 1:
        return None
    tasks = hydra.launcher.tasks_per_node
    return (
        f"hydra.launcher.tasks_per_node={tasks} would train {tasks} copies of each run in one folder. With "
        f"submitit_local a job starts its own workers: remove that override and set trainer.devices={tasks}."
    )


def is_slurm(hydra: HydraConf) -> bool:
    """Return whether a launcher submits its jobs to SLURM."""
    return hydra.launcher._target_.endswith("submitit_launcher.SlurmLauncher")


def array_of(hydra: HydraConf) -> tuple[str, int]:
    """Return the sweeper's key that limits the jobs of one submission, and their present number."""
    if is_grid(hydra):
        key, total = "max_batch_size", math.prod(map(len, axes_of(hydra).values()))
    else:
        key, total = "n_jobs", hydra.sweeper.get("n_trials") or 1
    return f"hydra.sweeper.{key}", min(total, hydra.sweeper.get(key) or total)


def split(key: str, limit: int | str) -> str:
    """Return the advice that keeps a sweep's arrays within a limit."""
    return f"Add {key}={limit}, which submits one array after the other."


def _wishes(plan: Plan) -> dict[str, dict[str, Any]]:
    """Return for each setting of the launcher what each job asks for, or only the launchers if they differ."""
    if started_outside() or not plan.runnable:  # the workers of all jobs are running already
        return {}
    if not _are_equal([job.hydra.launcher._target_ for job in plan.runnable]):
        return {LAUNCHER: {job.name: job.hydra.runtime.choices[LAUNCHER] for job in plan.runnable}}
    written = {job.name: _settings(job.hydra) for job in plan.runnable}
    derived = set(DERIVED).intersection(*(_derived_keys(job.hydra) for job in plan.runnable))
    wishes = {}
    for key in {key: None for settings in written.values() for key in settings}:
        if key in derived or LABELS.search(key) or is_local(plan.runnable[0].hydra):
            wishes[key] = {name: settings.get(key) for name, settings in written.items()}
        else:
            wishes[key] = {job.name: _resolved(job.composed, key) for job in plan.runnable}
    return wishes


def _disputes(plan: Plan) -> dict[str, dict[str, Any]]:
    return {key: values for key, values in _wishes(plan).items() if not _are_equal(list(values.values()))}


def _shown(key: str, value: Any) -> str:
    """Return the override that gives all jobs a setting of the launcher."""
    return f"{key}={value}" if key == LAUNCHER else f"hydra.launcher.{key}={'null' if value is None else value}"


def _derived_keys(hydra: HydraConf) -> list[str]:
    """Return the launcher's keys that the user has left to the jobs' configurations."""
    if not is_slurm(hydra) or hydra.runtime.choices[LAUNCHER] == "submitit_slurm":
        return []
    settings = _settings(hydra)
    return [key for key in DERIVED if settings[key] == DERIVED[key]]


def _needs(plan: Plan, hydra: HydraConf) -> dict[str, set[int]]:
    """Return the amounts of each derived key that the jobs need, or what the user's own request leaves of it."""
    if not (keys := _derived_keys(hydra)):
        return {}
    options = _options(hydra)
    given = {key: {0} for key in sbatch.requested_by_user(sbatch.as_options(options))}
    counts = {"nodes": "nodes", "ntasks-per-node": "tasks_per_node"}  # submitit counts a job's tasks from these keys
    given |= {key: {int(options[name])} for name, key in counts.items() if str(options.get(name)).isdecimal()}
    configs = [job.config for job in plan.runnable if job.config]
    return {key: given.get(key) or {resources(config)[key] or 0 for config in configs} for key in keys}


def _options(hydra: HydraConf) -> dict[str, Any]:
    """Return the options of sbatch with which a launcher may replace the derived keys."""
    own = {name: hydra.launcher.get(name) for name in ("gres", "gpus_per_task", "cpus_per_gpu")}
    return {name.replace("_", "-"): value for name, value in (own | dict(hydra.launcher.additional_parameters)).items()}


def _settings(hydra: HydraConf) -> dict[str, Any]:
    """Return a launcher's settings as they are written, with each additional parameter as a key of its own."""
    settings: Any = OmegaConf.to_container(hydra.launcher)
    if isinstance(settings.get("additional_parameters"), dict):
        settings |= {
            f"additional_parameters.{key}": each for key, each in settings.pop("additional_parameters").items()
        }
    return settings


def _resolved(config: DictConfig, key: str) -> Any:
    """Return a setting of the launcher without interpolations; an ellipsis if they cannot be resolved."""
    try:
        with _as_current(config):
            value = OmegaConf.select(config.hydra.launcher, key)
            plain: Any = OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value
            return _with_shell_variables(value, plain) if key == "setup" and plain else plain
    except OmegaConfBaseException:
        return ...


def _set(hydra: HydraConf, key: str, value: Any) -> None:
    if value is not ... and value != _settings(hydra).get(key):
        OmegaConf.update(hydra.launcher, key, value, merge=False, force_add=True)


def _are_equal(values: list[Any]) -> bool:
    return all(value == values[0] for value in values)
