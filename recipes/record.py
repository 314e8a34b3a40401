"""What is left of a finished run: ``result.json`` in its folder."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from inspect import signature
from pathlib import Path
from typing import Any, Literal, get_type_hints

from recipes.config import check_value
from recipes.earlier import with_current_names
from recipes.lines import read_json

FILE = "result.json"

METRICS = Path("csv", "metrics.csv")
"""What the CSV logger writes, in a run's folder."""

SWEPT = ("sync_every", "slow_momentum")
"""Numbers of a record that sweeps are over."""

GROUPS = ("data", "model", "optimizer", "schedule", "strategy", "trainer", "callbacks")
"""Parts of a configuration that decide what a run comes to."""

IRRELEVANT = {
    *("data.seed", "data.cache", "data.text.cache", "data.download", "data.num_workers", "strategy.log_syncs"),
    *("trainer.enable_progress_bar", "trainer.enable_model_summary", "trainer.log_every_n_steps"),
    "trainer.default_root_dir",
}
"""What does not, in these parts."""

WATCHERS = {"Progress", "ModelCheckpoint", "LearningRateMonitor", "DeviceStatsMonitor", "TQDMProgressBar"}
"""Callbacks that change nothing."""

PLACES = ("data.root", "data.path")
"""Files and folders, which machines have in different places: the name counts."""


def settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """What makes a run another one than others: all that has been configured, but for the seed and what only looks on.

    Args:
        config: a resolved configuration.

    Returns:
        Values by their place, such as ``optimizer.lr``; without null, as options that come later are null at first.
    """
    folder = config["run"]["folder"]
    found = with_current_names(dict(entry for group in GROUPS for entry in _settings(group, config[group])))
    return {key: value.replace(folder, ".") if isinstance(value, str) else value for key, value in found.items()}


def _settings(place: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping):
        if str(value.get("_target_")).rpartition(".")[2] not in WATCHERS:
            for name, inner in value.items():
                yield from _settings(f"{place}.{name}", inner)
    elif place not in IRRELEVANT and value is not None:
        yield place, Path(value).name if place in PLACES else value


def differing(had: Mapping[str, Any], wanted: Mapping[str, Any]) -> list[str]:
    """The settings in which a run, perhaps of an older version, is another one than is wanted.

    An option that the older version did not know had the value that it has by default.
    """
    had = {key: default_of(wanted, key) for key in wanted if key not in had} | {**had}
    return [key for key in {**wanted, **had} if had.get(key, ...) != wanted.get(key, ...)]


def default_of(config: Mapping[str, Any], key: str) -> Any:
    """What a setting is where nobody names it; None if nothing says so."""
    place, _, name = key.rpartition(".")
    target = config.get(f"{place}._target_")
    if target is None:
        return None
    from hydra.utils import get_object  # here, as what it gets brings torch

    with suppress(ValueError):  # written in C
        if name in (parameters := signature(get_object(target)).parameters):
            return parameters[name].default
    return None


@dataclass(frozen=True)
class Record:
    """A finished run.

    Attributes:
        experiment: file of ``conf/experiment``; None if there was none.
        label: file of ``conf/strategy``.
        algorithm: the configuration as Python prints it.
        data: file of ``conf/data``.
        model: file of ``conf/model``.
        overrides: what the command line changed.
        options: what it gave Hydra itself, such as ``--config-dir=mine``.
        settings: see :func:`settings`; None in older records.
        command: that made the run, if it was not ``recipes.train``.
        seed: of everything random.
        metric: name of the measure.
        mode: ``"max"`` if more is better, ``"min"`` if less is.
        value: the measure at the end; accuracies are in percent.
        steps: optimizer steps of each worker.
        epochs: passes over the data.
        workers: number of workers.
        seconds: of training, without validation.
        ms_per_step: milliseconds of training per step.
        mb_sent: megabytes (10^6 bytes) that one worker sent.
        parameters: number of the model's parameters.
        sync_every: optimizer steps between meetings; None if there is no such number.
        slow_momentum: SlowMo's beta; None if there is none.
        versions: of packages, and the code's commit.
        paper: which row of which paper this stands for, as the experiment's file says it.
    """

    experiment: str | None
    label: str
    algorithm: str
    data: str
    model: str
    overrides: list[str]
    seed: int
    metric: str
    mode: Literal["max", "min"]
    value: float
    steps: int
    epochs: int
    workers: int
    seconds: float
    ms_per_step: float
    mb_sent: float
    parameters: int
    sync_every: int | None = None
    slow_momentum: float | None = None
    versions: dict[str, str | None] = field(default_factory=dict)
    paper: dict[str, Any] | None = None
    options: list[str] = field(default_factory=list)
    settings: dict[str, Any] | None = None
    command: str | None = None
    finished: float | None = field(default=None, compare=False)  # Unix time of the first write; survives copying

    def write(self, folder: str | Path) -> None:
        """Write the file, whole or not at all."""
        path = Path(folder) / FILE
        path.parent.mkdir(parents=True, exist_ok=True)
        part = path.with_suffix(".part")
        part.write_text(json.dumps(asdict(self) | {"finished": self.finished or time.time()}, indent=2) + "\n")
        os.replace(part, path)

    @classmethod
    def read(cls, folder: str | Path) -> Record:
        """Read the file of a run's folder.

        Raises:
            FileNotFoundError: if the run has not finished.
            ValueError: if the file is not such a record.
        """
        path = Path(folder) / FILE
        values = read_json(path)
        known = get_type_hints(cls)
        try:
            for name in values.keys() & known:
                check_value(name, values[name], known[name])
            if values.get("settings"):  # older versions recorded some of these
                values["settings"] = {key: value for key, value in values["settings"].items() if key not in IRRELEVANT}
                values["settings"] = with_current_names(values["settings"])
            return cls(**{name: value for name, value in values.items() if name in known})
        except (AttributeError, TypeError, ValueError) as error:
            raise ValueError(f"{path} is not the record of a run: {error}.") from None
