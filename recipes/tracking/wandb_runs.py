"""Names a W&B run, keeps its id when training resumes, and closes it with its summary and the right status.

Patches ``sys.argv`` while a run starts, since W&B uploads the command with any credential in it.
"""

import hashlib
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

from omegaconf import DictConfig, OmegaConf

from recipes.configuration import credentials, environment
from recipes.configuration.overrides import _as_typed, repeatable, rounded
from recipes.storage.record import Record
from recipes.tracking import wandb_outages
from recipes.tracking.logs import in_table

ID_FILE = "wandb/run_id"
"""The file in a run's folder with its W&B id. The names of W&B's own folders may be those of refused starts."""

VARIABLES = {"name": "WANDB_NAME", "id": "WANDB_RUN_ID"}
"""W&B's environment variables for the arguments that the recipes derive. W&B reads them if no argument is given."""

SUMMARY = ("ms_per_step", "seconds", "steps", "epochs", "workers", "parameters", "mb_sent", "payload_mb")
"""The fields of a record that a run's summary has, besides the final metrics."""


def capture_console(config: DictConfig) -> None:
    """Import W&B if a run uses it. It captures the streams of that moment, which must lie behind the run's own log."""
    if any(node._target_.endswith(".WandbLogger") for node in (config.logger or {}).values()):
        with suppress(ImportError):  # the logger says what to install
            import_module("wandb")


def logger_arguments(config: DictConfig, continues: bool, given: DictConfig | None = None) -> dict[str, Any]:
    """Return the ``name`` and ``id`` for a ``WandbLogger``, except those that the configuration or W&B's variables set.

    With ``WANDB_TAGS``, the result also removes the default ``tags``. In a sweep or a table, ``WANDB_RUN_ID`` is the
    beginning of each run's own id.

    Args:
        config: the resolved configuration.
        continues: whether the run continues the one in its folder, and therefore reuses its W&B id.
        given: the logger's configuration; None for ``logger.wandb``.
    """
    arguments: dict[str, Any] = {"name": run_name(config)}
    parts = Path(config.run.folder, "wandb").glob("*run-*-*")  # such as offline-run-20250131_120000-1a2b3c4d
    if continues and (file := Path(config.run.folder, ID_FILE)).is_file():
        arguments["id"] = file.read_text()
    elif continues and (started := sorted(path.name.partition("run-")[2] for path in parts)):
        arguments["id"] = started[-1].partition("-")[2]
    given = given or (config.logger or {}).get("wandb") or DictConfig({})
    chosen = [key for key, variable in VARIABLES.items() if given.get(key) is not None or os.environ.get(variable)]
    is_one_of_many = in_table() or config.run.get("swept")
    if is_one_of_many and given.get("id") is None and (shared := os.environ.get(VARIABLES["id"])):
        arguments.setdefault("id", f"{shared}-{_digest(config)}")
        chosen.remove("id")
    arguments = {key: value for key, value in arguments.items() if key not in chosen}
    has_default_tags = list(given.get("tags") or ())[1:] == [config.run.data, config.run.model]  # after the strategy
    if has_default_tags and os.environ.get("WANDB_TAGS"):
        arguments["tags"] = None
    return arguments


def _digest(config: DictConfig) -> str:
    """Return a text that differs between the runs of a sweep or a table, and stays when their command is repeated."""
    words = [Path(config.run.folder).name, *repeatable(_as_typed(config.run.overrides))]
    return hashlib.sha256(repr(words).encode()).hexdigest()[:8]


def run_name(config: DictConfig) -> str:
    """Return a name such as ``slowmo_lr_0.05_seed_1``: the row, swept keys, overrides of the algorithm, the seed."""
    run = config.run
    swept = set(run.get("swept", ()))
    row = run.experiment or run.strategy
    parts = [row.replace("/", "_") if "experiment" in swept else row.rpartition("/")[2]]
    plain: Any = OmegaConf.to_container(config)
    for override in credentials.masked_overrides(plain):
        key, _, value = override.lstrip("+~").partition("=")
        if key == "strategy":
            parts += [value] if run.experiment else []
        elif key not in ("experiment", "seed") and (key in swept or key.startswith("strategy.algorithm.")):
            parts += [key.rpartition(".")[2], rounded(value).strip("'\"")]
    return "_".join([*parts, f"seed_{config.seed}"]).replace("${", "{")  # Hydra would resolve it for the logger


def _of_wandb(loggers: Sequence[Any]) -> list[Any]:
    """Return the W&B loggers of either Lightning package."""
    return [logger for logger in loggers if any(base.__name__ == "WandbLogger" for base in type(logger).__mro__)]


def save_id(loggers: Sequence[Any], folder: str) -> None:
    """Keep the id of a started W&B run in the run's folder. Rank 0 only."""
    for logger in _of_wandb(loggers):
        if not logger.experiment.disabled:
            Path(folder, ID_FILE).parent.mkdir(exist_ok=True)
            Path(folder, ID_FILE).write_text(logger.experiment.id)


def summarize(loggers: Sequence[Any], record: Record) -> None:
    """Put a finished run's metrics, total cost and data sizes into its W&B summary. Rank 0 only."""
    cost = {name: getattr(record, name) for name in SUMMARY}
    data = {f"data/{name}": value for name, value in (record.inventory or {}).items()}
    for logger in _of_wandb(loggers):
        logger.experiment.summary.update(record.metrics | cost | data)


def mark_preempting(loggers: Sequence[Any]) -> None:
    """Make W&B show a run as preempted, and not as failed, if it ends before it has finished."""
    for logger in _of_wandb(loggers):
        logger.experiment.mark_preempting()


@contextmanager
def closing(loggers: Sequence[Any]) -> Iterator[None]:
    """Start the W&B runs among a Trainer's loggers, and finish them on exit: as failed or preempted after an exception.

    Lightning leaves them open, and worker processes exit without running W&B's ``atexit`` hook.
    """
    exit_code = 1
    own = _of_wandb(loggers)
    for options in (getattr(logger, "_wandb_init", {}) for logger in own):
        if options.get("anonymous") is None:  # Lightning always passes it, and W&B warns of it in every run
            options.pop("anonymous", None)
    command = credentials.masked_words(environment.redacted(word, only_credentials=True) for word in sys.argv)
    with patch.object(sys, "argv", command):
        runs = [wandb_outages.start(logger) for logger in own]
    try:
        yield
        exit_code = 0
    finally:
        for run in runs:
            handler = signal.signal(
                signal.SIGTERM, signal.SIG_IGN
            )  # the launcher sends it once another rank has failed
            try:
                wandb_outages.finish(run, exit_code)
            finally:
                signal.signal(signal.SIGTERM, handler)
