"""``Trainer(strategy="slowmo")``: each process takes local steps, and an algorithm syncs the workers.

Patches the results of a spawning launcher, so that ``strategy.report`` reaches the main process.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, ClassVar, Literal, cast

import lightning.pytorch
import torch
from lightning.pytorch import Trainer, strategies
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from lightning_slowmo.checkpoints.tracker import KEPT
from lightning_slowmo.checks import check_integer
from lightning_slowmo.communication.equal_tensors import broadcast_if_different
from lightning_slowmo.communication.node_split import split_over_node
from lightning_slowmo.communication.process_groups import TIMEOUT, nccl_settings
from lightning_slowmo.elastic.configuration import Elastic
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
from lightning_slowmo.strategies.base import EngineStrategy, as_timeout
from lightning_slowmo.strategies.lightning import typed_bases
from lightning_slowmo.strategies.lightning.arguments import with_settings
from lightning_slowmo.strategies.lightning.command_line import Constructor, naming_settings
from lightning_slowmo.strategies.lightning.lightning_patches import fork_in_notebooks, require_internals


def refusing_a_period_as_timeout(constructor: Constructor) -> Constructor:
    """Make a constructor raise a TypeError if its second argument is a number too small to be meant as seconds."""

    @functools.wraps(constructor)
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        if len(args) > 1 and isinstance(number := args[1], int | float) and number < 60:
            raise TypeError(
                f"SlowMoStrategy({args[0]!r}, {number!r}) does not say what the number is. Write sync_every={number} "
                f"for steps between syncs, or sync_timeout={number} for seconds to wait."
            )
        constructor(self, *args, **kwargs)

    return cast(Constructor, __init__)


@reading_retired_keys("shard_slow_state", "workers_per_node")
class SlowMoMixin(EngineStrategy, typed_bases.DDPStrategy):
    """Train with local steps, gossip or compressed messages instead of DDP's per-step gradient all-reduce.

    Validation, checkpoints and the model after ``fit`` use the average of the workers' models.

    Args:
        algorithm: a configuration such as ``SlowMo(sync_every=24)``, or the name of a preset.
        sync_timeout: how long a worker waits for the others, in seconds or as a timedelta; None for ``timeout``.
        on_nonfinite: what to do when a worker's parameters are NaN or infinite at a sync: ``"raise"``, or ``"skip"``
            that worker and reset it to the average of the others.
        processes_per_worker: how many processes of a machine form one worker, with DDP between them: a number, or
            ``"all"``. None makes every process a worker.
        ddp_kwargs: options of that DistributedDataParallel.
        offload_slow_state: ``"cpu"`` to keep the global parameters, the slow momentum and the error-feedback residuals
            in CPU memory, and the local weights during a validation.
        log_syncs: whether to log the syncs' metrics every ``log_every_n_steps`` steps, and a line after the fit.
        local_metrics: whether metrics that are logged in training steps with ``sync_dist=True`` stay local,
            which avoids a blocking all-reduce per step.
        elastic: configuration of fault-tolerant elastic training, see :class:`~lightning_slowmo.Elastic`. All processes
            of this Trainer form one elastic worker.
        accelerator: as for DDPStrategy.
        parallel_devices: as for DDPStrategy.
        cluster_environment: as for DDPStrategy.
        checkpoint_io: as for DDPStrategy.
        precision_plugin: as for DDPStrategy.
        process_group_backend: as for DDPStrategy.
        timeout: timeout of Lightning's own process group, in seconds or as a timedelta.
        start_method: how processes are started, as for DDPStrategy; in a notebook they are forked.
        weight: this worker's weight in the average, such as its number of samples.
        sync_every: steps between two syncs, or a schedule, overriding the algorithm's setting.
        save_worker_state: whether a checkpoint includes a file per process. Without these, training resumes from the
            averaged model, with the slow momentum and the first worker's optimizer state.
        keep_vanished_checkpoints: how many checkpoints keep their per-worker files after they were deleted, compressed
            or moved out of their folder by anything but Lightning; None for all.
        track_skipped_steps: whether the ranks meet before each collective of a module that can skip an optimizer step.
            With False, nothing in ``torch.distributed`` is wrapped, and a step that one rank skips may deadlock.
        equal_streams: whether all ranks get equally many batches from a dataloader without a length, as DDP requires.
            The ranks then do not wait for each other at the end of an epoch, and unequal streams may hang.
        settings: other settings of the algorithm, such as ``outer_lr=1.0`` beside ``"lean"``, and options of
            DDPStrategy, such as ``broadcast_buffers=False``.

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

    @naming_settings(DDP_OPTION_TYPES)
    @refusing_a_period_as_timeout
    def __init__(
        self,
        algorithm: Algorithm | str = "slowmo",
        sync_timeout: timedelta | float | None = None,
        on_nonfinite: Literal["raise", "skip"] = "raise",
        processes_per_worker: int | Literal["all"] | None = None,
        ddp_kwargs: dict[str, Any] | None = None,
        offload_slow_state: Literal["cpu"] | None = None,
        log_syncs: bool = True,
        local_metrics: bool = False,
        elastic: Elastic | None = None,
        accelerator: Any = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: Any = None,
        checkpoint_io: Any = None,
        precision_plugin: Any = None,
        process_group_backend: str | None = None,
        timeout: timedelta | float = TIMEOUT,
        start_method: Literal["popen", "spawn", "fork", "forkserver"] = "popen",
        *,
        weight: float = 1.0,
        sync_every: int | Schedule | Literal["auto"] | None = None,
        save_worker_state: bool = True,
        keep_vanished_checkpoints: int | None = KEPT,
        track_skipped_steps: bool = True,
        equal_streams: bool = False,
        **settings: Any,
    ) -> None:
        settings |= {} if sync_every is None else {"sync_every": sync_every}
        ddp_options = {name: settings.pop(name) for name in DDP_OPTIONS & settings.keys()}
        check_ddp_options(ddp_options, hierarchical=processes_per_worker not in (None, 1) or elastic is not None)
        algorithm = with_settings(type(self).__name__, algorithm, settings, SlowMoMixin)
        if processes_per_worker not in (None, "all"):
            check_integer("processes_per_worker, if not 'all',", processes_per_worker)
        if ddp_kwargs and not processes_per_worker:
            raise ValueError("ddp_kwargs configure DDP within a worker, so they need processes_per_worker.")
        limit = as_timeout("timeout", timeout)
        super().__init__(
            accelerator=accelerator,
            parallel_devices=parallel_devices,
            cluster_environment=cluster_environment,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
            process_group_backend=process_group_backend,
            timeout=limit,
            start_method=start_method,
            **{name: value for name, value in ddp_options.items() if value is not None} | (ddp_kwargs or {}),
        )
        self.sync_timeout = limit if sync_timeout is None else as_timeout("sync_timeout", sync_timeout)
        self.processes_per_worker = processes_per_worker or 1
        options: dict[str, Any] = {"on_nonfinite": on_nonfinite, "offload_slow_state": offload_slow_state}
        options |= {"weight": weight} if weight != 1 else {}
        options |= {} if save_worker_state else {"save_worker_state": False}
        self._tracks_skipped_steps, self._vanished_kept = track_skipped_steps, keep_vanished_checkpoints
        self._equal_streams = equal_streams
        self._configure(algorithm, log_syncs, local_metrics, elastic, **options)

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

    @override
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
        self._find_workers(backend=backend, per_node=self.processes_per_worker, machine=self.node_rank)
        if any(isinstance(value, self.package.plugins.LayerSync) for value in vars(self).values()):
            require_internals(self, feature="sync_batchnorm")
        layers, self._layer_sync = getattr(self, "_layer_sync", None), None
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
            require_internals(self, feature="DDP within a worker")
            self._patches.set(self, "_ddp_kwargs", {**self._ddp_kwargs, "process_group": self.workers.node})
            self.model = self._setup_model(cast(Module, self.model))
            self._register_hook(self._ddp_comm_state, self._ddp_comm_hook, self._ddp_comm_wrapper)

    def _register_hook(self, state: Any, hook: Any, wrapper: Any) -> None:
        """Register a DDP communication hook within the worker; torch's hooks read their process group from state."""
        node = self.workers.node
        if getattr(state, "process_group", node) is None:
            state.process_group = node
            self._patches.on_undo(partial(setattr, state, "process_group", None))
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
