"""``Trainer(strategy="slowmo")``: each process takes local steps, and an algorithm syncs the workers.

Patches the results of a spawning launcher, so that ``strategy.report`` reaches the main process.
"""

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, ClassVar, Literal, cast, override

import lightning.pytorch
import torch
from lightning.pytorch import Trainer, strategies
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.communication.equal_tensors import broadcast_if_different
from lightning_slowmo.communication.node_split import split_over_node
from lightning_slowmo.communication.process_groups import TIMEOUT, nccl_settings
from lightning_slowmo.engine.averaged_model import require_equal
from lightning_slowmo.engine.engine import SyncReport
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.saved_arguments import reading_retired_keys
from lightning_slowmo.runtime.schedules import Schedule
from lightning_slowmo.strategies.adapters.ddp_options import (
    DDP_OPTION_TYPES,
    DDP_OPTIONS,
    check_ddp_options,
    initial_tensors,
    refuse_sync_batchnorm,
    syncs_buffers,
)
from lightning_slowmo.strategies.adapters.equal_weights import sending_only_differences
from lightning_slowmo.strategies.base import EngineStrategy
from lightning_slowmo.strategies.lightning import typed_bases
from lightning_slowmo.strategies.lightning.command_line import naming_options
from lightning_slowmo.strategies.lightning.lightning_patches import fork_in_notebooks
from lightning_slowmo.strategies.options import as_timeout, take_arguments


@reading_retired_keys("shard_slow_state", "workers_per_node")
class SlowMoMixin(EngineStrategy, typed_bases.DDPStrategy):
    """Train with local steps, gossip or compressed messages instead of DDP's per-step gradient all-reduce.

    Validation, checkpoints and the model after ``fit`` use the average of the workers' models.

    Args:
        algorithm: a configuration such as ``SlowMo(sync_every=24)``, or the name of a preset.
        ddp_kwargs: options of the DistributedDataParallel within a worker, with ``processes_per_worker``.
        accelerator: as for DDPStrategy.
        parallel_devices: as for DDPStrategy.
        cluster_environment: as for DDPStrategy.
        checkpoint_io: as for DDPStrategy.
        precision_plugin: as for DDPStrategy.
        process_group_backend: as for DDPStrategy.
        timeout: timeout of Lightning's own process group, in seconds or as a timedelta.
        start_method: how processes are started, as for DDPStrategy; in a notebook they are forked.
        sync_every: steps between two syncs, or a schedule, overriding the algorithm's setting.
        settings: the :class:`Options` of all loops, other settings of the algorithm, such as ``outer_lr=1.0`` beside
            ``"lean"``, and options of DDPStrategy, such as ``broadcast_buffers=False``.

    Raises:
        ValueError: if an option is invalid.
        TypeError: if an option is unknown; the message suggests the closest one.

    Examples:
        Train on two processes, which average their models every 24 steps and then take SlowMo's outer step:

        >>> import lightning as L
        >>> from lightning_slowmo import SlowMo, SlowMoStrategy
        >>> strategy = SlowMoStrategy(SlowMo(sync_every=24, slow_momentum=0.7))
        >>> trainer = L.Trainer(strategy=strategy, accelerator="cpu", devices=2, logger=False)

        Take a preset with another period, and make each node one worker:

        >>> strategy = SlowMoStrategy("lean", sync_every=6, processes_per_worker="all")
        >>> strategy.algorithm.sync_every
        6
    """

    @naming_options("SlowMoStrategy", DDP_OPTION_TYPES)
    def __init__(
        self,
        algorithm: Algorithm | str = "slowmo",
        *,
        ddp_kwargs: dict[str, Any] | None = None,
        accelerator: Any = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: Any = None,
        checkpoint_io: Any = None,
        precision_plugin: Any = None,
        process_group_backend: str | None = None,
        timeout: timedelta | float = TIMEOUT,
        start_method: Literal["popen", "spawn", "fork", "forkserver"] = "popen",
        sync_every: int | Schedule | Literal["auto"] | None = None,
        **settings: Any,
    ) -> None:
        settings |= {} if sync_every is None else {"sync_every": sync_every}
        ddp_options = {name: settings.pop(name) for name in DDP_OPTIONS & settings.keys()}
        algorithm, options = take_arguments("SlowMoStrategy", algorithm, settings, SlowMoMixin)
        check_ddp_options(ddp_options, hierarchical=options.per_worker != 1 or options.elastic is not None)
        if ddp_kwargs and not options.processes_per_worker:
            raise ValueError("ddp_kwargs configure DDP within a worker, so they need processes_per_worker.")
        super().__init__(
            accelerator=accelerator,
            parallel_devices=parallel_devices,
            cluster_environment=cluster_environment,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
            process_group_backend=process_group_backend,
            timeout=as_timeout("timeout", timeout),
            start_method=start_method,
            **{name: value for name, value in ddp_options.items() if value is not None} | (ddp_kwargs or {}),
        )
        self._configure(algorithm, options)

    @override
    def __getstate__(self) -> dict[str, Any]:
        """Omit the state of a fit: process groups cannot be pickled."""
        omitted = "workers", "engines", "_patches", "_stopping", "_sync_log", "_failures", "_clocks", "_skipping"
        return {k: v for k, v in super().__getstate__().items() if k not in (*omitted, "_padding", "_direct_steps")}

    @override
    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore the options."""
        self.__dict__ |= state
        self._reset()

    @override
    def _configure_launcher(self) -> None:
        """Fork in a notebook, and return the sync report from spawned and forked processes."""
        fork_in_notebooks(self)
        super()._configure_launcher()
        return_report(self.launcher)

    @override
    @nccl_settings("TORCH_NCCL_DUMP_ON_TIMEOUT")  # read when the first process group is created
    def setup_environment(self) -> None:
        """Join the process group."""
        with self._connecting():
            super().setup_environment()
        self._require_hpc_file_on_all()

    @override
    @sending_only_differences()  # before an evaluation, and within a worker
    def setup(self, trainer: Trainer) -> None:
        """Set up model and optimizers as DDP does, then the engine."""
        if trainer.state.fn != "fit":
            super().setup(trainer)
            return
        if self.root_device.type not in ("cpu", "cuda"):
            raise ValueError(
                f"This strategy runs on CPUs and CUDA GPUs, not on {self.root_device.type}: set accelerator='cpu'."
            )
        processes = torch.distributed.get_world_size()
        if processes != self.world_size:
            raise RuntimeError(
                f"torch.distributed has {processes} processes, from an earlier Trainer, and this one has "
                f"{self.world_size}. Call torch.distributed.destroy_process_group() before it."
            )
        backend = self.process_group_backend
        self._find_workers(backend=backend, per_node=self.options.per_worker, machine=self.node_rank)
        layers, self._layer_sync = self._layer_sync, None
        if layers and self.workers.node:
            self.model = torch.nn.SyncBatchNorm.convert_sync_batchnorm(self.model, process_group=self.workers.node)
        elif layers and (self.workers.size > 1 or self.elastic):
            refuse_sync_batchnorm(self.lightning_module, "use the strategy 'quantized'")
        super().setup(trainer)
        self._layer_sync = layers if self.workers.node else None  # Lightning reverts the layers at teardown
        self.make_engine(trainer, self.workers, broadcast_buffers=syncs_buffers(self._ddp_kwargs), shard_syncs=True)

    @override
    def configure_ddp(self) -> None:
        """Broadcast rank 0's model. Wrap it in DDP only within a worker of several processes."""
        tensors = initial_tensors(self.lightning_module, self._ddp_kwargs)
        described = {name: f"{list(t.shape)} {t.dtype}" for name, t in tensors.items()}
        require_equal(self.workers, "The model", described, "Build the same model on all ranks.")
        senders = split_over_node(self.workers, self.workers.node) if self.workers.node else self.workers
        broadcast_if_different(senders, list(tensors.values()))
        if self.workers.node:
            self._patches.set(self, "_ddp_kwargs", {**self._ddp_kwargs, "process_group": self.workers.node})
            self.model = self._setup_model(cast(Module, self.model))
            self._register_hook(self._ddp_comm_state, self._ddp_comm_hook, self._ddp_comm_wrapper)

    def _register_hook(self, state: Any, hook: Any, wrapper: Any) -> None:
        """Register a DDP communication hook within the worker; torch's hooks read their process group from state."""
        node = self.workers.node
        if getattr(state, "process_group", node) is None:
            state.process_group = node
            self._patches.callback(setattr, state, "process_group", None)
        if hook:
            ddp = cast(DistributedDataParallel, self.model)
            ddp.register_comm_hook(node if state is None else state, wrapper(hook) if wrapper else hook)


def return_report(launcher: Any) -> None:
    """Let a launcher that spawns or forks copy the first process's ``strategy.report`` to the main process."""
    if hasattr(launcher, "get_extra_results"):
        launcher.get_extra_results = partial(_send_report, launcher.get_extra_results)
        launcher.update_main_process_results = partial(_receive_report, launcher.update_main_process_results)


def _send_report(results: Callable[[Any], dict[str, Any]], trainer: Trainer) -> dict[str, Any]:
    report = cast(SlowMoMixin, trainer.strategy).report
    return results(trainer) | {"report": vars(report) if report else None}  # Lightning traverses the results


def _receive_report(update: Callable[[Any, dict[str, Any]], None], trainer: Trainer, extra: dict[str, Any]) -> None:
    report = extra.pop("report")
    cast(SlowMoMixin, trainer.strategy)._report = SyncReport(**report) if report else None
    update(trainer, extra)


class SlowMoStrategy(SlowMoMixin, strategies.DDPStrategy):  # noqa: D101
    __doc__ = SlowMoMixin.__doc__

    package: ClassVar = lightning.pytorch
