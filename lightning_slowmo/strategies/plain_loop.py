"""Runs the algorithms in any PyTorch loop, through hooks on a model and its optimizers.

Patches these during training:

* DDP's flags for syncs of gradients and buffers, and for a static graph, to turn off its communication between workers;
* ``join_hook`` of a DDP wrapper if skipped steps are not tracked, to notice ``join()`` on a rank without any batch;
* ``__reduce_ex__`` of a model's forward hooks, so that pickles and copies of the model omit our hook.
"""

import os
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import fields, is_dataclass
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch.distributed.tensor import DTensor
from torch.jit import ScriptModule
from torch.nn import Module, ModuleList
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import shared_groups
from lightning_slowmo.communication.connections import SKIP_IDIOM
from lightning_slowmo.communication.equal_tensors import broadcast_if_different
from lightning_slowmo.communication.process_groups import SyncError
from lightning_slowmo.communication.user_collectives import is_listening
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.elastic.configuration import Elastic
from lightning_slowmo.elastic.membership import ElasticMembership, processes_as_one_worker
from lightning_slowmo.engine.engine import Engine, SyncReport
from lightning_slowmo.engine.skipped_steps import JOIN_IN_LOCKSTEP, JOIN_WITHIN_A_WORKER, SkippedSteps
from lightning_slowmo.presets import configuration
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.inner_state import average_state
from lightning_slowmo.runtime.schedules import Stages
from lightning_slowmo.strategies.adapters.ddp_options import (
    check_ddp_options,
    initial_tensors,
    options_of,
    syncs_buffers,
)
from lightning_slowmo.strategies.adapters.ddp_within_workers import form_workers
from lightning_slowmo.strategies.adapters.ddp_wrappers import (
    FIRST_BACKWARD_DONE,
    as_models,
    called_modules,
    reset_reducer,
    wrappers_in,
)
from lightning_slowmo.strategies.adapters.equal_weights import complete_constructor
from lightning_slowmo.strategies.adapters.hooked_optimizer import HookedOptimizer
from lightning_slowmo.strategies.adapters.optimizer_steps import (
    StepListener,
    enclosing_steps,
    hooks_of,
    is_hooked,
    with_wrapped,
)
from lightning_slowmo.strategies.adapters.quantized_loop import HookedSteps, runs_as_hook, take_arguments_and_node
from lightning_slowmo.strategies.lightning.lightning_patches import Patches
from lightning_slowmo.strategies.sharded import for_shards

OF_WORKERS = "sync_timeout", "processes_per_worker", "elastic"
"""The options from which ``local_steps`` forms the workers, unless it is given them."""


def hook_forward(model: Module, hook: Callable[[Module, Any], None]) -> ExitStack:
    """Register a forward pre-hook that pickles and deep copies of the module omit, until the result is closed."""
    hooks, removal = model._forward_pre_hooks, ExitStack()
    removal.enter_context(model.register_forward_pre_hook(hook, prepend=True))
    vars(hooks)["__reduce_ex__"] = lambda _: (type(hooks), ([item for item in hooks.items() if item[1] is not hook],))
    removal.callback(vars(hooks).clear)
    return removal


def _unhook(hooks: list[Any]) -> None:
    while hooks:
        hooks.pop().remove()


def counts_epochs(setting: Any) -> bool:
    """Return whether a configuration contains a schedule by epoch."""
    if isinstance(setting, Stages):
        return setting.by == "epoch"
    return is_dataclass(type(setting)) and any(counts_epochs(getattr(setting, f.name)) for f in fields(setting))


class LocalSteps:
    """Runs an algorithm in an unmodified training loop, through forward and optimizer hooks."""

    engine: Engine = None  # type: ignore[assignment]
    """The engine that runs the algorithm; None before training."""

    def __init__(self) -> None:
        self._hooks: list[Any] = []
        self._given: list[HookedOptimizer] = []
        self._latest: list[HookedOptimizer] = []  # the last other optimizer that has stepped; earlier ones may be freed
        self._forward_hooks: dict[Module, ExitStack] = {}
        self._gradient_hooks: list[Any] = []  # until a forward pass is seen
        self._wrappers: dict[DistributedDataParallel, Any] = {}  # each with its original FIRST_BACKWARD_DONE
        self._epoch: int | None = None
        self._sees_forward = False  # a loop may call parts of the model only
        self._has_seen_join, self._join_patches = False, Patches()
        self._steps: SkippedSteps | None = None

    def attach(
        self,
        models: Sequence[Module],
        optimizers: Sequence[Optimizer],
        algorithm: Algorithm | str,
        workers: Workers | ElasticMembership,
        **options: Any,
    ) -> None:
        """Collective: broadcast worker 0's models, and register the hooks."""
        for optimizer in optimizers:
            if hooks_of(optimizer) is None:
                raise TypeError(
                    f"{type(optimizer).__name__} has no step hooks, because it does not call Optimizer.__init__: pass "
                    "the optimizer that it wraps."
                )
        self.detach()
        for wrapper in wrappers_in(models):
            complete_constructor(wrapper)
        inner = [model.module if isinstance(model, DistributedDataParallel) else model for model in models]
        module = inner[0] if len(inner) == 1 else ModuleList(inner)
        tensors = list(initial_tensors(module, options).values())
        in_shards = any(isinstance(p, DTensor) for p in module.parameters())
        chosen = for_shards(algorithm) if in_shards else configuration(algorithm)
        self.engine = Engine(chosen, optimizers, workers, module, defer_outer_step=True, **options)
        broadcast_if_different(self.engine.replica.workers, tensors)
        self._hook_forward(model for model in called_modules(models) if not isinstance(model, ScriptModule))
        self._exchanges_gradients = any(runtime.in_lockstep for runtime in self.engine.replica.all_runtimes())
        self._needs_epoch = counts_epochs(chosen)
        self._given = [*map(self._hook_steps, optimizers)]
        self._hooks.append(StepListener(self._notice))
        self._hook_gradients()

    def _hook_steps(self, optimizer: Optimizer) -> HookedOptimizer:
        return HookedOptimizer(optimizer, self._exchanges_gradients, self._before_step, self._after_step)

    def _notice(self, optimizer: Optimizer) -> None:
        """Hook an optimizer that is about to step the model, unless it is a part of a hooked one, or wraps one."""
        if is_hooked(optimizer) or not self.engine.replica.ownership.concerns(optimizer):
            return
        is_aside = self.engine.holds_average or torch._C._current_graph_task_id() >= 0
        if not is_aside and not any(map(is_hooked, (*with_wrapped(optimizer), *enclosing_steps()))):
            _unhook(self._latest)
            self._latest.append(self._hook_steps(optimizer))

    def _replace(self, index: int, optimizer: Optimizer) -> None:
        """Let an optimizer take the place of a given one, and keep the algorithm's state."""
        self.engine.replica.ownership.replace(index, optimizer)
        _unhook(self._latest)
        self._given[index].remove()
        self._given[index] = self._hook_steps(optimizer)

    def _hook_gradients(self) -> None:
        """Let the engine see backward passes, in case the loop calls neither the model itself nor an optimizer."""
        parameters = [p for p in self.engine.module.parameters() if p.requires_grad and p.is_leaf and not is_lazy(p)]
        note_pass = self.engine._note_pass
        for p in {*parameters[:1], *parameters[-1:]}:
            self._gradient_hooks.append(p.register_post_accumulate_grad_hook(lambda _: note_pass()))

    def _track_skipped_steps(self) -> None:
        """Meet the other workers before each of the loop's collectives, until :meth:`detach`."""
        workers = self.engine.workers  # elastic workers take different numbers of steps anyway
        if workers.size > 1 and workers.processes > 1 and not isinstance(self.engine.membership, ElasticMembership):
            self._steps = SkippedSteps(self.engine)

    def set_epoch(self, epoch: int) -> None:
        """Set the index of the current epoch, for ``Stages(by="epoch")``. Call this before each epoch on all ranks."""
        self._epoch = epoch

    def _pass_on_epoch(self) -> None:
        if self._epoch is not None:
            self.engine.set_epoch(self._epoch)
        elif self._needs_epoch:
            raise RuntimeError(
                'Stages(by="epoch") would stay in its first stage, because this loop does not know the epoch. Call '
                'steps.set_epoch(epoch) or fabric.strategy.set_epoch(epoch) before each epoch, or use by="step".'
            )

    def _hook_forward(self, models: Iterable[Module]) -> list[Module]:
        """Move the forward hooks to these modules, and return the modules that had them."""
        models, hooked = [*models], [*self._forward_hooks]
        while self._forward_hooks:
            self._forward_hooks.popitem()[1].close()
        self._forward_hooks = {model: hook_forward(model, self._before_forward) for model in models}
        return hooked

    @torch.compiler.disable
    def _before_forward(self, model: Module, _: Any) -> None:
        wrapper = (
            model if isinstance(model, DistributedDataParallel) else DistributedDataParallel._get_active_ddp_module()
        )
        is_training = (model.module if isinstance(model, DistributedDataParallel) else model).training
        if not torch.is_grad_enabled():
            if is_training:  # a zeroth-order method needs no gradients
                self.engine._note_pass()
            return
        _unhook(self._gradient_hooks)
        self.disable_ddp_sync(wrapper)
        if wrapper is not None and wrapper._join_config.enable:
            self._follow_join()
        if wrapper is not None and wrapper.module is model:  # the model itself need not have the hook any longer
            self._hook_forward(wrapper if other is model else other for other in self._forward_hooks)
        if is_training:
            self._sees_forward = True
            self.engine.before_batch()
        else:
            self.engine._note_pass()

    def _watch_for_join(self, wrappers: Iterable[DistributedDataParallel]) -> None:
        """Follow ``join()`` from its start, where nothing listens yet: a rank without a batch has no forward pass."""

        def following(join_hook: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            self._follow_join()
            return join_hook(*args, **kwargs)

        if self._steps is None:
            for wrapper in wrappers:
                self._join_patches.set(wrapper, "join_hook", partial(following, wrapper.join_hook))

    def _follow_join(self) -> None:
        """Let a rank that waits in DDP's ``join()`` attend to the others, even if skipped steps are not tracked."""
        self._has_seen_join = True
        if self._steps is None and self.engine.workers.control is not None and not is_listening():
            self._steps = SkippedSteps(self.engine, only_in_join=True)

    def disable_ddp_sync(self, wrapper: DistributedDataParallel | None) -> None:
        """Disable DDP's communication between workers, as its ``no_sync()`` does, until :meth:`detach`."""
        if wrapper is not None and self.engine.workers.node is None:
            wrapper.require_backward_grad_sync = wrapper.require_forward_param_sync = False
            self._wrappers.setdefault(wrapper, getattr(wrapper, FIRST_BACKWARD_DONE, None))
            if wrapper.static_graph:  # or its first backward pass would wait for an exchange
                setattr(wrapper, FIRST_BACKWARD_DONE, True)

    @torch.compiler.disable
    def _before_step(self, hooked: HookedOptimizer, optimizer: Any, arguments: Any, options: Any) -> Any:
        if hooked.is_within_a_step(optimizer) or not hooked.parts.begins(optimizer):
            return None
        if self._steps and self._steps.lags_within_worker:
            raise SyncError(JOIN_WITHIN_A_WORKER)
        if self.engine.enter_joint_step(hooked.optimizer):
            self.engine.before_step(hooked.optimizer)
        else:
            self._pass_on_epoch()
            self.engine.before_batch(sync_buffers=not self._sees_forward)
        closure = next((value for value in (*arguments[1:], *options.values()) if callable(value)), None)
        if closure is None or not self._exchanges_gradients:
            return self._after_backward(hooked, optimizer)
        self.engine.before_step(hooked.optimizer)
        self.engine.before_update(hooked.optimizer)  # it may move the weights before it calls the closure

        def exchanging() -> Any:
            loss = closure()
            self._after_backward(hooked, optimizer)
            return loss

        def instead(value: Any) -> Any:
            return exchanging if value is closure else value

        return tuple(map(instead, arguments)), {name: instead(value) for name, value in options.items()}

    def _after_backward(self, hooked: HookedOptimizer, optimizer: Optimizer) -> None:
        try:
            self.engine.after_backward(index=hooked.optimizer)
        except SyncError as error:
            if self._has_seen_join and self._exchanges_gradients:
                raise SyncError(f"{error} {JOIN_IN_LOCKSTEP}") from error
            raise
        if hooked.is_outermost(optimizer):  # a GradScaler skips any other by itself
            in_lockstep = all(runtime.in_lockstep for runtime in self.engine.runtimes)
            hooked.scaled_steps.skip_if_overflowed(on_all_workers=in_lockstep or not self.engine._has_peers)

    def _report_skips_to(self, accelerated: Iterable[Any]) -> None:
        """Let Accelerate's wrappers of the given optimizers learn of the steps that all workers skip."""
        wrappers = {vars(each)["optimizer"]: each for each in accelerated}
        for hooked in self._given:
            hooked.scaled_steps.accelerated = wrappers.get(hooked.optimizer)

    @torch.compiler.disable
    def _after_step(self, hooked: HookedOptimizer, optimizer: Optimizer, *_: Any) -> None:
        if not hooked.is_within_a_step(optimizer) and hooked.parts.ends(optimizer):
            self.engine.after_step(hooked.optimizer)

    def detach(self) -> None:
        """Remove the hooks, and enable DDP's gradient all-reduce again."""
        self._hook_forward(())
        self._join_patches.close()
        if self._steps:
            self._steps.close()
        self._steps = None
        for hooks in (self._gradient_hooks, self._hooks, self._latest, self._given):
            _unhook(hooks)
        while self._wrappers:
            wrapper, done = self._wrappers.popitem()
            wrapper.require_backward_grad_sync = True
            if done is False and wrapper.process_group is dist.group.WORLD:
                reset_reducer(wrapper)
            elif done is False:
                rank_zero_warn("Wrap the model in DDP again: its static graph cannot be reset in a subgroup.")

    def load_averaged_model(self) -> None:
        """Collective: load the averaged model until the next training step."""
        if self.engine:
            self.engine.enter_consensus()

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Collective: load the averaged model for the duration of this context, in which it has no hook of ours."""
        hooked = self._hook_forward(m for m in self._forward_hooks if isinstance(m, DistributedDataParallel))
        try:
            with self.engine.consensus() if self.engine else nullcontext():
                yield
        finally:
            self._hook_forward(hooked if self._hooks else ())

    def finish(self) -> None:
        """Collective: end training, leaving the averaged model on every worker."""
        if self.engine:
            self.engine.finish()
            self.engine.replica.offload_slow_state(everything=True)
            self.detach()

    @property
    def report(self) -> SyncReport:
        """Totals of all syncs."""
        return self.engine.total


@contextmanager
def local_steps(
    model: Module | Sequence[Module],
    optimizer: Optimizer | Sequence[Optimizer],
    algorithm: Algorithm | str = "slowmo",
    workers: Workers | Elastic | None = None,
    **options: Any,
) -> Iterator[LocalSteps]:
    """Train with local steps in this context; afterwards all workers have the averaged model.

    Initialize ``torch.distributed`` before, and let all workers take the same number of steps. Gradients that an
    algorithm exchanges are exchanged when the optimizer steps, after they were clipped.

    Args:
        model: one model or a list of several, each of which may be wrapped in DDP.
        optimizer: one optimizer or several. The steps of any other optimizer on the models count, too.
        algorithm: a configuration, or the name of a preset. ``"quantized"`` needs the models wrapped in DDP, and takes
            ``node``.
        workers: the workers that train together; None forms them of all processes.
        options: the :class:`Options` of all loops, settings of the algorithm, such as ``sync_every=6``, and other
            arguments of :class:`~lightning_slowmo.Engine`.

    Raises:
        RuntimeError: if ``torch.distributed`` is not initialized although there are several processes.
        ValueError: if DDP's wrapper has an option that is not supported.
        TypeError: if an option is unknown, or ``workers`` determines it.

    Example::

        with local_steps(model, optimizer, SlowMo(sync_every=12)) as steps:
            for batch in loader:
                loss(model, batch).backward()
                optimizer.step()
                optimizer.zero_grad()
            with steps.consensus():
                validate(model)
    """
    if workers is not None and (given := [name for name in OF_WORKERS if options.get(name) is not None]):
        raise TypeError(f"local_steps does not take {given[0]} beside workers, which determines it.")
    algorithm, common, node = take_arguments_and_node("local_steps", algorithm, options, workers)
    workers = workers or common.elastic
    # Kubeflow sets WORLD_SIZE in every pod, but an elastic worker consists of local processes only.
    sizes = ("WORLD_SIZE", "LOCAL_WORLD_SIZE") if isinstance(workers, Elastic) else ("WORLD_SIZE",)
    if not dist.is_initialized() and all(int(os.environ.get(name, 1)) > 1 for name in sizes):
        raise RuntimeError("Call torch.distributed.init_process_group() first, or the processes train alone.")
    optimizers = [optimizer] if not isinstance(optimizer, Iterable) else [*optimizer]
    if runs_as_hook(algorithm, workers):
        with closing(HookedSteps(as_models(model), algorithm, node, optimizers=optimizers)) as hooked:
            yield cast(LocalSteps, hooked)
            hooked.explain_time()
        return
    if not isinstance(workers, Workers | Elastic | None):
        raise TypeError(
            f"workers must be a Workers, such as Workers.from_world(), an Elastic, or None, got {workers!r}."
        )
    models = as_models(model)
    wrappers = wrappers_in(models)
    for wrapper in wrappers:
        options = {"broadcast_buffers": syncs_buffers(of_ddp := options_of(wrapper, workers is None))} | options
        check_ddp_options(of_ddp, hierarchical=isinstance(workers, Elastic) or bool(workers and workers.node))
    accelerated = [each for each in optimizers if hasattr(each, "accelerator_state")]
    optimizers = [vars(each)["optimizer"] if each in accelerated else each for each in optimizers]
    steps, patches = LocalSteps(), Patches()
    if isinstance(workers, Elastic):
        participants = processes_as_one_worker()
    else:
        device = next(ModuleList(models).parameters()).device
        participants = workers or form_workers(models, common.per_worker, common.timeout_or(None), device, patches)
    membership = ElasticMembership(workers, participants) if isinstance(workers, Elastic) else participants
    try:
        steps.attach(models, optimizers, algorithm, membership, **common.of_engine, **options)
        steps._report_skips_to(accelerated)
        if common.track_skipped_steps and is_listening():
            warnings.warn(
                "This local_steps is nested in another, so a step that one rank skips would deadlock their syncs. If "
                f"your loop can skip one, pass all models and optimizers to a single local_steps. {SKIP_IDIOM}",
                stacklevel=3,
            )
        if common.track_skipped_steps:
            steps._track_skipped_steps()
        steps._watch_for_join(wrappers)
        for wrapper in wrappers:
            steps.disable_ddp_sync(wrapper)  # before its first forward pass, which DDP counts
        yield steps
        steps.finish()
        for each in dict.fromkeys([*optimizers, *(runtime.optimizer for runtime in steps.engine.runtimes)]):
            average_state(participants, each, shared_groups(each), required=False)  # the loop may continue with DDP
    except BaseException as error:
        if participants is not workers:
            participants.abort(error)
        raise
    finally:
        steps.detach()
        patches.close()
        if isinstance(membership, ElasticMembership):
            membership.close()
        if participants is not workers:
            participants.close()
