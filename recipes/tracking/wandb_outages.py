"""Starts and finishes W&B runs within a time limit, so that a server that is away or refuses a run never ends training.

In between, W&B's own process uploads in the background, and writes everything to disk as well.

Patches the W&B logger's settings and its upload of checkpoints.
"""

import os
import secrets
import shlex
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from lightning.fabric.utilities.rank_zero import rank_zero_only, rank_zero_warn

TIMEOUTS = {"init_timeout": 20.0, "finish_timeout": 30.0}
"""Seconds that W&B gets to start a run, not counting its login, and to upload the rest of it at the end."""

NOT_UPLOADED = "not_uploaded"
"""An empty file in the W&B folder of each start whose logs the server has missed."""

DELETED = "previously created and deleted"
"""How the server refuses the id of a deleted run, which can never be used again."""


def start(logger: Any) -> Any:
    """Start the run of a ``WandbLogger``, and return it. It is offline, with a warning, if the server does not take it.

    Raises:
        wandb.Error: if not even an offline run starts, as with an invalid project name.
    """
    import wandb

    options = logger._wandb_init
    mode = "offline" if logger._offline else options.get("mode") or os.environ.get("WANDB_MODE")
    if mode in ("offline", "dryrun", "disabled") or getattr(rank_zero_only, "rank", 0) != 0:
        return logger.experiment
    options["settings"] = _with_timeouts(options.get("settings") or {})
    if logger._log_model:
        logger._scan_and_log_checkpoints = partial(_log_checkpoints, logger)
    # The server appends what it gets, so an earlier start that came last would replace the summary with an old one.
    if _waiting_for_upload(Path(options["dir"] or ".", "wandb"), options["id"] or os.environ.get("WANDB_RUN_ID")):
        return _start_offline(logger, "W&B has yet to get the logs of this run's previous start")
    for is_retry in (False, True):
        try:
            return logger.experiment
        except (wandb.Error, TimeoutError) as error:
            cause = _one_line(error)
        wandb.teardown()  # W&B's process would keep the id in use
        os.environ.pop("WANDB_SERVICE", None)  # as would that of a parent process
        if is_retry or DELETED not in cause:
            break
        options["id"] = _new_id()
        rank_zero_warn(f"This run has been deleted from W&B, so it continues there with the id {options['id']}.")
    return _start_offline(logger, f"W&B did not start the run ({cause})")


def _with_timeouts(settings: Any) -> dict[str, Any]:
    """Return W&B settings with time limits, except those that the user has set, also by an environment variable."""
    given = dict(settings) if isinstance(settings, Mapping) else settings.model_dump(include=settings.model_fields_set)
    limits = {name: limit for name, limit in TIMEOUTS.items() if not os.environ.get(f"WANDB_{name.upper()}")}
    return limits | given | {"finish_timeout_raises": True}


def _start_offline(logger: Any, cause: str) -> Any:
    logger._wandb_init["mode"] = "offline"
    run = logger.experiment
    Path(run.settings.sync_dir, NOT_UPLOADED).touch()
    rank_zero_warn(f"{cause}. Training continues with offline logs, and ends with the command that uploads them.")
    return run


def _log_checkpoints(logger: Any, callback: Any) -> None:
    """Log checkpoints as Lightning's ``log_model`` does. That asks the server first, so stop at the first failure."""
    import wandb

    try:
        type(logger)._scan_and_log_checkpoints(logger, callback)
    except wandb.Error as error:
        logger._log_model, logger._checkpoint_callbacks = False, {}
        rank_zero_warn(
            f"W&B did not take a checkpoint ({_one_line(error)}). It and later ones stay in {callback.dirpath}."
        )


def finish(run: Any, exit_code: int) -> None:
    """Finish a run. If the server has missed logs of it, print the command that uploads them.

    That command cannot skip the rows that did arrive, and sends them again with the same steps.
    """
    import wandb

    if not isinstance(run, wandb.Run) or run.disabled:  # ranks other than 0 have Lightning's dummy
        run.finish(exit_code=exit_code)
        return
    folder, log = Path(run.settings.sync_dir), Path(run.settings.log_internal)
    try:
        run.finish(exit_code=exit_code)
        timed_out = False
    except TimeoutError:
        timed_out = True
    # A refusal raises nothing: W&B's process stops uploading, and only its log says so.
    events = log.read_text(encoding="utf-8", errors="replace") if log.is_file() and not run.offline else ""
    if DELETED in events:
        _print_upload_command(["--id", _new_id(), folder])
        return
    if timed_out or "fatal error" in events:
        (folder / NOT_UPLOADED).touch()
    if missed := _waiting_for_upload(folder.parent, run.id):
        _print_upload_command(missed)


def _waiting_for_upload(root: Path, run_id: str | None) -> list[Path]:
    """Return the folders of a run's starts that the server has missed, and that ``wandb sync`` has not uploaded."""
    folders = [marker.parent for marker in root.glob(f"*run-*/{NOT_UPLOADED}")]
    files = [folder / f"run-{run_id}.wandb" for folder in sorted(folders)]
    return [file.parent for file in files if file.exists() and not Path(f"{file}.synced").exists()]


def _print_upload_command(arguments: list[Any]) -> None:
    command = shlex.join(["wandb", "sync", "--include-online", *map(str, arguments)])
    print(f"W&B has not received all logs of this run. They are on disk; to upload them: {command}", file=sys.stderr)


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split()).rstrip(".")


def _new_id() -> str:
    return secrets.token_hex(4)  # not of the seeded generators
