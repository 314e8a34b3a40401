"""The record of a finished run: ``result.json`` in its folder."""

import json
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Literal, get_type_hints

from recipes.configuration.config import check_value
from recipes.configuration.credentials import masked_overrides
from recipes.storage.migrations.values import record as upgraded
from recipes.storage.run_files import read_json, reading

FILE = "result.json"

METRICS = Path("csv", "metrics.csv")
"""The CSV logger's file, relative to a run's folder."""

SUPERSEDED = "superseded"
"""Subfolder of a run's folder that keeps the files of previous runs there. Reports skip it."""

SWEPT = ("sync_every", "slow_momentum")
"""Numeric fields of a record that reports can plot a sweep over."""

_type_hints: Callable[[Any], dict[str, Any]] = cache(get_type_hints)  # evaluating them takes longer than a read


def validation_counterpart(metric: str) -> str:
    """Return ``val/loss`` for ``test/loss`` and ``val_acc`` for ``test_acc``; other names are returned unchanged."""
    return re.sub("^test", "val", metric)


def mode_of(metric: str) -> str | None:
    """Return ``"min"`` or ``"max"`` if a metric's name shows which values are better, and None otherwise."""
    lower, higher = metric.endswith(("loss", "nll", "perplexity")), metric.endswith(("accuracy", "acc", "bleu"))
    return "min" if lower else "max" if higher else None


@dataclass(frozen=True)
class Part:
    """An earlier part of a run, from whose checkpoint it has resumed with other settings or another seed.

    Attributes:
        step: the optimizer step at which the part ended; None if it is unknown.
        settings: the part's settings; None if they are unknown.
        seed: its random seed; None if it is unknown.
        label: its file of ``conf/strategy``; None if it is unknown.
        arguments: its arguments of ``slowmo-train``; None if they are unknown.
        checkpoint: the checkpoint that ended it, if its arguments are unknown.
    """

    step: int | None = None
    settings: dict[str, Any] | None = None
    seed: int | None = None
    label: str | None = None
    arguments: list[str] | None = None
    checkpoint: str | None = None


def command_of(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a :class:`Part` that say how the run of a resolved configuration was started."""
    run = config["run"]
    return {"label": run.get("strategy"), "arguments": [*run.get("options", ()), *masked_overrides(config)]}


@dataclass(frozen=True)
class Record:
    """A finished run.

    Attributes:
        experiment: file of ``conf/experiment``; None if there was none.
        label: file of ``conf/strategy``.
        algorithm: ``repr`` of the algorithm.
        data: file of ``conf/data``.
        model: file of ``conf/model``.
        overrides: config overrides of the command line.
        options: Hydra's own command-line options, such as ``--config-dir=mine``.
        settings: see :func:`recipes.configuration.settings.settings`; None in older records.
        command: the command that made the run, if it was not ``slowmo-train``.
        seed: random seed.
        metric: name of the metric.
        mode: ``"max"`` if higher is better, ``"min"`` if lower is.
        value: final value of the metric; accuracies are in percent.
        steps: optimizer steps of each worker.
        epochs: passes over the data.
        workers: number of workers.
        seconds: training time, without validation.
        ms_per_step: milliseconds of training per step.
        mb_sent: megabytes (10^6 bytes) that one worker sent.
        parameters: number of the model's parameters.
        sync_every: optimizer steps between syncs; None if the interval is not a constant.
        slow_momentum: SlowMo's beta; None if there is none.
        versions: package versions, and the code's commit.
        paper: the paper and table row that the experiment reproduces, from its config file.
        payload_mb: the part of ``mb_sent`` in the algorithm's own messages; None in older records.
        metrics: final values of all logged metrics; empty in older records.
        inventory: the sizes of the data, see :mod:`recipes.configuration.inventory`; None in older records.
        parts: the run's earlier parts, oldest first; None in older records.
        device: the hardware that finished the run; None in older records.
        data_paths: the paths among the data settings, by config key; None in older records.
        data_fingerprint: a hash of the data's content; None in older records, and for a custom data module without
            such a path.
        data_files: signatures of the files at the data paths, see :mod:`recipes.storage.data_files`; None in older
            records, and if the fingerprint of a built-in module covers everything.
        code: digests of the user's code by config key, see :mod:`recipes.configuration.own_code`; None in older
            records.
        steps_per_sync: the counted steps between two syncs. This and the next two are None in older records, for DDP
            and its hook, and for sharded workers.
        messages_per_sync: the sequential messages of a sync, as the algorithm states them.
        overlap_steps: the steps that overlap with a sync, likewise.
        earlier_digests: for each digest that 0.20 has given the same code, today's; None in older records.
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
    payload_mb: float | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    finished: float | None = field(default=None, compare=False)  # Unix time of the first write; survives copying
    inventory: dict[str, int | str] | None = None
    parts: list[Part] | None = None
    device: str | None = None
    data_paths: dict[str, str] | None = None
    data_fingerprint: str | None = None
    data_files: dict[str, list[str]] | None = None
    code: dict[str, str] | None = None
    steps_per_sync: float | None = None
    messages_per_sync: float | None = None
    overlap_steps: float | None = None
    earlier_digests: dict[str, str] | None = None

    @property
    def first_seed(self) -> int:
        """The seed with which the run began. Runs that share it are not independent."""
        first = self.parts[0].seed if self.parts else None
        return self.seed if first is None else first

    def write(self, folder: str | Path) -> None:
        """Write ``result.json``, atomically if its mount can rename."""
        from lightning_slowmo.checkpoints.mounts import replacing  # the package imports torch

        text = json.dumps(asdict(self) | {"finished": self.finished or time.time()}, indent=2)
        with replacing(Path(folder, FILE)) as file:
            file.write(f"{text}\n".encode())

    @classmethod
    def read(cls, folder: str | Path) -> Record:
        """Read ``result.json`` in a run's folder.

        Raises:
            FileNotFoundError: if the run has not finished.
            recipes.storage.run_files.DamagedFile: if the file is not a valid record.
        """
        path = Path(folder) / FILE
        values = read_json(path)
        known = _type_hints(cls)
        with reading(path):
            for name in values.keys() & known:
                check_value(name, values[name], known[name])
            values = upgraded(values)
            if values.get("parts"):
                values["parts"] = [Part(**part) for part in values["parts"]]
            return cls(**{name: value for name, value in values.items() if name in known})
