"""The default checkpoint plugin, which needs no copy of a checkpoint in memory."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

import torch
from fsspec.core import url_to_fs
from lightning.fabric.plugins import TorchCheckpointIO

from lightning_slowmo.checkpoints.mounts import replacing
from lightning_slowmo.checkpoints.spares import whole_version


def is_local(path: Any) -> bool:
    """Return whether a path is on a mounted file system, and no URL."""
    return "://" not in str(path)


def weights_only_by_default(given: bool | None) -> bool:
    """Return True unless the user has passed False, or has set torch's variable. Lightning may take None for False."""
    is_forced = os.environ.get("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "").lower() in ("1", "y", "yes", "true")
    return not is_forced if given is None else given


def writes_async(io: Any) -> bool:
    """Return whether a checkpoint plugin writes in a background thread."""
    return hasattr(io, "_executor")


def inner_plugin(io: Any) -> Any:
    """Return the plugin through which an asynchronous one writes; any other as it is."""
    return io.checkpoint_io if writes_async(io) else io


def after_pending_writes(io: Any, work: Callable[[], object]) -> None:
    """Run a file operation, after any checkpoint writes that are queued in the background."""
    if background := getattr(io, "_executor", None):
        background.submit(work)
    else:
        work()


class StreamingCheckpointIO(TorchCheckpointIO):
    """Writes tensor by tensor beside the destination, and renames the file, so a kill leaves the previous one intact.

    Lightning's plugin first serializes the whole checkpoint in memory. URLs are left to it. On a mount that cannot
    rename, the file is copied into place while a spare exists.
    """

    def save_checkpoint(self, checkpoint: dict[str, Any], path: Any, storage_options: Any = None) -> None:
        """Write a checkpoint.

        Raises:
            OSError: if the disk is full or read-only.
        """
        if not is_local(path) or storage_options is not None:
            super().save_checkpoint(checkpoint, path, storage_options)
            return
        path = Path(url_to_fs(str(path))[1])  # expands ~, as Lightning does
        with replacing(path) as file:
            _write(checkpoint, file)

    def load_checkpoint(self, path: Any, map_location: Any = "cpu", weights_only: bool | None = None) -> dict[str, Any]:
        """Read a checkpoint into CPU memory. With Lightning's default ``map_location``, tensor subclasses fail."""
        return super().load_checkpoint(whole_version(path), map_location, weights_only_by_default(weights_only))


def _write(checkpoint: dict[str, Any], file: IO[bytes]) -> None:
    try:
        torch.save(checkpoint, file)
    except RuntimeError as error:  # after a failed write, torch also fails to end its archive
        if isinstance(error.__context__, OSError):
            raise error.__context__ from None
        raise


class StreamsCheckpoints:
    """Makes :class:`StreamingCheckpointIO` a strategy's default plugin, also inside ``AsyncCheckpointIO``."""

    _checkpoint_io: Any

    @property
    def checkpoint_io(self) -> Any:
        """The plugin that reads and writes checkpoints."""
        if self._checkpoint_io is None:
            self._checkpoint_io = StreamingCheckpointIO()
        elif not getattr(self._checkpoint_io, "_base_checkpoint_io_configured", True):
            self._checkpoint_io.checkpoint_io = StreamingCheckpointIO()
        return self._checkpoint_io

    @checkpoint_io.setter
    def checkpoint_io(self, io: Any) -> None:
        self._checkpoint_io = io

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Read a checkpoint, by default with ``weights_only=True`` under any plugin."""
        if "weights_only" in kwargs or len(args) == 1:
            kwargs["weights_only"] = weights_only_by_default(kwargs.get("weights_only"))
        return super().load_checkpoint(*args, **kwargs)  # type: ignore[misc]
