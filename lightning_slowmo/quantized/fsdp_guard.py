"""Checks that the replicas of a sharded model stay one model, and that they read different data.

The guard reads the parameters that the model has at the time, and so also sees those that the hook does not know.

A trained parameter that has diverged, as when a layer is added or replaced after the hook is registered, raises a
``SyncError`` that names it. A difference that rounding may have caused, as on different kinds of GPUs, and different
frozen weights cause one ``DivergenceWarning``. In bfloat16, the allowance for rounding is 31 % of a weight's value over
100 steps. Buffers, parameters in ``_ddp_params_and_buffers_to_ignore``, and weights that each node perturbs for one
pass, as SAM does, may differ.
"""

import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from itertools import count
from math import inf
from typing import Any, override
from weakref import WeakKeyDictionary, WeakMethod, WeakValueDictionary

import torch
import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from torch.jit import ScriptModule
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from lightning_slowmo.communication.process_groups import SyncError
from lightning_slowmo.quantized.fsdp_drift import Drift, Sample, Samples, Verdict, read_samples
from lightning_slowmo.quantized.fsdp_replicas import Replicas
from lightning_slowmo.quantized.model_mesh import fsdp_groups
from lightning_slowmo.quantized.repeated_data import batch_digest, check_first_batches

FIRST_COMPARISON, PERIOD = 10, 100
"""The steps before the first comparison, and between the later ones."""

DIVERGED = (
    "{} differs between the workers, which therefore no longer train one model. Likely, it was changed on some nodes "
    "only, it was added or replaced after the hook was registered, or the nodes change their gradients or step their "
    "optimizers differently."
)

DRIFTED = (
    "{} differs between the workers. That is expected of frozen weights that each node has set for itself, and a "
    "small drift is expected on different kinds of GPUs or with an optimizer that rounds at random. Otherwise, look "
    "for a change that only some nodes make. A checkpoint takes each shard from any one of the workers."
)

WAITING = (
    "Rank {} has waited {:g} s in its first forward pass with gradients, where the ranks copy worker 0's weights. If "
    "only some ranks run this pass, put it under torch.no_grad(). Otherwise the others are slow, and nothing is wrong."
)

COPIED_LATE = (
    "The gradients of the first backward pass stem from different weights on the workers, because not all ranks had "
    "arrived at the first forward pass with gradients, where they copy worker 0's. Call hook.compare_replicas() on all "
    "ranks after you have set the weights."
)

_guards: WeakValueDictionary[int, ReplicaGuard] = WeakValueDictionary()
"""The guards, in the order of their creation, which is the same on all ranks."""

_numbers = count()


@dataclass
class _Suspicion:
    """A difference that was found during a backward pass, when a loop such as SAM may have perturbed the weights.

    Attributes:
        steps: the steps between the two previous comparisons.
        samples: this rank's samples after the next optimizer step; None until there is one.
    """

    steps: int
    samples: Samples | None = None


class ReplicaGuard:
    """Makes the replicas equal before the first forward pass, and then compares samples of their parameters.

    Only an all-reduce and a call of :meth:`compare` are certain to happen on all ranks. At a forward pass or an
    optimizer's step, the guard first finds out whether all ranks arrive, and otherwise runs no collective.

    Args:
        model: the model, of whose modules the guard keeps none alive.
        replicas: the connections between the replicas.
        hook_ids: the model's parameters, each with the id of its gradient hook; None if others average its gradient.
        allow_divergence: whether replicas keep the weights that they are given, and only cause a warning.
    """

    def __init__(
        self, model: Module, replicas: Replicas, hook_ids: Mapping[Tensor, int | None], allow_divergence: bool
    ) -> None:
        self._replicas, self._hook_ids, self._allow_divergence = replicas, dict(hook_ids), allow_divergence
        self._modules = WeakValueDictionary(model.named_modules())
        self._ignored = set(getattr(model, "_ddp_params_and_buffers_to_ignore", ()))
        self._initial = {name: p for name, p in model.named_parameters() if name not in self._ignored and p.numel()}
        self._trained = {name for name, p in self._initial.items() if p.requires_grad}
        self._drift, self._warned = Drift(), False
        self._passes, self._due = 0, FIRST_COMPARISON  # since the previous comparison, and until the next
        self._steps: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()  # since the latest pass or comparison
        self._batch: int | None = None  # the digest of the first one
        self._start_handles: list[RemovableHandle] = []
        self._batch_handle: RemovableHandle | None = None
        self._active = self._awaits_start = self._awaits_batch = replicas.across.size() > 1
        self._precedes_batches = False  # whether the loop reports its batches, and has not yet had one
        self._has_missed_start = False  # whether only some ranks have arrived at the first forward pass
        self._at_setup = self._sample_initial() if self._active else []
        self._all_passes = self._comparisons = 0
        self._suspicion: _Suspicion | None = None
        if self._active:
            self._attach(model)

    def _attach(self, model: Module) -> None:
        """Hook each module with which a forward pass may begin: a loop may call only parts of the model."""
        start = _InTrainingForward(self._before_forward)
        for module in model.modules():
            is_trained = any(p.requires_grad for p in module.parameters(recurse=False))
            if isinstance(module, FSDPModule) or (is_trained and not isinstance(module, ScriptModule)):
                self._start_handles.append(module.register_forward_pre_hook(start, prepend=True))
        record = _InTrainingForward(self._record_inputs)
        self._batch_handle = model.register_forward_pre_hook(record, prepend=True, with_kwargs=True)
        _guards[next(_numbers)] = self
        _follow_optimizers()

    def close(self) -> None:
        """Remove the hooks, and release the parameters."""
        self._active = self._awaits_start = self._awaits_batch = False
        for handle in filter(None, (*self._start_handles, self._batch_handle)):
            handle.remove()
        self._initial.clear()
        self._hook_ids.clear()

    # The first step ---------------------------------------------------------------------------------------------------

    def expect_batches(self) -> None:
        """Declare that the loop calls :meth:`record_batch` on all ranks, so that earlier passes are not training."""
        self._precedes_batches = True

    def _before_forward(self, *_: Any) -> None:
        """Copy worker 0's weights if all ranks run this forward pass, and otherwise leave that for later."""
        if not self._awaits_start or self._has_missed_start:
            return
        name = "before the first batch" if self._precedes_batches else "first forward pass"
        if self._replicas.all_arrive(name, self._seconds_to_wait(), self._warn_of_wait):
            self._start()
        else:
            self._has_missed_start = True

    def _seconds_to_wait(self) -> float:
        """Return how long to wait at a forward pass: least if rank 0 has no new weights, or a batch is yet to come."""
        has_nothing_to_copy = dist.get_rank() == 0 and self._sample_initial() == self._at_setup
        if self._precedes_batches:
            return 0 if has_nothing_to_copy else self._replicas.short_wait
        return self._replicas.short_wait if has_nothing_to_copy or self._allow_divergence else inf

    def _sample_initial(self) -> list[bytes]:
        return [values.tobytes() for values, _ in read_samples(self._initial).values()]

    def _warn_of_wait(self) -> None:
        warnings.warn(WAITING.format(dist.get_rank(), self._replicas.short_wait), stacklevel=1)

    def _start(self) -> bool:
        """Collective: copy worker 0's trained weights, which may have been drawn or loaded since the set-up.

        Returns:
            Whether any rank has had other weights.
        """
        self._awaits_start, differed = False, False
        for handle in self._start_handles:
            handle.remove()
        if not self._allow_divergence:
            trained = self._replicas.maximum([p.requires_grad for p in self._initial.values()])
            chosen = [p for p, is_trained in zip(self._initial.values(), trained, strict=True) if is_trained]
            if differed := self._replicas.equalize(chosen):
                self._drop_gathered_weights()
        self._compare()
        return differed

    def _drop_gathered_weights(self) -> None:
        """Free the copies that an evaluation has left, so that FSDP2 gathers the new weights."""
        for module in [*self._modules.values()]:
            if isinstance(module, FSDPModule) and module._get_fsdp_state()._training_state.name == "IDLE":
                module.reshard()

    def _record_inputs(self, *inputs: Any) -> None:
        self._batch = batch_digest(inputs)

    def record_batch(self, batch: Any) -> None:
        """Take this as the first batch, instead of the model's inputs. Later calls do nothing."""
        if self._precedes_batches:
            self._precedes_batches = self._has_missed_start = False
        if self._batch_handle:
            self._batch_handle.remove()
            self._batch, self._batch_handle = batch_digest(batch), None

    def _compare_batches(self) -> None:
        """Collective: check whether workers have had the same first batch."""
        self._awaits_batch = False
        if self._batch_handle:
            self._batch_handle.remove()
            self._batch_handle = None
        check_first_batches(self._replicas.gather((self._replicas.across.rank(), self._batch)))

    # Comparisons ------------------------------------------------------------------------------------------------------

    def after_pass(self) -> None:
        """Collective: count a backward pass with an all-reduce, and compare the replicas if that is due.

        Raises:
            SyncError: on all ranks, if the first pass has run on different weights, or the replicas have diverged.
        """
        if not self._active:
            return
        if self._awaits_start and self._start():  # no forward hook has run, as in a compiled model, or not on all ranks
            raise SyncError(COPIED_LATE)
        if self._awaits_batch:
            self._compare_batches()
        self._steps.clear()
        self._passes, self._all_passes = self._passes + 1, self._all_passes + 1
        if self._suspicion:
            self._check_suspicion(self._suspicion)
        elif self._passes >= self._due:
            self._due = PERIOD
            self._compare(may_be_perturbed=True)

    def _check_suspicion(self, suspicion: _Suspicion) -> None:
        """Collective: compare the samples of after the optimizer's step, once a rank has taken one."""
        (has_stepped,) = self._replicas.maximum([suspicion.samples is not None])
        if has_stepped or self._passes >= PERIOD:
            self._compare(suspicion.samples)

    def after_step(self, optimizer: Optimizer) -> None:
        """Count an optimizer's steps without an all-reduce between them, which would otherwise escape all checks."""
        steps = self._steps[optimizer] = self._steps.get(optimizer, 0) + 1
        if not self._active:
            return
        if self._suspicion and self._suspicion.samples is None and self._trains_model(optimizer):
            self._suspicion.samples = read_samples(self._parameters())
        if steps == PERIOD and self._trains_model(optimizer):  # fewer may be an inner loop, whose steps are undone
            name = f"steps after pass {self._all_passes} and comparison {self._comparisons}"
            if self._replicas.all_arrive(name, self._replicas.short_wait):
                self.compare()

    def _trains_model(self, optimizer: Optimizer) -> bool:
        held = {p for group in optimizer.param_groups for p in group["params"]}
        return not held.isdisjoint(self._parameters().values())

    def compare(self) -> None:
        """Collective: compare a sample of each parameter with worker 0's.

        Raises:
            SyncError: on all ranks, if a trained parameter has diverged and that is not allowed.
        """
        if self._awaits_start:
            self._start()
        elif self._active:
            self._compare()

    def _compare(self, samples: Samples | None = None, may_be_perturbed: bool = False) -> None:
        """Collective: compare the parameters, or earlier samples of them.

        Args:
            samples: this rank's samples; None for those of the present weights.
            may_be_perturbed: whether a divergence counts only if it is still there after the optimizer's step.
        """
        steps = self._passes + max([0, *self._steps.values()]) + (self._suspicion.steps if self._suspicion else 0)
        self._passes, self._comparisons, self._suspicion = 0, self._comparisons + 1, None
        self._steps.clear()
        parameters = self._parameters()
        self._trained |= {name for name, p in parameters.items() if p.requires_grad}
        own, epsilons = {}, {}
        for name, (values, epsilon) in (samples or read_samples(parameters)).items():
            has_escaped = name in parameters and self._has_escaped(parameters[name])
            own[name] = Sample(values.tobytes(), name in self._trained, has_escaped)
            epsilons[name] = epsilon
        verdicts = self._drift.judge(own, self._replicas.of_first_worker(own), epsilons, steps)
        (worst,) = self._replicas.maximum([max(verdicts.values(), default=Verdict.EQUAL)])
        is_error = worst == Verdict.DIVERGED and not self._allow_divergence
        if is_error and may_be_perturbed:
            self._suspicion = _Suspicion(steps)
        elif is_error or (worst != Verdict.EQUAL and not self._warned):
            names = self._replicas.gather(next((name for name in verdicts if verdicts[name] == worst), None))
            message = (DIVERGED if worst == Verdict.DIVERGED else DRIFTED).format(next(filter(None, names)))
            if is_error:
                raise SyncError(f"{message} Remove the cause, or pass allow_divergence=True if this is intended.")
            self._warned = True
            rank_zero_warn(message, category=DivergenceWarning)

    def _parameters(self) -> dict[str, Tensor]:
        """Return the model's present parameters by name; for those that FSDP2 has gathered, their shards."""
        modules, found = dict(self._modules), dict[str, Tensor]()
        for prefix, module in modules.items():
            if not prefix or prefix.rpartition(".")[0] not in modules:  # a container of models may be gone
                found |= dict(module.named_parameters(prefix))
        shards = {}
        for p in (p for module in modules.values() for group in fsdp_groups(module) for p in group.fsdp_params):
            if p.sharded_state.name != "SHARDED":
                shards[getattr(p._module_info.module, p._module_info.param_name, None)] = p.sharded_param
        return {name: shards.get(p, p) for name, p in found.items() if name not in self._ignored}

    def _has_escaped(self, p: Tensor) -> bool:
        if p not in self._hook_ids:
            return True
        return self._hook_ids[p] is not None and self._hook_ids[p] not in (p._post_accumulate_grad_hooks or ())


class _InTrainingForward:
    """A forward pre-hook that passes its inputs to a method, without keeping the method's object alive.

    It ignores passes without gradients, which a single node may run, and those that recompute activations. In compiled
    code, it runs only where FSDP2's own hook breaks the graph anyway.
    """

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = WeakMethod(method)

    def __call__(self, module: Module, *inputs: Any) -> None:
        if torch.is_grad_enabled() and (isinstance(module, FSDPModule) or not torch.compiler.is_compiling()):
            self._call(*inputs)

    @torch.compiler.disable
    def _call(self, *inputs: Any) -> None:
        if torch._C._current_graph_task_id() < 0 and (alive := self._method()):
            with torch.no_grad():
                alive(*inputs)

    def __deepcopy__(self, _: Any) -> _InTrainingForward:
        return self

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        """Let a pickled layer load without this package: ``{}.get(module, inputs)`` returns the inputs as they are."""
        return getattr, ({}, "get")


@cache
def _follow_optimizers() -> None:
    """Report the steps of all optimizers to the guards. One hook serves all, since a guard may vanish during a step."""

    def after_step(optimizer: Optimizer, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            for guard in [*_guards.values()]:
                guard.after_step(optimizer)

    register_optimizer_step_post_hook(after_step)
