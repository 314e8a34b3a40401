"""``Trainer(strategy="lean_fsdp")``: FSDP2 and tensor parallelism inside a worker, an algorithm between workers.

Process k of each worker holds the same shards, and syncs only with process k of the other workers. Slow state is
therefore sharded like the parameters.

Patches the precision plugin's ``clip_grad_by_norm`` during a fit, since torch refuses to clip shards of several meshes.
On import it allows ``torch.load`` to read torch's ``_StridedShard``, which the per-worker files of tensor parallelism
contain up to format 7.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar, Literal, override

import lightning.pytorch
import torch
import torch.distributed as dist
from fsspec.core import url_to_fs
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import ModelParallelStrategy
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor
from torch.nn.utils import get_total_norm
from torch.utils._pytree import tree_map

from lightning_slowmo.checkpoints import checkpoint as checkpoints
from lightning_slowmo.checkpoints.checkpoint_io import inner_plugin
from lightning_slowmo.checkpoints.sharded_checkpoint import ShardedCheckpoint, load_whole_weights
from lightning_slowmo.checkpoints.sharded_folder import destinations, finish_save, folder_path, local_path, making_room
from lightning_slowmo.checkpoints.sharded_reader import LoadsAfterSetup, reading_folders
from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.equal_tensors import broadcast_if_different
from lightning_slowmo.communication.process_groups import TIMEOUT, nccl_settings, new_group
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.presets import PRESETS, configuration
from lightning_slowmo.quantized.repeated_data import batch_digest, check_first_batches
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.model_tensors import shared_tensors
from lightning_slowmo.runtime.saved_arguments import reading_retired_keys
from lightning_slowmo.strategies.adapters.ddp_options import refuse_sync_batchnorm
from lightning_slowmo.strategies.adapters.fsdp_arguments import refusing_fsdp1_arguments
from lightning_slowmo.strategies.adapters.worker_mesh import WorkerMesh
from lightning_slowmo.strategies.base import EngineStrategy
from lightning_slowmo.strategies.fit.unsharded_layers import UnshardedLayers
from lightning_slowmo.strategies.lightning import typed_bases
from lightning_slowmo.strategies.lightning.command_line import naming_options
from lightning_slowmo.strategies.lightning.first_host import keeping_own_path
from lightning_slowmo.strategies.lightning.lightning_patches import Patches
from lightning_slowmo.strategies.options import as_timeout, take_arguments
from lightning_slowmo.strategies.qsdp import QSDP


def for_shards(algorithm: Algorithm | str) -> Algorithm:
    """Return the configuration of an algorithm, after checking that it supports sharded parameters.

    Raises:
        ValueError: if it needs whole tensors.
    """
    chosen = configuration(algorithm)
    for part in (chosen, getattr(chosen, "base", None)):
        if isinstance(part, Algorithm) and not _supports_shards(part):
            supported = sorted({type(other).__name__ for other in PRESETS.values() if _supports_shards(other)})
            raise ValueError(
                f'{type(part).__name__} needs whole tensors, not shards. Use "lean", which compresses each shard by '
                f"itself, or any of {', '.join(supported)}."
            )
    return chosen


def _supports_shards(algorithm: Algorithm) -> bool:
    return algorithm.elementwise or algorithm._works_on_shards


class ShardedEngine(Engine):
    """An engine for one process's shards, which also saves the state of QSDP's noise."""

    def __init__(self, *setting: Any, qsdp: QSDP | None = None, **options: Any) -> None:
        super().__init__(*setting, **options)
        self.noise = torch.Generator()
        if qsdp:  # noise that workers shared would not average out
            self.noise = replace(qsdp, seed=qsdp.seed + (self.membership.worker_id << 32))._apply(self.module)

    @override
    def local_state(self) -> dict[str, Any]:
        """Return the per-worker state of this process's shards."""
        return {"own": super().local_state(), "noise": self.noise.get_state()}

    @override
    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`shared_state`, or after that the result of :meth:`local_state`."""
        super().load_state(state.get("own", state))
        self.noise.set_state(state.get("noise", self.noise.get_state()))


def clip_by_norm(parameters: Iterable[Tensor], max_norm: float) -> None:
    """Clip the total gradient norm to ``max_norm``. Unlike torch's, this supports several device meshes."""
    meshes: dict[Any, list[Tensor]] = defaultdict(list)
    for gradient in (p.grad for p in parameters if p.grad is not None):
        meshes[getattr(gradient, "device_mesh", None)].append(gradient)
    norms: list[Any] = [get_total_norm(gradients) for gradients in meshes.values()]
    total = get_total_norm([norm.full_tensor() if hasattr(norm, "full_tensor") else norm for norm in norms])
    scale = (max_norm / (total + 1e-6)).clamp(max=1)
    for gradients in meshes.values():
        torch._foreach_mul_([local_tensor(gradient) for gradient in gradients], scale)


def _clip_across_meshes(plugin: Any, patches: Patches) -> None:
    """Let a precision plugin clip with :func:`clip_by_norm` until the end of the fit."""
    patches.set(plugin, "clip_grad_by_norm", lambda optimizer, norm: clip_by_norm(plugin.main_params(optimizer), norm))


@reading_retired_keys("bucket_cap_mb")
class ShardedMixin(WorkerMesh, LoadsAfterSetup, EngineStrategy, typed_bases.ModelParallelStrategy):
    """Train workers of several processes, with FSDP2 and tensor parallelism inside, and an algorithm between them.

    Write the LightningModule as for Lightning's ``ModelParallelStrategy``: its ``configure_model`` shards it over
    ``self.device_mesh``, which has the processes of this worker alone.

    Args:
        algorithm: a configuration such as ``SlowMo(sync_every=24)``, or the name of a preset.
        workers: number of workers; None for one on each machine. Each has consecutive ranks.
        data_parallel_size: shards of a worker's FSDP modules; ``"auto"`` for all remaining processes.
        tensor_parallel_size: processes that share each tensor-parallel layer.
        save_distributed_checkpoint: whether a checkpoint is a folder to which worker 0's processes write their
            shards, or one file with whole tensors.
        qsdp: quantizes FSDP2's collectives, such as ``QSDP(weight_bits=8, gradient_bits=8)``.
        process_group_backend: as for ModelParallelStrategy.
        timeout: timeout of Lightning's own process group, in seconds or as a timedelta.
        settings: the :class:`Options` of all loops, and settings of the algorithm, such as ``sync_every=24``.

    Raises:
        ValueError: if an option is invalid, or the algorithm does not support shards.
        TypeError: if an option is unknown, or one of FSDP1's.

    Example::

        class Module(L.LightningModule):
            def configure_model(self):
                for block in self.blocks:
                    fully_shard(block, mesh=self.device_mesh["data_parallel"])
                fully_shard(self, mesh=self.device_mesh["data_parallel"])

        Trainer(strategy=SlowMoModelParallelStrategy(SlowMo(sync_every=24), workers=2), devices=8)
    """

    lightning_restore_optimizer = True
    _folder: Path | None = None  # of the checkpoint that was read last, unless that is a single file
    _unsharded: UnshardedLayers  # during a fit
    _has_had_batch = False

    @naming_options("SlowMoModelParallelStrategy")
    @refusing_fsdp1_arguments
    def __init__(
        self,
        algorithm: Algorithm | str = "slowmo",
        workers: int | None = None,
        data_parallel_size: int | Literal["auto"] = "auto",
        tensor_parallel_size: int = 1,
        save_distributed_checkpoint: bool = True,
        *,
        qsdp: QSDP | None = None,
        process_group_backend: str | None = None,
        timeout: timedelta | float = TIMEOUT,
        **settings: Any,
    ) -> None:
        algorithm, options = take_arguments("SlowMoModelParallelStrategy", algorithm, settings, ShardedMixin)
        if not isinstance(qsdp, QSDP | None):
            raise ValueError(
                f"qsdp must be a QSDP, such as QSDP(weight_bits=8, gradient_bits=8), or None, got {qsdp!r}."
            )
        limit = as_timeout("timeout", timeout)
        self.sizes, self.qsdp = (workers, data_parallel_size, tensor_parallel_size), qsdp
        arguments: Any = (*self.sizes[1:], save_distributed_checkpoint, process_group_backend, limit)
        super().__init__(*arguments)
        self._single_file = not save_distributed_checkpoint
        self._configure(for_shards(algorithm), options)

    # Set-up -----------------------------------------------------------------------------------------------------------

    @override
    @nccl_settings("TORCH_NCCL_DUMP_ON_TIMEOUT")
    def setup_environment(self) -> None:
        """Join the process group, and build the device mesh."""
        with self._connecting():
            self._setup_distributed()
        self._require_hpc_file_on_all()
        self._build_mesh(default_workers=1 if self.elastic else self.num_nodes)
        self.lightning_module._device_mesh = self.device_mesh
        self._writers = new_group(None, self.sync_timeout, range(self.device_mesh.size()))  # of checkpoints: worker 0

    @override
    def setup(self, trainer: Trainer) -> None:
        """Set up model and optimizers as ModelParallelStrategy does, then the engine."""
        super().setup(trainer)
        if trainer.state.fn != "fit":
            if self.qsdp:
                self.qsdp._apply_to_weights(trainer.lightning_module)
            return
        self._check_destinations(trainer)
        module = trainer.lightning_module
        if getattr(self, "_layer_sync", None):
            refuse_sync_batchnorm(module, "convert the layers within a worker in configure_model")
        shards = next((p.device for p in module.parameters()), self.root_device)  # the CPU with CPUOffloadPolicy
        backend = self.process_group_backend if shards.type == self.root_device.type else None
        self._find_workers(device=shards, backend=backend, per_node=self.device_mesh.size())
        tensors = list(shared_tensors(module).values())
        self._patches.set(self, "_unsharded", UnshardedLayers(module, self.device_mesh["data_parallel"]))
        self._has_had_batch = False
        self._unsharded.equalize(frozen=True)
        broadcast_if_different(self.workers, tensors)
        self.make_engine(trainer, self.workers, kind=ShardedEngine, qsdp=self.qsdp)
        _clip_across_meshes(self.precision_plugin, self._patches)

    # Training ---------------------------------------------------------------------------------------------------------

    @override
    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """At the first batch, equalize unsharded layers that hooks have set, and compare the workers' batches."""
        if not self._has_had_batch:
            self._has_had_batch = True
            self._unsharded.equalize()
            if self.workers.size > 1:
                digests: list[Any] = [None] * self.world_size
                dist.all_gather_object(digests, (self.workers.rank, batch_digest(batch)))
                check_first_batches(digests)
        super().on_train_batch_start(batch, batch_idx)

    @override
    @torch.compiler.disable
    def post_backward(self, closure_loss: Tensor) -> None:
        """Average the gradients of unsharded layers within the worker, as FSDP2 has done for the others."""
        if self._trainer.training and not self._trainer.fit_loop._should_accumulate():
            self._unsharded.average_gradients()
        super().post_backward(closure_loss)

    @override
    def on_train_end(self) -> None:
        """Equalize unsharded layers once more: a checkpoint may have a state of them for each process."""
        super().on_train_end()
        self._unsharded.equalize()

    # Checkpoints ------------------------------------------------------------------------------------------------------

    @property
    @override
    def own_rank(self) -> str:  # type: ignore[override]
        """The rank followed by the sizes of the device mesh, which determine its shards."""
        return "-".join(map(str, (self.global_rank, *self.device_mesh.shape)))

    @property
    @override
    def _worker_io(self) -> Any:
        """The plugin of the per-worker files. A folder is never written in the background, so neither are these."""
        return self.checkpoint_io if self._single_file else inner_plugin(self.checkpoint_io)

    def _sharded_checkpoint(self) -> ShardedCheckpoint:
        optimizers = self.engine.replica.optimizers if self.engine else self.optimizers
        return ShardedCheckpoint(self._trainer.lightning_module, optimizers, self._writers)

    @override
    def optimizer_state(self, optimizer: Any) -> dict[str, Any]:
        """Return an optimizer's state as ModelParallelStrategy does, but without stepping one that has no state."""
        if isinstance(optimizer, self.package.core.optimizer.LightningOptimizer):
            optimizer = optimizer.optimizer
        return self._sharded_checkpoint().optimizer_state(optimizer, self._single_file)

    def _check_destinations(self, trainer: Trainer) -> None:
        """Raise ValueError before training if a callback, or SLURM's signal, would save a folder to a URL."""
        for path in () if self._single_file else destinations(trainer):
            folder_path(path)

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint as :class:`~lightning_slowmo.SlowMoStrategy` does, or as a folder.

        Raises:
            ValueError: if a folder is to be saved to a URL. Nothing is written then.
        """
        if not self._single_file:
            folder_path(filepath)
        super().save_checkpoint(checkpoint, filepath, storage_options)

    @override
    def _diverged_before_exception(self) -> bool:
        """Collective among the ranks that take part in a save: return whether any shard of worker 0 has diverged."""
        if self.engine is None or self._collectives_usable:
            return False
        shards = [False] * self.device_mesh.size()
        if dist.get_rank(self._writers) >= 0:
            dist.all_gather_object(shards, self.engine._has_diverged(), self._writers)
        return any(shards) if self._single_file else self.broadcast(any(shards))

    @override
    def _write_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any) -> None:
        """Collective: let worker 0 write the averaged model, its optimizers and the shared state."""
        if checkpoints.KEY in checkpoint:  # writing takes it apart, and a full disk makes a second attempt
            checkpoint = checkpoint | {checkpoints.KEY: tree_map(lambda leaf: leaf, checkpoint[checkpoints.KEY])}
        if self._single_file:
            self._sharded_checkpoint().gather_slow_state(checkpoint)
            if self.is_global_zero:  # ModelParallelStrategy would take a URL for a local path, and follow a link
                with making_room(local_path(filepath), self.checkpoint_io):
                    self.checkpoint_io.save_checkpoint(checkpoint, filepath, storage_options=storage_options)
        elif storage_options is not None:
            raise TypeError("A sharded checkpoint does not use the CheckpointIO plugin: remove storage_options.")
        else:
            self._sharded_checkpoint().save_folder(checkpoint, folder_path(self.broadcast(filepath)))

    @override
    def _read_checkpoint(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Load the weights, and return the rest. :meth:`load_optimizer_state_dict` reads a folder's other tensors."""
        self._checkpoint_path = local_path(self._checkpoint_path) or str(self._checkpoint_path)
        given = str(self._located.received or self._checkpoint_path)
        file_system, name = url_to_fs(given)
        self._folder = folder_path(given) if not file_system.isfile(name) and file_system.isdir(name) else None
        if self._folder:
            finish_save(self._folder)
            optimizers, self.optimizers = self.optimizers, []
            with reading_folders(self._load_options.get("weights_only")), keeping_own_path(self):
                checkpoint = super()._read_checkpoint(*args, **kwargs)
            self.optimizers = optimizers
        else:
            checkpoint = self._read_file(local_path(given) or given)
            module = self._trainer.lightning_module
            load_whole_weights(module, checkpoint.pop("state_dict"), module.strict_loading)
        return {"optimizer_states": [], **checkpoint}

    def _read_file(self, path: Path | str) -> dict[str, Any]:
        """Read a single file. A local one is mapped into memory, which the processes of a machine share."""
        if isinstance(path, Path):
            return torch.load(path, map_location="cpu", mmap=True, **self._load_options)
        return self.checkpoint_io.load_checkpoint(path, **self._load_options)

    @override
    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint and its per-worker files. Of a link to a folder, only the link is removed."""
        if self.is_global_zero and (path := local_path(filepath)) and path.is_symlink():
            path.unlink()
        super().remove_checkpoint(filepath)

    @override
    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Read this process's shards of the optimizers and the slow state, whichever device mesh has saved them."""
        checkpoints.prepare(self.engine, checkpoint)
        files = self.own_rank, self._checkpoint_path, self.checkpoint_io, self._load_options
        joined = checkpoints.files_of(self.engine, checkpoint, *files).with_whole_shards()
        if all(self.workers.gather_objects(joined is not None)) and joined:
            checkpoint = self._sharded_checkpoint().load(joined, None)
        else:
            checkpoint = self._sharded_checkpoint().load(checkpoint, self._folder, **self._load_options)
        for optimizer, state in zip(self.optimizers, checkpoint["optimizer_states"], strict=False):
            optimizer.load_state_dict(state)
        super().load_optimizer_state_dict(checkpoint)
        if checkpoints.KEY in checkpoint and not checkpoint["optimizer_states"] and not self.engine.replica.steps:
            rank_zero_warn(
                "The optimizer state and the slow momentum are reset: this checkpoint has them only in its per-worker "
                "files. To keep them, copy the first worker's files to all machines."
            )


class SlowMoModelParallelStrategy(ShardedMixin, ModelParallelStrategy):  # noqa: D101
    __doc__ = ShardedMixin.__doc__

    package: ClassVar = lightning.pytorch
