"""The hooks that save, load and remove checkpoints."""

import time
from collections.abc import Mapping
from functools import partial
from typing import Any, override

import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_warn

from lightning_slowmo.checkpoints import checkpoint as checkpoints
from lightning_slowmo.checkpoints import worker_files
from lightning_slowmo.checkpoints.saving import Save
from lightning_slowmo.communication.sharding import is_sharded
from lightning_slowmo.communication.store import BoundedStore
from lightning_slowmo.engine.membership import places
from lightning_slowmo.runtime.packed_state import deep_copied
from lightning_slowmo.strategies.hooks.averaged_model import AveragedModelHooks

LONE_SAVE_SECONDS = 10.0
"""How long rank 0 waits for the other ranks at a save after the fit, before it writes the main file by itself."""


class CheckpointHooks(AveragedModelHooks):
    """Saves the averaged model in Lightning's checkpoint, and the per-worker state beside it."""

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the averaged model. It stays loaded until the checkpoint is written, for hooks that export it."""
        if self._collectives_usable:
            self._averaged_for_checkpoint = not self.engine.holds_average
            with self._before(places.CHECKPOINT):
                self._load_average()
        return super().lightning_module_state_dict()

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write Lightning's checkpoint and, unless only weights are saved, the per-worker files beside it."""
        if self._diverged_before_exception():
            rank_zero_warn(
                "No checkpoint is written for this exception, because the parameters of worker 0 have become NaN or "
                "infinite. The last complete checkpoint stays."
            )
            return
        if self._collectives_usable and "optimizer_states" in checkpoint:
            self._save_with_worker_files(checkpoint, filepath, storage_options)
        else:
            if self.engine and not self._collectives_usable:
                checkpoint[checkpoints.KEY] = {"algorithm": "a single worker after an exception"}
            self._write_checkpoint(checkpoint, filepath, storage_options)
        if self._collectives_usable and self._averaged_for_checkpoint:
            self.for_each_worker(lambda: self.engine.leave_consensus())

    def _diverged_before_exception(self) -> bool:
        """Return whether an exception has stopped a worker whose weights are not fit to be saved."""
        return self.engine is not None and not self._collectives_usable and self.engine._has_diverged()

    def _keep_link_if_diverged(self) -> None:
        """Keep ModelCheckpoint from pointing ``last.ckpt`` at an exception's checkpoint that is not written."""
        for callback in self._trainer.checkpoint_callbacks:
            if getattr(callback, "save_last", None) == "link" and self._diverged_before_exception():
                self._patches.set(callback, "save_last", True)

    def _write_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any) -> None:
        """Write Lightning's checkpoint, without the per-worker files."""
        super().save_checkpoint(checkpoint, filepath, storage_options)

    @property
    def _worker_io(self) -> Any:
        """The plugin that writes and removes the per-worker files."""
        return self.checkpoint_io

    def _save_with_worker_files(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any) -> None:
        """Collective: write a checkpoint with the per-worker files, and remove those of removed checkpoints."""
        io, extra = self._worker_io, {"precision": self.precision_plugin.state_dict()}
        extra |= self._skipping.state_dict() if self._skipping else {}
        write_main = partial(self._write_checkpoint, checkpoint, filepath, storage_options)
        self.for_each_worker(lambda: checkpoints.add_shared_state(self.engine, checkpoint, self.own_rank, filepath))
        if self.is_global_zero and self.engine._save_worker_state:
            worker_files.make_hidden_folder(filepath, io)
        if self._saves_alone():
            write_main()  # as under DDP, the file exists before a collective can fail
        save = Save(self.workers, self._remove_worker_files(keep=filepath), io, self.global_rank, self._tracker.saved)
        self.for_each_worker(lambda: checkpoints.add_worker_file(self.engine, checkpoint, save, self.own_rank, extra))
        if self.is_global_zero:
            self._tracker.add_list(checkpoint, filepath)
        save.commit(write_main)
        if self.is_global_zero:
            self._tracker.after_save(filepath, io, checkpoint[checkpoints.KEY]["name"])

    def _saves_alone(self) -> bool:
        """Return whether this is rank 0 after the fit, and the others have not joined its save, as in many scripts."""
        after_fit = self.workers.control is None and self.workers.processes > 1 and dist.is_initialized()
        if not after_fit or is_sharded(self.engine.module.parameters()):
            return False
        store = BoundedStore(dist.distributed_c10d._get_default_store(), "slowmo/saves", self.workers.timeout)
        arrivals, deadline = store.add("arrivals", 1), time.monotonic() + LONE_SAVE_SECONDS
        while self.is_global_zero and arrivals % self.workers.processes:
            if time.monotonic() > deadline:
                return True
            time.sleep(0.01)
            arrivals = store.add("arrivals", 0)
        return False

    @override
    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Read Lightning's checkpoint, and remember its path for the per-worker files."""
        self._checkpoint_path = worker_files.checkpoint_at(checkpoint_path)
        weights_only = kwargs.get("weights_only", args[0] if args else None)
        self._load_options = {} if weights_only is None else {"weights_only": weights_only}
        return self._read_checkpoint(*args, **kwargs)

    def _read_checkpoint(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Read Lightning's checkpoint, without the per-worker files."""
        return super().load_checkpoint(self._checkpoint_path, *args, **kwargs)

    @override
    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Restore the optimizers, then the engine and the per-worker state."""
        restore, saved = super().load_optimizer_state_dict, {"optimizer_states": checkpoint["optimizer_states"]}
        checkpoints.prepare(self.engine, checkpoint)
        self.for_each_worker(
            lambda: restore(deep_copied(saved) if self.active_worker else saved)
        )  # optimizers alias the loaded tensors
        files = self._checkpoint_path, self.checkpoint_io
        folders = self._trainer.default_root_dir, *self._located.folders
        extra = self.for_each_worker(
            lambda: checkpoints.load(
                self.engine, checkpoint, self.own_rank, *files, self.optimizers, folders, **self._load_options
            )
        )
        if self.is_global_zero:
            self._tracker.continue_list(checkpoint, self._checkpoint_path)
        if extra.get("precision"):
            self.precision_plugin.load_state_dict(extra["precision"])
        if self._skipping:
            self._skipping.load_state_dict(extra)

    @override
    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint, and its per-worker files unless a copy needs them; on other disks at the next save."""
        if self.is_global_zero:
            self._tracker.remove(filepath, self._worker_io, super().remove_checkpoint, self._process_count)

    def _remove_worker_files(self, keep: Any = None) -> str:
        """Collective: remove this rank's files of removed checkpoints, except the path about to be rewritten.

        Before a save, the same broadcast carries the checkpoints that the script has renamed or deleted by itself,
        and rank 0's path, which is returned.
        """
        ranks = self.global_rank, self._process_count, self._own_ranks
        return self._tracker.clean_up(keep, self._worker_io, self.workers, *ranks, self._trainer.default_root_dir)
