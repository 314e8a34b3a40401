"""One run of a table: its command line, and whether it has finished or can resume."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from omegaconf import DictConfig

from recipes.compat.earlier import EARLIER_WARM_UP, ENDLESS_WARM_UP
from recipes.configuration.composition import HYDRA_KEY, compose_run, compose_with_hydra, settings_of  # noqa: F401
from recipes.configuration.overrides import override
from recipes.configuration.settings import IRRELEVANT, PLACES, _is_trial, default_of, differing, settings
from recipes.storage._other_data import other_data_of_command
from recipes.storage.record import FILE, Record
from recipes.storage.run_folder import CHECKPOINTS, has_checkpoint, saved_config, started_by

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
    """

    name: str
    folder: Path
    overrides: tuple[str, ...]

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
        if had is None:  # an old run without a logger recorded only its overrides
            self._require_equal(_by_key(record.overrides), _by_key(self.overrides))
        else:
            self._require_equal(had, settings_of(self.overrides))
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
                self._require_equal(settings(config), settings_of(self.overrides))
        elif last.exists():
            return replace(self, overrides=(*self.overrides, override("ckpt_path", last)))
        return self

    def _require_equal(self, had: Mapping[str, Any], wanted: Mapping[str, Any]) -> None:
        if had.get(EARLIER_WARM_UP) == ENDLESS_WARM_UP and EARLIER_WARM_UP not in wanted:  # as in a search
            sys.exit(
                f"{self.folder} has a run of version 0.10 or earlier, whose warm-up never ended, so that it trained "
                "below its stated learning rate. Remove it, or use another --folder."
            )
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
        return ["-m", "lightning_slowmo_commands.slowmo_train", *self.overrides, *more, folder]


def legacy_overrides(folder: Path, overrides: Iterable[str]) -> tuple[str, ...]:
    """Return the overrides that keep the settings of a row that an older version started.

    Options that the older version lacked keep the value that it implied. Options that the command line does not set
    keep their old value, even if ``conf/`` has changed.

    Args:
        folder: the row's folder, with one subfolder per seed.
        overrides: config overrides of the row's runs.
    """
    configs = [saved for run in sorted(folder.glob("seed_*")) if (saved := _saved_config(run))]
    configs = [config for config in configs if not _is_trial(settings(config))]
    if not configs:
        return ()
    return _keeping(next(filter(_is_older, configs), configs[0]), tuple(overrides))


def with_legacy_settings(config: DictConfig) -> DictConfig:
    """Return a composed configuration with the settings of the run that an older version started in its folder.

    This applies only to the same command with built-in files: a change in a custom file is the user's own.
    """
    saved, overrides = saved_config(Path(config.run.folder)), list(config.run.overrides)
    if saved is None or config.run.options or saved["run"]["overrides"] != overrides or not _is_older(saved):
        return config
    if not (kept := _keeping(saved, tuple(overrides))):
        return config
    print(f"This run keeps the settings of the older version that started it: {' '.join(kept)}")
    legacy = composed(Job("", Path(config.run.folder), (*overrides, *kept)))
    legacy.run.overrides = overrides
    return legacy


def _is_older(config: dict[str, Any]) -> bool:
    """Return whether an older version started the run of a saved configuration."""
    from lightning_slowmo import __version__  # imports torch

    return started_by(config)["version"] != __version__


def _keeping(config: dict[str, Any], overrides: tuple[str, ...]) -> tuple[str, ...]:
    """Return the overrides that keep the settings of a saved configuration."""
    overrides = (*overrides, f"seed={config['seed']}")
    had, wanted, given = settings(config), settings_of(overrides), _by_key(overrides)
    older = _is_older(config) and _comparable(started_by(config)["overrides"]) == _comparable(overrides)
    kept = []
    if "strategy.algorithm._target_" in had and "strategy.algorithm._target_" not in wanted and "strategy" not in given:
        kept.append("++strategy.use_ddp=false")  # an all-reduce baseline of 0.7 or earlier
        wanted = settings_of((*overrides, *kept))
    if warm_up := had.pop(EARLIER_WARM_UP, None):
        kept.append(f"++{EARLIER_WARM_UP}={warm_up}")
    for key in {**wanted, **had}:
        was = had[key] if key in had else default_of(wanted, key)
        if was is not None and was != wanted.get(key) and key not in given and (older or key not in had):
            kept.append(override(key, was))
        elif older and key not in had and key not in given and _is_null(config, key):
            kept.append(f"{key}=null")
    return tuple(kept)


def _is_null(config: Any, key: str) -> bool:
    """Return whether a saved configuration has a dotted key, with the value null."""
    for name in key.split("."):
        config = config.get(name, ...) if isinstance(config, dict) else ...
    return config is None


def _comparable(overrides: Iterable[str]) -> dict[str, str]:
    """Return overrides by key, without those that depend on the seed or the machine."""
    given = {key: value for key, value in _by_key(overrides).items() if key != "seed" and key not in IRRELEVANT}
    return {key: Path(value.strip("'\"")).name if key in PLACES else value for key, value in given.items()}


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
