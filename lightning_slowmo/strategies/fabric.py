"""Runs the algorithms in a loop with Lightning Fabric.

Patches a DDP wrapper's flags for syncs of gradients and buffers, and for a static graph, for as long as that wrapper
lives. That turns off its own communication between workers.
"""

import atexit
from typing import Any, override

import torch
import torch.distributed as dist
from lightning.fabric.strategies import DDPStrategy
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from lightning_slowmo.checkpoints import checkpoint as checkpoints
from lightning_slowmo.checkpoints import worker_files
from lightning_slowmo.checkpoints.checkpoint_io import StreamsCheckpoints
from lightning_slowmo.checkpoints.tracker import CheckpointTracker
from lightning_slowmo.communication.control_plane import ControlPlane
from lightning_slowmo.communication.interfaces import name_interface
from lightning_slowmo.communication.process_groups import TIMEOUT, nccl_settings
from lightning_slowmo.communication.startup import roll_call
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.saved_arguments import reading_retired_keys
from lightning_slowmo.strategies.adapters.ddp_options import check_ddp_options, syncs_buffers
from lightning_slowmo.strategies.adapters.ddp_wrappers import wrappers_in
from lightning_slowmo.strategies.adapters.equal_weights import sending_only_differences
from lightning_slowmo.strategies.adapters.optimizer_steps import held_by
from lightning_slowmo.strategies.fabric_evaluation import Evaluations
from lightning_slowmo.strategies.lightning.command_line import naming_options
from lightning_slowmo.strategies.lightning.first_host import located_by_fabric
from lightning_slowmo.strategies.lightning.lightning_patches import fork_in_notebooks, require_internals
from lightning_slowmo.strategies.lightning.small_messages import SmallMessages, place_of
from lightning_slowmo.strategies.options import as_timeout, take_arguments
from lightning_slowmo.strategies.plain_loop import LocalSteps


@reading_retired_keys("workers_per_node")
class SlowMoFabricStrategy(LocalSteps, StreamsCheckpoints, SmallMessages, DDPStrategy):
    """Local steps in a loop with Fabric.

    ``fabric.save`` writes the averaged model, which stays loaded until the next training step. So does an evaluation
    that all ranks begin outside ``consensus()``.

    Args:
        algorithm: a configuration, or the name of a preset.
        settings: the :class:`Options` of all loops, settings of the algorithm, such as ``sync_every=6``, and options of
            Fabric's DDPStrategy.

    Example::

        fabric = Fabric(strategy=SlowMoFabricStrategy(SlowMo(sync_every=24)), devices=2)
        fabric.launch()
        model, optimizer = fabric.setup(model, optimizer)
        ...
        with fabric.strategy.consensus():
            validate(model)
        fabric.save(path, {"model": model, "optimizer": optimizer})
        fabric.strategy.finish()
    """

    _processes: ControlPlane | None = None  # not the workers', whose control messages may be in flight at a barrier
    _watch: RemovableHandle | None = None  # of the hook on all optimizers, until one is set up
    _evaluations: Evaluations | None = None  # with the engine
    _has_warned = False

    @naming_options("SlowMoFabricStrategy")
    def __init__(self, algorithm: Algorithm | str = "slowmo", **settings: Any) -> None:
        takers = DDPStrategy, DistributedDataParallel
        self.algorithm, self.options = take_arguments("SlowMoFabricStrategy", algorithm, settings, *takers)
        check_ddp_options(settings, hierarchical=self.options.per_worker != 1)
        settings["timeout"] = as_timeout("timeout", settings.get("timeout") or self.options.timeout_or(None))
        LocalSteps.__init__(self)
        DDPStrategy.__init__(self, **settings)
        require_internals(self)
        self._tracker = CheckpointTracker(self.options.keep_vanished_checkpoints)
        self._models: list[Module] = []
        self._optimizers: list[Optimizer] = []

    @override
    def __getstate__(self) -> dict[str, Any]:
        """Omit the state of training: Fabric's wrapper refers to its strategy, and so do its pickles and copies."""
        connections = dict.fromkeys(("engine", "_workers", "_processes", "_watch", "_evaluations"))
        return vars(self) | vars(LocalSteps()) | connections | {"_models": [], "_optimizers": []}

    @override
    def _configure_launcher(self) -> None:
        """Fork in a notebook."""
        fork_in_notebooks(self)
        super()._configure_launcher()

    @override
    @nccl_settings("TORCH_NCCL_DUMP_ON_TIMEOUT")
    def setup_environment(self) -> None:
        """Join the process group, and group the processes into workers."""
        name_interface(getattr(self.cluster_environment, "main_address", None))
        self._set_world_ranks()
        with roll_call(self.cluster_environment, self._timeout or TIMEOUT, self.num_processes):
            super().setup_environment()
        self._workers = Workers.from_world(
            self.options.timeout_or(self._timeout),
            self.root_device,
            self.process_group_backend,
            per_node=self.options.per_worker,
            machine=self.node_rank,
        )
        if self._workers.node:
            self._ddp_kwargs["process_group"] = self._workers.node
        if self.num_nodes > 1:
            self._processes = ControlPlane(timeout=self._timeout or TIMEOUT)
            self._processes._connect_control(self.node_rank, leader=-1)  # the first process has the workers' sockets
        atexit.register(self._warn_if_unfinished)

    @override
    def _gather(self, value: Any) -> list[Any] | None:
        if not (self._processes and dist.is_initialized()):
            return None
        if self._steps:
            self._steps.before_collective(place_of(value))
        return self._processes.gather_objects(value)

    @override
    @sending_only_differences()
    def setup_module(self, module: Module) -> DistributedDataParallel:
        """Wrap a model in DDP, so that its training methods are called as under ``ddp``."""
        if not self._optimizers and self._watch is None:
            self._watch = register_optimizer_step_pre_hook(self._warn_of_missing_optimizer)
        self._models.append(model := super().setup_module(module))
        model.require_forward_param_sync = False  # no buffer broadcast in each forward pass
        if self.engine:
            self.engine.replica.ownership.note_all_reduced(module)
        return model

    @torch.compiler.disable
    def _warn_of_missing_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        """Warn once if any optimizer trains a model before one has been set up."""
        trained = held_by(optimizer)
        if self._has_warned or all(trained.isdisjoint(model.parameters()) for model in self._models):
            return
        self._has_warned = True
        rank_zero_warn(
            f"Fabric has not set up the optimizer {type(optimizer).__name__}, so the workers all-reduce in every step, "
            "as with DDP. Pass it to fabric.setup(model, optimizer) or to fabric.setup_optimizers(optimizer)."
        )

    @override
    def setup_optimizer(self, optimizer: Optimizer) -> Optimizer:
        """Add an optimizer to the algorithm.

        Once training has begun, it takes the place of one with the same parameters. Otherwise that training is finished
        first, and the optimizers of other models and of its own parameters are dropped.
        """
        if self._watch is not None:
            self._watch.remove()
        if self.engine and any(runtime.steps for runtime in self.engine.runtimes):
            if self._hooks and (index := self.engine.replica.ownership.replaced_by(optimizer)) is not None:
                self._replace(index, optimizer)
                self._optimizers[index] = optimizer
                self._take_over_scaling(False)
                return optimizer
            self.finish()
            trained = held_by(optimizer)
            of_model = {p for model in self._models if trained & set(model.parameters()) for p in model.parameters()}
            others = of_model - trained
            self._optimizers = [o for o in self._optimizers if others.issuperset(o.param_groups[0]["params"])]
        self._optimizers.append(optimizer)
        self._attach()
        return optimizer

    def _attach(self) -> None:
        """Collective: start the algorithm on all models and optimizers that have been set up."""
        options = self.options.of_engine | {"broadcast_buffers": syncs_buffers(self._ddp_kwargs)}
        self.attach(self._models, self._optimizers, self.algorithm, self._workers, shard_syncs=True, **options)
        if self.options.track_skipped_steps:
            self._track_skipped_steps()
        self._watch_for_join(wrappers_in(self._models))
        self._take_over_scaling(False)
        self._evaluations = Evaluations(self.engine, self._evaluations)

    @override
    @torch.compiler.disable
    def _before_forward(self, model: Module, inputs: Any) -> None:
        if self._evaluations:
            self._evaluations.before_forward(model.module if isinstance(model, DistributedDataParallel) else model)
        super()._before_forward(model, inputs)

    @override
    def optimizer_step(self, optimizer: Any, **kwargs: Any) -> Any:
        """Step an optimizer. The step counts even if Fabric's gradient scaler skips it."""
        self._take_over_scaling(True)
        try:
            return super().optimizer_step(optimizer, **kwargs)
        finally:
            self._take_over_scaling(False)

    def _take_over_scaling(self, enabled: bool) -> None:
        """Unscale in the optimizers' hooks. Only during a step: Fabric refuses to clip for such an optimizer."""
        for hooked in self._given:
            hooked.scaled_steps.enable(enabled)

    @override
    def save_checkpoint(self, path: Any, state: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Write the averaged model and, if the state has an optimizer, the per-worker state."""
        self.load_averaged_model()
        write = super().save_checkpoint
        if not (self.engine and any(isinstance(entry, Optimizer) for entry in state.values())):
            write(path, state, *args, **kwargs)
            return
        state, io = dict(state), self.checkpoint_io

        def write_main() -> None:
            if self.is_global_zero:
                self._tracker.add_list(state, path)
            write(path, state, *args, **kwargs)

        of_first = self._tracker.clean_up(path, io, self.engine.workers, self.global_rank, self.world_size)
        checkpoints.save(self.engine, state, of_first, self.global_rank, io, write_main, self._tracker.saved)
        if self.is_global_zero:
            self._tracker.after_save(path, io, state[checkpoints.KEY]["name"])

    @override
    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Restore the state: exactly if it has an optimizer; otherwise the algorithm restarts from the weights."""
        with located_by_fabric(self, path, state) as located:
            path = worker_files.checkpoint_at(located.path)
            remainder = super().load_checkpoint(located.received or path, state, *args, **kwargs)
        if self.engine and isinstance(state, dict) and any(isinstance(entry, Optimizer) for entry in state.values()):
            loaded = [each for each in self._optimizers if any(each is entry for entry in state.values())]
            if len(loaded) == len(remainder.get(checkpoints.KEY, {}).get("order", ())) < len(self._optimizers):
                self._optimizers = loaded  # they had replaced the others, which this script has set up again
                self._attach()
            files, weights_only = (path, self.checkpoint_io), kwargs.get("weights_only")
            options = {} if weights_only is None else {"weights_only": weights_only}
            checkpoints.load(
                self.engine, remainder, self.global_rank, *files, self._optimizers, located.folders, **options
            )
            if self.is_global_zero:
                self._tracker.continue_list(remainder, path)
            remainder.pop(checkpoints.KEY, None)
        return remainder

    def _warn_if_unfinished(self) -> None:
        """Warn if the process exits while the workers' models differ."""
        if (
            self._hooks
            and not self.engine.holds_average
            and any(r.steps and not r.parameters_identical for r in self.engine.runtimes)
        ):
            rank_zero_warn(
                "The workers' models differ at the end of this process. Call fabric.strategy.finish() or fabric.save() "
                "after training, before you use the weights: both load the averaged model."
            )
