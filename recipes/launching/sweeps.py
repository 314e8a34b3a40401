"""A Hydra callback that checks and configures a sweep before its first job, and lists its failed jobs.

``plan.py`` composes the jobs, ``findings.py`` judges them, and :func:`_apply` alone changes Hydra's configuration.

Patches the class of Hydra's log handler, to keep logs on a mount that cannot append.
"""

import atexit
import os
import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hydra.conf import HydraConf
from hydra.core.utils import JobReturn, JobStatus
from hydra.experimental.callback import Callback
from omegaconf import DictConfig, OmegaConf, read_write
from omegaconf.errors import OmegaConfBaseException

from recipes.configuration.environment import is_credential
from recipes.configuration.folders import check_not_url, with_home
from recipes.configuration.hydra_context import _as_current
from recipes.configuration.hydra_versions import IS_1_3
from recipes.configuration.overrides import _as_typed, override, quoted
from recipes.configuration.settings import flattened
from recipes.launching import findings, search
from recipes.launching.ending import FAILED, Ending, running
from recipes.launching.import_path import export_safe_path
from recipes.launching.launcher import LAUNCHER, launcher_for, settings_for
from recipes.launching.plan import Plan, plan_of, swept_keys
from recipes.launching.preflight import ERRORS
from recipes.storage import trials
from recipes.storage.appends import refuses_appends
from recipes.tracking.logs import LOG, append
from recipes.training import slurm
from recipes.training.ranks import is_first_process

TIME = re.compile(r"\$\{now:[^}]*\}([-_./T ]*\$\{now:[^}]*\})*")
"""The date and the time in the name of a folder."""


class Sweep(Callback):
    """Prepares and concludes every ``--multirun``; ``conf/train.yaml`` registers it.

    Args:
        swept: config keys that vary between the jobs. The callback fills this in, and W&B run names use it.
    """

    def __init__(self, swept: Sequence[str] = ()) -> None:
        self.swept = list(swept)
        self._failed: Path | None = None  # set in a sweep; launchers pickle this object into their jobs
        self._has_batches = False

    def on_run_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Check the run's folder, and let Hydra open its log also on a mount that cannot append.

        Raises:
            SystemExit: if the folder is a URL.
        """
        _copy_no_credentials(config, [config.hydra])
        try:
            with _as_current(config):
                _name_after_job(config, "run")
                _apply(config, _folder_settings(config, "run"))
        except OmegaConfBaseException:  # Hydra reports it when it resolves the folder itself
            return
        except ValueError as error:
            sys.exit(str(error))

    def on_multirun_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Plan the sweep, refuse it or warn of its findings, and configure its sweeper and its launcher.

        Raises:
            SystemExit: if the sweep is refused. Hydra would turn any other exception into a warning.
        """
        try:
            _name_after_job(config, "sweep")
            settings = _folder_settings(config, "sweep")
            plan = plan_of(config)
            if refusals := findings.refusals(plan):
                sys.exit("\n".join(refusals))
            _announce(plan)
            folder = Path(with_home(str(config.hydra.sweep.dir))).absolute()
            os.environ.setdefault("WANDB_RUN_GROUP", f"{folder.parent.name}_{folder.name}")
            launched = launcher_for(plan).hydra
            _apply(config, settings | _sweep_settings(plan, launched), launched)
            _copy_no_credentials(config, [config.hydra, *(job.hydra for job in plan.jobs)])
        except ERRORS as error:
            sys.exit(str(error))
        if launched.launcher._target_.endswith((".JoblibLauncher", "submitit_launcher.LocalLauncher")):
            export_safe_path()
        self.swept, self._failed = swept_keys(config.hydra), folder / FAILED
        self._has_batches = bool(config.hydra.sweeper.get("max_batch_size"))
        shutil.rmtree(self._failed, ignore_errors=True)
        folders = plan.folders or [folder]
        ending = Ending(config, self._failed, folders, _joined_study(config.hydra, folders))
        running[:] = [ending]
        atexit.register(ending.conclude)  # Hydra skips on_multirun_end if a job has failed

    def on_job_end(self, config: DictConfig, job_return: JobReturn, **kwargs: Any) -> None:
        """Write a failed job's error to its log and to the sweep's list."""
        hydra, error = config.hydra, job_return._return_value  # the public property raises the error
        if job_return.status != JobStatus.FAILED or not isinstance(error, Exception):  # Hydra 1.4 reports Ctrl-C too
            return
        log = Path(hydra.runtime.output_dir, LOG)
        append(log, f"Failed: {error}")
        if self._failed is None:
            return
        swept = [each for each in _as_typed(hydra.overrides.task) if each.lstrip("+~").partition("=")[0] in self.swept]
        summary = (str(error).strip() or type(error).__name__).replace(":\n", ": ", 1).splitlines()[0]
        path = self._failed / str(hydra.job.num)
        path.parent.mkdir(parents=True, exist_ok=True)
        # The first rank to fail has the cause.
        with suppress(FileExistsError), path.open("x", encoding="utf-8") as file:
            file.write(f"#{hydra.job.num} {' '.join(swept)}\n    {summary}\n    Log: {log}\n")
        if self._has_batches:  # Hydra would start no further batch; on_multirun_end fails in its place
            job_return.status, job_return.return_value = JobStatus.COMPLETED, None

    def on_multirun_end(self, config: DictConfig, **kwargs: Any) -> None:
        """Exit with an error if a job has failed in one of several batches."""
        if self._has_batches and self._failed and self._failed.exists():
            sys.exit(1)


def _announce(plan: Plan) -> None:
    """Print what the jobs' data hold, and one warning with all findings."""
    if not is_first_process():
        return
    for line in dict.fromkeys(line for job in plan.runnable for line in job.data):
        print(f"# {line}", flush=True)
    if remarks := findings.remarks(plan):
        print("Warning: " + "\n".join(remarks), file=sys.stderr, flush=True)


def _copy_no_credentials(config: DictConfig, sections: Sequence[HydraConf]) -> None:
    """Take credentials out of ``hydra.job.env_copy``, whose values Hydra saves. Each job has the variables anyway."""
    names = {name for hydra in sections for name in hydra.job.env_copy}
    if hidden := {name for name in names if is_credential(name, os.environ.get(name, ""))}:
        with read_write(config.hydra):
            for name in hidden.intersection(config.hydra.job.env_copy):
                config.hydra.job.env_set[name] = f"${{oc.env:{name}}}"
        _apply(config, {"job.env_copy": sorted(names - hidden)})


def _name_after_job(config: DictConfig, section: str) -> None:
    """In a SLURM job, replace the time in a project's ``hydra.run.dir`` or ``hydra.sweep.dir`` by the job's name.

    A requeued job would otherwise start at step 0 in a new folder. The built-in folders have that name already.
    """
    if not slurm.in_job() or slurm.FOLDER_NAME not in os.environ:
        return
    folder = _spelled_out(OmegaConf.to_container(config), f"hydra.{section}.dir")
    if TIME.search(folder) and slurm.FOLDER_NAME not in folder:
        _apply(config, {f"{section}.dir": TIME.sub(os.environ[slurm.FOLDER_NAME], folder)})


def _spelled_out(written: Any, key: str, depth: int = 8) -> str:
    """Return a key's value as it is written, with the keys that it refers to filled in if they lead to the time."""

    def filled_in(reference: re.Match[str]) -> str:
        value = _spelled_out(written, reference[1], depth - 1) if depth else ""
        return value if TIME.search(value) else reference[0]

    return re.sub(r"\$\{([\w.]+)\}", filled_in, str(dict(flattened(written)).get(key)))


def _folder_settings(config: DictConfig, section: str) -> dict[str, Any]:
    """Return the settings that expand a ``~`` in ``hydra.run.dir`` or ``hydra.sweep.dir``, and keep its log writable.

    Raises:
        ValueError: if the folder is a URL.
    """
    folder, settings = str(config.hydra[section].dir), {}
    check_not_url(folder, f"hydra.{section}.dir")
    if with_home(folder) != folder:
        unresolved: Any = OmegaConf.to_container(config.hydra[section])
        settings[f"{section}.dir"] = os.path.expanduser(unresolved["dir"])
    key = "job_logging.handlers.file.class"
    if OmegaConf.select(config.hydra, key) == "logging.FileHandler" and refuses_appends(Path(with_home(folder))):
        settings[key] = "recipes.tracking.logs._FileHandler"
    return settings


def _sweep_settings(plan: Plan, launched: HydraConf) -> dict[str, Any]:
    """Return the keys below ``hydra`` that the sweeper, the launcher and the jobs of a plan need."""
    hydra = plan.sweep.hydra
    settings: dict[str, Any] = {"callbacks.sweep.swept": swept_keys(hydra)}
    if any(job.hydra.sweeper._target_ != hydra.sweeper._target_ for job in plan.jobs):
        settings["sweeper._target_"] = hydra.sweeper._target_  # else a job of a grid would take itself for a trial
    settings |= search.settings_for(plan.sweep, [job.composed for job in plan.jobs])
    return settings | {f"launcher.{key}": value for key, value in settings_for(plan, launched).items()}


def _apply(config: DictConfig, settings: Mapping[str, Any], launched: HydraConf | None = None) -> None:
    """Change Hydra's configuration.

    Args:
        config: the configuration of the run or the sweep.
        settings: keys below ``hydra``. They also become overrides of the jobs, which Hydra composes again.
        launched: a ``hydra`` section whose launcher replaces the sweep's.
    """
    hydra = config.hydra
    with read_write(hydra):
        if launched is not None:
            hydra.launcher = launched.launcher
            hydra.runtime.choices[LAUNCHER] = launched.runtime.choices[LAUNCHER]
        for key, value in settings.items():
            OmegaConf.update(hydra, key, value, merge=False)
            if isinstance(value, list):
                word = f"++hydra.{key}=[{','.join(map(quoted, value))}]"
            else:
                word = override(f"++hydra.{key}", "null" if value is None else value)
            if key != "launcher.setup" or not IS_1_3:  # only Hydra 1.4 needs the script in the jobs as well
                hydra.overrides.hydra.append(word)


def _joined_study(hydra: HydraConf, folders: Sequence[Path]) -> Any:
    """Return a search's stored study, after adding this command's folders to it and saying what it continues."""
    if not is_first_process() or (study := trials.stored_study(hydra)) is None:
        return None
    trials.add_folders(study, folders)
    if finished := len(trials.trials_in(study, "COMPLETE")):
        print(f"# The study has {finished} finished trials, to which this command adds {hydra.sweeper.n_trials}.")
        if OmegaConf.select(hydra.sweeper, "sampler.seed") is not None:
            print("# With the hydra.sweeper.sampler.seed of an earlier command, it may draw the same trials again.")
    return study
