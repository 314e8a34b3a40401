"""Writes, reads and averages checkpoints, and names the file if one is damaged."""

from __future__ import annotations

import io
import pickle
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from lightning.fabric.plugins import TorchCheckpointIO
from lightning.fabric.utilities.load import _load_distributed_checkpoint
from torch.distributed.checkpoint import CheckpointException

from recipes.cache import atomic_write

AVERAGED = "averaged_steps"
"""Key under which an averaged checkpoint lists the steps of its sources."""

TRAINING_STATE = (
    "optimizer_states",
    "lr_schedulers",
    "callbacks",
    "loops",
    "slowmo",
    "progress",
    "epoch_loss",
    "random_states",
)
"""Checkpoint keys that only resuming needs."""


class AtomicCheckpointIO(TorchCheckpointIO):
    """Writes a checkpoint beside its destination and renames it, so that a kill leaves the previous one intact.

    Lightning writes to ``TMPDIR``, and copies over the destination if that is on another disk.
    """

    def save_checkpoint(self, checkpoint: dict[str, Any], path: Any, storage_options: Any = None) -> None:
        """Write a checkpoint; URLs are left to Lightning."""
        if "://" in str(path) or storage_options is not None:
            super().save_checkpoint(checkpoint, path, storage_options)
            return
        content = io.BytesIO()  # torch would report a full disk as a RuntimeError
        torch.save(checkpoint, content)
        with atomic_write(Path(path), Path(f"{path}.part")) as file:
            file.write(content.getbuffer())


def write_atomically(strategy: Any) -> None:
    """Replace a strategy's default checkpoint plugin, also inside an asynchronous one. A custom plugin stays."""
    owner = strategy.checkpoint_io if hasattr(strategy.checkpoint_io, "checkpoint_io") else strategy
    if type(owner.checkpoint_io).__name__ == TorchCheckpointIO.__name__:
        owner._checkpoint_io = AtomicCheckpointIO()  # a wrapper's public setter keeps the plugin that it has


def load(path: Path, tensors: bool = True) -> dict[str, Any]:
    """Load a checkpoint on the CPU. A file is memory-mapped, so its tensors are read only when they are used.

    Args:
        path: checkpoint file, or the directory of a sharded checkpoint.
        tensors: whether to consolidate the shards of a directory; False returns its metadata only.

    Raises:
        FileNotFoundError: if the path does not exist.
        ValueError: if the checkpoint is damaged.
    """
    if not path.exists():
        raise FileNotFoundError(f"The checkpoint {path} does not exist.")
    try:
        if not path.is_dir():
            return torch.load(path, map_location="cpu", mmap=True, weights_only=True)
        if tensors:
            return _load_distributed_checkpoint(path)
        return torch.load(path / "meta.pt", map_location="cpu", weights_only=True)
    except pickle.UnpicklingError as error:
        raise ValueError(f"{path} cannot be loaded with weights_only=True: {error}") from error
    except PermissionError:
        raise
    except (RuntimeError, OSError, EOFError, CheckpointException) as error:
        if not path.exists():  # moved away in the meantime
            raise FileNotFoundError(f"The checkpoint {path} does not exist.") from error
        raise ValueError(
            f"The checkpoint {path} is truncated or damaged, as after a crash while it was written. Restore or remove "
            "it; without it, an older checkpoint is used, or training starts at step 0."
        ) from error


def is_resumable(path: Path, checkpoint: dict[str, Any]) -> bool:
    """Return whether a checkpoint has the optimizer state, which ``save_weights_only=True`` omits."""
    return ("lr_schedulers" if path.is_dir() else "optimizer_states") in checkpoint


def average(paths: Sequence[Path]) -> dict[str, Any]:
    """Return a weights-only checkpoint with the element-wise mean of several checkpoints' weights.

    Floating-point tensors are summed in float64. Integer buffers and all metadata are the last checkpoint's.

    Args:
        paths: checkpoints of one model, oldest first.

    Raises:
        ValueError: if a file is not a Lightning checkpoint, or the tensors' names or shapes differ.
    """
    last = load(paths[-1])
    if not isinstance(last, dict) or "state_dict" not in last:
        raise ValueError(f"{paths[-1]} is not a Lightning checkpoint: it has no state_dict.")
    result = {key: value for key, value in last.items() if key not in TRAINING_STATE}
    if len(paths) == 1:
        return result
    weights = last["state_dict"]
    sums = {
        name: value.to(torch.float64, copy=True)
        for name, value in weights.items()
        if torch.is_tensor(value) and value.is_floating_point()
    }
    steps = []
    for path in paths[:-1]:
        checkpoint = load(path)
        if _shapes(checkpoint["state_dict"]) != _shapes(weights):
            raise ValueError(
                f"{path} and {paths[-1]} cannot be averaged: their tensors have different names or shapes."
            )
        for name, total in sums.items():
            total += checkpoint["state_dict"][name]
        steps.append(checkpoint["global_step"])
    for name, total in sums.items():  # in place, as the dict carries the modules' versions in an attribute
        weights[name] = (total / len(paths)).to(weights[name].dtype)
    return result | {AVERAGED: [*steps, last["global_step"]]}


def _shapes(weights: dict[str, Any]) -> dict[str, Any]:
    return {name: getattr(value, "shape", None) for name, value in weights.items()}
