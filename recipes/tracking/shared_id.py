"""Recognizes a W&B id that several runs would share. Commands check this before they import torch."""


def shared_id_error(run_id: object) -> str | None:
    """Return the error for an unresolved ``logger.wandb.id`` that would be the same in several runs."""
    if run_id in (None, "null") or "${" in str(run_id):
        return None
    return (
        f"logger.wandb.id={run_id} would make all runs one run in W&B. Remove it, or set WANDB_RUN_ID={run_id}, to "
        "which each run appends a suffix of its own."
    )
