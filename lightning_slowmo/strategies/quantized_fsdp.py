"""``strategy="quantized_fsdp"``: FSDP2 within each node, and the quantized all-reduce between the nodes."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar, override
from weakref import finalize

import lightning.fabric.strategies
import lightning.pytorch
from lightning.pytorch import Trainer, strategies
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor
from torch.nn import Module

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.checkpoints.checkpoint_io import StreamsCheckpoints, weights_only_by_default
from lightning_slowmo.checkpoints.sharded_folder import destinations, finish_save, local_path, making_room, staged
from lightning_slowmo.checkpoints.sharded_reader import LoadsAfterSetup, reading_folders
from lightning_slowmo.checkpoints.spares import is_whole, whole_version
from lightning_slowmo.checks import check, check_integer
from lightning_slowmo.communication.byte_counts import all_reduce_bytes
from lightning_slowmo.communication.interfaces import name_interface
from lightning_slowmo.communication.process_groups import TIMEOUT
from lightning_slowmo.quantized.fsdp_hook import QuantizedFSDPHook, check_allow_divergence, hooks_of
from lightning_slowmo.strategies.adapters.equal_weights import sending_only_differences
from lightning_slowmo.strategies.adapters.fsdp_arguments import refusing_fsdp1_arguments
from lightning_slowmo.strategies.adapters.quantized_options import settings_of
from lightning_slowmo.strategies.adapters.worker_mesh import WorkerMesh
from lightning_slowmo.strategies.fit.sync_log import _describe_link
from lightning_slowmo.strategies.lightning import typed_bases
from lightning_slowmo.strategies.lightning.first_host import keeping_own_path, located_by
from lightning_slowmo.strategies.lightning.lightning_patches import Patches, require_internals
from lightning_slowmo.strategies.lightning.startup import StartupHooks
from lightning_slowmo.strategies.options import as_timeout
from lightning_slowmo.strategies.quantized import _QuantizedFit, _SavedPasses
from lightning_slowmo.strategies.quantized_hooks import quantized_with, register_quantized_fsdp_hook
from lightning_slowmo.strategies.sharded import _clip_across_meshes


def _mounted(path: Any) -> Path:
    """Return a checkpoint's path, or raise a ValueError for a URL, which Lightning would take for a relative path."""
    if (local := local_path(path)) is None:
        raise ValueError(f"quantized_fsdp cannot save or load at a URL, got {path}. Use a mounted file system.")
    return local


class _HookedShards(WorkerMesh):
    """What the strategies of the Trainer and of Fabric share. Each has its own ModelParallelStrategy as a base."""

    _whole_mesh: DeviceMesh

    def _configure(
        self, config: Quantized, workers: int | None, tensor_parallel_size: int, allow_divergence: bool
    ) -> None:
        check_allow_divergence(allow_divergence)
        if workers is not None:
            check_integer("workers", workers)
        check_integer("tensor_parallel_size", tensor_parallel_size)
        self.algorithm, self.sizes = config, (workers, "auto", tensor_parallel_size)
        self._allow_divergence = allow_divergence

    def _register_hook(self, model: Module, precision: Any) -> QuantizedFSDPHook:
        """Collective: connect the replicas of a sharded model.

        Raises:
            ValueError: with a gradient scaler, which Lightning refuses only if the strategy is not given by name.
        """
        if getattr(precision, "scaler", None) is not None:
            raise ValueError("ModelParallelStrategy does not support a gradient scaler: use precision='bf16-mixed'.")
        if self._whole_mesh.size(0) == 1:
            rank_zero_warn(
                "All processes form one worker, so this is exact FSDP2, and nothing is quantized. For more workers, "
                "add a machine with num_nodes=2, or give the strategy workers=2."
            )
        return register_quantized_fsdp_hook(
            model, self._whole_mesh, allow_divergence=self._allow_divergence, **settings_of(self.algorithm)
        )


class QuantizedShardedMixin(
    _HookedShards, _QuantizedFit, LoadsAfterSetup, StreamsCheckpoints, StartupHooks, typed_bases.ModelParallelStrategy
):
    """Hybrid sharding with an all-reduce of 2 to 8 bits between the workers, which overlaps with the backward pass.

    Write the LightningModule as for Lightning's ``ModelParallelStrategy``: its ``configure_model`` shards it over
    ``self.device_mesh``, which has the processes of this worker alone. The checkpoints are that strategy's, too.

    Args:
        bits: the bits per element: 2, 4 or 8. With None, here and for ``error_feedback``, the optimizer decides, as
            :class:`Quantized` describes. In a resumed run, None is the saved value, also for ``seed``, but
            not for 2 bits.
        seed: the seed of the rounding.
        workers: the number of replicas; None for one on each machine. Each has consecutive ranks.
        tensor_parallel_size: the processes that share each tensor-parallel layer. FSDP2 gets the rest of a worker.
        log_syncs: whether to log the communication volume every ``log_every_n_steps`` steps, and a line after the fit.
        save_distributed_checkpoint: whether a checkpoint is a folder of shards, or one file with whole tensors.
        process_group_backend: as for ModelParallelStrategy.
        timeout: how long to wait for other workers, in seconds or as a timedelta.
        allow_divergence: whether replicas may differ. They then keep weights that hooks set before the first step, and
            a divergence is a warning instead of a SyncError.
        error_feedback: whether to use error feedback instead of stochastic rounding.

    Raises:
        ValueError: if an option is invalid.
        TypeError: if an option is one of FSDP1's.

    Example::

        Trainer(strategy=QuantizedModelParallelStrategy(bits=8, tensor_parallel_size=2), devices=8, num_nodes=2)
    """

    elastic = None
    _hook: QuantizedFSDPHook | None

    @refusing_fsdp1_arguments
    def __init__(
        self,
        bits: int | None = None,
        seed: int | None = None,
        *,
        workers: int | None = None,
        tensor_parallel_size: int = 1,
        log_syncs: bool = True,
        save_distributed_checkpoint: bool = True,
        process_group_backend: str | None = None,
        timeout: timedelta | float = TIMEOUT,
        allow_divergence: bool = False,
        error_feedback: bool | None = None,
    ) -> None:
        limit = as_timeout("timeout", timeout)
        super().__init__("auto", tensor_parallel_size, save_distributed_checkpoint, process_group_backend, limit)
        self._configure(quantized_with(bits, seed, error_feedback), workers, tensor_parallel_size, allow_divergence)
        self.log_syncs, self._patches, self._single_file = log_syncs, Patches(), not save_distributed_checkpoint

    @override
    def setup_environment(self) -> None:
        """Join the process group, and build the device mesh."""
        with self._connecting():
            self._setup_distributed()
        self._require_hpc_file_on_all()
        self._whole_mesh = self._build_mesh(default_workers=self.num_nodes)
        self.lightning_module._device_mesh = self.device_mesh

    @override
    def setup(self, trainer: Trainer) -> None:
        """Set up the model and the optimizers as ModelParallelStrategy does, and for a fit the all-reduce."""
        super().setup(trainer)
        if trainer.state.fn == "fit":
            for path in destinations(trainer):
                _mounted(path)
            self._check_peers()
            hook = self._register_hook(self.lightning_module, self.precision_plugin)
            hook._guard.expect_batches()
            self._start_report(hook, _describe_link(self._whole_mesh.mesh.flatten(1).tolist()))
            _clip_across_meshes(self.precision_plugin, self._patches)
            # The last comparison precedes all other hooks, which may export the model on one node.
            last = self.package.callbacks.LambdaCallback(on_train_end=lambda *_: hook.compare_replicas())
            self._trainer.callbacks.insert(0, last)
            self._patches.callback(self._trainer.callbacks.remove, last)

    @override
    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Pass the first batch to the hook, which then expects all ranks, and compares the workers' batches."""
        super().on_train_batch_start(batch, batch_idx)
        if self._hook:
            self._hook._guard.record_batch(batch)

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Compare the replicas, unless an exception has stopped the fit, and save as ModelParallelStrategy does."""
        if self._hook and not self._trainer.interrupted:
            self._hook.compare_replicas()
        path = _mounted(self.broadcast(filepath))
        if not self._single_file:
            with staged(path) as staging:
                super().save_checkpoint(checkpoint, staging, storage_options)
        else:
            checkpoint = self._resumable(checkpoint)
            if self.is_global_zero:
                with making_room(path, self.checkpoint_io):
                    self.checkpoint_io.save_checkpoint(checkpoint, path, storage_options)

    @override
    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:
        """Load as ModelParallelStrategy does, with ``weights_only`` for all parts of a folder."""
        path = finish_save(_mounted(checkpoint_path))
        with reading_folders(weights_only), sending_only_differences(), keeping_own_path(self):
            return super().load_checkpoint(path, weights_only=weights_only)

    @override
    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Accumulate gradients in this context without sending them between workers."""
        with _NoSync().no_backward_sync(self.lightning_module, enabled=True):
            yield

    @override
    def _ddp_bytes(self) -> int:
        """Return the bytes that a worker sends in an exact all-reduce."""
        gradients = sum(p.nbytes for p in self.lightning_module.parameters() if p.requires_grad)
        return all_reduce_bytes(gradients, self._whole_mesh.size(0))

    @override
    def teardown(self) -> None:
        """Restore Lightning's clipping, and remove the hook."""
        self._patches.close()
        super().teardown()


class QuantizedModelParallelStrategy(QuantizedShardedMixin, strategies.ModelParallelStrategy):  # noqa: D101
    __doc__ = QuantizedShardedMixin.__doc__

    package: ClassVar = lightning.pytorch


class QuantizedModelParallelFabricStrategy(
    _HookedShards, _SavedPasses, lightning.fabric.strategies.ModelParallelStrategy
):
    """Fabric's hybrid sharding with an all-reduce of 2 to 8 bits.

    Args:
        parallelize_fn: a function that gets a model and this worker's device mesh, and returns the sharded model.
            Without one, shard the model over ``fabric.strategy.device_mesh`` before ``fabric.setup``.
        bits: the bits per element: 2, 4 or 8. With None, here and for ``error_feedback``, the optimizer decides, as
            :class:`Quantized` describes. In a resumed run, None is the saved value, also for ``seed``, but
            not for 2 bits.
        seed: the seed of the rounding.
        workers: as for :class:`QuantizedModelParallelStrategy`.
        tensor_parallel_size: as for :class:`QuantizedModelParallelStrategy`.
        save_distributed_checkpoint: as for ModelParallelStrategy.
        process_group_backend: as for ModelParallelStrategy.
        timeout: how long to wait for other workers, in seconds or as a timedelta.
        allow_divergence: as for :class:`QuantizedModelParallelStrategy`.
        error_feedback: as for :class:`QuantizedModelParallelStrategy`.

    Attributes:
        hooks: the hook of each model, in the order in which they were set up.
    """

    @refusing_fsdp1_arguments
    def __init__(
        self,
        parallelize_fn: Callable[[Any, DeviceMesh], Any] | None = None,
        *,
        bits: int | None = None,
        seed: int | None = None,
        workers: int | None = None,
        tensor_parallel_size: int = 1,
        save_distributed_checkpoint: bool = True,
        process_group_backend: str | None = None,
        timeout: timedelta | float = TIMEOUT,
        allow_divergence: bool = False,
        error_feedback: bool | None = None,
    ) -> None:
        check("parallelize_fn", parallelize_fn, parallelize_fn is None or callable(parallelize_fn), "a function")
        options = save_distributed_checkpoint, process_group_backend, as_timeout("timeout", timeout)
        super().__init__(parallelize_fn or (lambda model, _: model), "auto", tensor_parallel_size, *options)
        self._configure(quantized_with(bits, seed, error_feedback), workers, tensor_parallel_size, allow_divergence)
        self._single_file = not save_distributed_checkpoint
        require_internals(self)
        self._backward_sync_control: Any = _NoSync()

    @override
    def setup_environment(self) -> None:
        """Join the process group, with gloo on the interface that leads to the main node, and build the device mesh."""
        name_interface(getattr(self.cluster_environment, "main_address", None))
        lightning.fabric.strategies.ParallelStrategy.setup_environment(self)
        self._setup_distributed()
        self._whole_mesh = self._build_mesh(default_workers=self.num_nodes)

    @override
    def setup_module(self, module: Module) -> Module:
        """Shard a model, and register the hook. A frozen model, such as a teacher, need not be sharded."""
        module = super().setup_module(module)
        if not any(p.requires_grad or isinstance(p, DTensor) for p in module.parameters()):
            return module
        hook = self._register_hook(module, self.precision)
        finalize(module, hook._close)  # the list of hooks must not keep a discarded model's shards
        self._add_hook(hook)
        return module

    @override
    def save_checkpoint(self, path: Any, state: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Compare the replicas of each model in a state, and save it."""
        for entry in state.values():
            if isinstance(entry, Module) and (hook := self._hook_of(entry)):
                hook.compare_replicas()
        path = _mounted(self.broadcast(path))
        if self._single_file and path.is_dir() and not is_whole(whole_version(path)):
            raise IsADirectoryError(f"The checkpoint's path {path} is a folder with other content: choose another.")
        with staged(path) as staging:
            super().save_checkpoint(staging, state, *args, **kwargs)

    @override
    def load_checkpoint(
        self, path: Any, state: Any = None, strict: bool = True, weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Load as ModelParallelStrategy does, with ``weights_only`` for all parts of a folder."""
        with located_by(self, self.broadcast(path), io=None, keeps_own=True, settings={}) as located:
            path = finish_save(_mounted(located.received or located.path))
            with reading_folders(weights_only), sending_only_differences(), keeping_own_path(self):
                return super().load_checkpoint(path, state, strict, weights_only_by_default(weights_only))

    @override
    def _hook_of(self, model: Module) -> QuantizedFSDPHook | None:
        return next(iter(hooks_of(model)), None)


class _NoSync:
    """Skips only the all-reduce. Fabric's own control also skips the reduce-scatter, and so keeps whole gradients."""

    @contextmanager
    def no_backward_sync(self, module: Module, enabled: bool) -> Iterator[None]:
        with ExitStack() as stack:
            if enabled:
                for hook in hooks_of(module):
                    stack.enter_context(hook.no_sync())
            yield
