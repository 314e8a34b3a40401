"""Saves the weights that a fit has ended with. No error of that save costs the run its result.

Patches the two steps of ``Trainer.save_checkpoint``, so that a rank on which one fails still reaches its barrier.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from lightning_utilities.core.rank_zero import rank_zero_warn

from recipes.storage.run_folder import CHECKPOINTS
from recipes.storage.weights import FINAL
from recipes.training.callbacks import from_all_ranks


def save_final(trainer: Any, folder: str) -> None:
    """Collective: save the weights alone, or else the whole checkpoint that a module's hook expects, or else warn."""
    best = [each.best_model_path for each in trainer.checkpoint_callbacks if getattr(each, "monitor", None)]
    usual, other = (Path(folder, CHECKPOINTS, name) for name in FINAL)
    path = other if any(Path(each).resolve() == usual.resolve() for each in best) else usual
    if _error_of_save(trainer, path, weights_only=True) and (
        error := _error_of_save(trainer, path, weights_only=False)
    ):
        rank_zero_warn(f"The final weights cannot be saved to {path} ({error}). The run still gets its result.")


def _error_of_save(trainer: Any, path: Path, weights_only: bool) -> str | None:
    """Collective: try to save a checkpoint, and return the first error of any rank."""
    errors: list[str] = []

    def step(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result, own = None, []
        try:
            result = None if errors else function(*args, **kwargs)
        except Exception as error:
            own = [f"{type(error).__name__}: {error}"]
        errors.extend(each for of_rank in from_all_ranks(own) for each in of_rank)
        return result

    connector, strategy = trainer._checkpoint_connector, trainer.strategy
    with (
        patch.object(connector, "dump_checkpoint", partial(step, connector.dump_checkpoint)),
        patch.object(strategy, "save_checkpoint", partial(step, strategy.save_checkpoint)),
    ):
        trainer.save_checkpoint(path, weights_only=weights_only)
    return errors[0] if errors else None
