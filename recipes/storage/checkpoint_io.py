"""Writes a run's checkpoints so that it can read them again: atomically, with their paths noted, and checked.

Patches the default checkpoint plugin, and ``save_checkpoint``, since no hook receives the path.
"""

import os
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import lightning as L
from lightning.fabric.plugins import TorchCheckpointIO

from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO
from lightning_slowmo.checkpoints.spares import whole_version
from recipes.storage import checkpoints, run_folder
from recipes.storage.safe_loading import load_safely


class AtomicCheckpointIO(StreamingCheckpointIO):
    """Writes checkpoints atomically under any strategy, and reads them without running code."""

    def load_checkpoint(self, path: Any, map_location: Any = "cpu", weights_only: bool | None = None) -> dict[str, Any]:
        """Read a checkpoint, without the hyperparameters that ``weights_only`` forbids."""
        path = whole_version(path)
        if weights_only is False or not os.path.isfile(path):
            return super().load_checkpoint(path, map_location, weights_only)
        return load_safely(Path(path), map_location=map_location)


def write_atomically(strategy: Any) -> None:
    """Replace a strategy's default checkpoint plugin, also inside an asynchronous one. A custom plugin stays."""
    owner = strategy.checkpoint_io if hasattr(strategy.checkpoint_io, "checkpoint_io") else strategy
    if type(owner.checkpoint_io).__name__ in (TorchCheckpointIO.__name__, StreamingCheckpointIO.__name__):
        owner._checkpoint_io = AtomicCheckpointIO()  # a wrapper's public setter keeps the plugin that it has


class TrackCheckpoints(L.Callback):
    """Notes where a run saves its checkpoints, and warns at the first save if they cannot be loaded.

    Args:
        folder: the run's folder.
        weights_only: how the run loads checkpoints.
    """

    def __init__(self, folder: str, weights_only: bool) -> None:
        self.folder, self._must_check = Path(folder).resolve(), weights_only

    def on_fit_start(self, trainer: Any, pl_module: L.LightningModule) -> None:
        """Wrap the Trainer's method, as no hook receives the path."""
        if trainer.is_global_zero:
            trainer.save_checkpoint = partial(self._save, trainer.save_checkpoint)

    def on_save_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Name the run, in case several runs save to one path."""
        checkpoint[run_folder.OWNER] = str(self.folder)

    def _save(self, save: Callable[..., None], filepath: Any, *args: Any, **kwargs: Any) -> None:
        path = Path(filepath)
        if "://" not in str(filepath):
            run_folder.note_checkpoint(self.folder, path)
        save(filepath, *args, **kwargs)
        if self._must_check and path.exists():  # a plugin may write later, or elsewhere
            try:
                self._must_check = not checkpoints.is_resumable(path, checkpoints.load(path, tensors=False))
            except ValueError as error:
                self._must_check = False
                warnings.warn(f"Resuming and evaluating this run will fail: {error}", stacklevel=1)
