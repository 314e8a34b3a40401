"""Reads and averages checkpoints, and names the file if one is damaged."""

import pickle
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint import CheckpointException

from lightning_slowmo.checkpoints.sharded_folder import read_folder
from lightning_slowmo.checkpoints.sharded_reader import newest_file
from lightning_slowmo.checkpoints.spares import whole_version
from recipes.storage.safe_loading import load_safely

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
    "run_folder",
    "run_settings",
    "pace",
)
"""Checkpoint keys that only resuming needs."""


def load(path: Path, tensors: bool = True, weights_only: bool = True) -> dict[str, Any]:
    """Load a checkpoint on the CPU. A file is memory-mapped, so its tensors are read only when they are used.

    Nothing is written, since the checkpoint may be someone else's.

    Args:
        path: checkpoint file, or the directory of a sharded checkpoint.
        tensors: whether to consolidate the weights of a directory; False returns its metadata only.
        weights_only: False unpickles any object, which can run code.

    Raises:
        FileNotFoundError: if the path does not exist.
        ValueError: if the checkpoint is damaged.
    """
    path = whole_version(path)
    if not path.exists():
        raise FileNotFoundError(f"The checkpoint {path} does not exist.")
    read: Any = partial(torch.load, weights_only=False) if weights_only is False else load_safely
    try:
        if not path.is_dir():
            return _mapped_if_possible(partial(read, path, map_location="cpu"))
        rest = read(newest_file(path, "meta.pt"), map_location="cpu")
        return rest | read_folder(path, ["state_dict"], weights_only=weights_only) if tensors else rest
    except pickle.UnpicklingError as error:
        raise ValueError(
            f"{path} cannot be loaded with weights_only=True: {error}. If you trust the file, add weights_only=false "
            "to the command."
        ) from error
    except PermissionError:
        raise
    except (RuntimeError, OSError, EOFError, CheckpointException) as error:
        if not path.exists():  # moved away in the meantime
            raise FileNotFoundError(f"The checkpoint {path} does not exist.") from error
        raise ValueError(
            f"The checkpoint {path} is truncated or damaged, as after a crash while it was written. Restore or remove "
            "it; without it, an older checkpoint is used, or training starts at step 0."
        ) from error


def _mapped_if_possible(read: Callable[..., dict[str, Any]]) -> dict[str, Any]:
    try:
        return read(mmap=True)
    except RuntimeError as error:
        if "unable to mmap" not in str(error):  # as on mounts that bypass the page cache
            raise
        return read(mmap=False)


def is_resumable(path: Path, checkpoint: dict[str, Any]) -> bool:
    """Return whether a checkpoint has the optimizer state, which ``save_weights_only=True`` omits."""
    return ("lr_schedulers" if path.is_dir() else "optimizer_states") in checkpoint


def average(paths: Sequence[Path], weights_only: bool = True) -> dict[str, Any]:
    """Return a weights-only checkpoint with the element-wise mean of several checkpoints' weights.

    Floating-point tensors are summed in float64. Integer buffers and all metadata are the last checkpoint's.

    Args:
        paths: checkpoints of one model, oldest first.
        weights_only: as for :func:`load`.

    Raises:
        ValueError: if a file is not a Lightning checkpoint, or the tensors' names or shapes differ.
    """
    last = load(paths[-1], weights_only=weights_only)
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
        checkpoint = load(path, weights_only=weights_only)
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
