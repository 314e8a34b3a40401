"""One run of a table: its command line, and whether it has finished or can resume."""

import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from recipes.configuration.composition import compose_run, compose_with_hydra, settings_of
from recipes.configuration.credentials import masked_words
from recipes.configuration.overrides import override
from recipes.configuration.settings import _is_trial, differing, settings
from recipes.configuration.simulated import resolved
from recipes.launching.data_of_command import other_data_of_command
from recipes.launching.kept_settings import earlier_runs, with_kept_settings
from recipes.storage.migrations.values import why_not_comparable
from recipes.storage.record import FILE, Record
from recipes.storage.run_folder import CHECKPOINTS, has_checkpoint, saved_config

MAX_LISTED = 5
"""Maximum number of differing settings that an error lists."""

IGNORED_KEYS = ("hydra", "ckpt_path", "weights_only", "check_data", "callbacks", "logger", "--config-dir")
"""Top-level keys whose overrides do not affect a run's result."""


@dataclass(frozen=True)
class Job:
    """One run of a table.

    Attributes:
        name: name made of the table, the row and the seed.
        folder: the run's output folder.
        overrides: config overrides for ``slowmo-train``.
        keeps_settings: whether its row may keep earlier defaults. The trials of a search must all have the same.
    """

    name: str
    folder: Path
    overrides: tuple[str, ...]
    keeps_settings: bool = False

    @property
    def done(self) -> bool:
        """Whether the run has finished. A trial with other settings does not count, and the run will supersede it.

        Raises:
            SystemExit: if it finished with other settings, or its record is damaged.
        """
        if not (self.folder / FILE).is_file():
            return False
        try:
            record = Record.read(self.folder)
        except ValueError as error:
            sys.exit(str(error))
        had = record.settings or (settings(config) if (config := _saved_config(self.folder)) else None)
        if _is_trial(had) and differing(had or {}, settings_of(self.overrides)):
            return False
        if had is None:  # its overrides are all that is known
            self._require_equal(_by_key(record.overrides), _by_key(masked_words(self.overrides)))
        else:
            self._require_equal(had, self._wanted(had))
        return True

    @property
    def outcome(self) -> str:
        """The result of a finished run, in a few words."""
        record = Record.read(self.folder)
        return f"{record.metric} {record.value:.4g} after {record.steps} steps, {record.seconds:.0f} s"

    def resuming(self) -> Job:
        """Return the job after checking that an interrupted run in its folder has the same settings.

        ``slowmo-train`` resumes by itself if the folder has the run's configuration; otherwise ``ckpt_path`` is added.

        Raises:
            SystemExit: if the interrupted run has other settings.
        """
        last = self.folder / CHECKPOINTS / "last.ckpt"
        if not has_checkpoint(self.folder):
            return self
        if config := _saved_config(self.folder):
            if not _is_trial(settings(config)):
                self._require_equal(settings(config), self._wanted(settings(config)))
        elif last.exists():
            return replace(self, overrides=(*self.overrides, override("ckpt_path", last)))
        return self

    @property
    def kept(self) -> str:
        """The end of a sentence that lists the earlier defaults which the run keeps; empty if there are none."""
        if not any(earlier_runs(self.folder, None, keeps_finished=True)):
            return ""
        return with_kept_settings(resolved(composed(self)), keeps_finished=True)[1]

    def _wanted(self, had: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the settings that the run would train with, in a folder whose run had some settings."""
        wanted = settings_of(self.overrides)
        if not self.keeps_settings or had == wanted:
            return wanted
        kept: Any = OmegaConf.to_container(with_kept_settings(resolved(composed(self)), keeps_finished=True)[0])
        return settings(kept)

    def _require_equal(self, had: Mapping[str, Any], wanted: Mapping[str, Any]) -> None:
        if reason := why_not_comparable(had, wanted):
            sys.exit(f"{self.folder} has a run {reason}. Remove it, or use another --folder.")
        if other := differing(had, wanted)[:MAX_LISTED]:
            has, wants = (", ".join(f"{k}={of[k]}" if k in of else f"no {k}" for k in other) for of in (had, wanted))
            sys.exit(
                f"{self.folder} has a run with {has}; this command has {wants}. Remove it, or use another --folder."
            )
        if data := other_data_of_command(self.folder, _saved_config(self.folder), self.overrides):
            sys.exit(f"{data} Remove it, or use another --folder.")

    def train(self, *more: str) -> list[str]:
        """Return the Python arguments that train this run."""
        folder = override("hydra.run.dir", self.folder)
        return ["-m", "lightning_slowmo.commands.slowmo_train", *self.overrides, *more, folder]


def _saved_config(folder: Path) -> dict[str, Any] | None:
    try:
        return saved_config(folder)
    except ValueError as error:
        sys.exit(str(error))


def composed(job: Job) -> DictConfig:
    """Return a job's configuration as ``slowmo-train`` would compose it, with ``${hydra:...}`` filled in."""
    return compose_run(job.overrides, job.folder)


def with_hydra_section(job: Job) -> DictConfig:
    """Return a job's configuration with the ``hydra`` section that it has while it runs."""
    return compose_with_hydra(job.overrides, job.folder)


def _by_key(overrides: Iterable[str]) -> dict[str, str]:
    parts = (each.partition("=") for each in overrides)
    return {name: value for name, _, value in parts if name.partition(".")[0] not in IGNORED_KEYS}
