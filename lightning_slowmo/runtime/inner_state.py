"""What a sync does with the inner optimizer's state: it resets, keeps or averages it."""

import warnings
from collections.abc import Collection, Sequence
from typing import Any, Literal, get_args

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import as_one_group, bucket_numel, buckets, local_tensor, wait_for
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.base import Runtime, average
from lightning_slowmo.runtime.optimizer_probes import innermost, is_per_element_state, proportional
from lightning_slowmo.runtime.packed_state import editing, is_editable, is_packed

InnerBuffers = Literal["reset", "maintain", "average", "auto"]
"""What happens to the inner optimizer's state at a sync: it is cleared, kept per worker, or averaged. ``"auto"`` is the
SlowMo paper's choice: it clears the momentum of SGD and keeps Adam's moments. It also clears a momentum that is a
parameter's only state, as Muon's is."""


def check_buffers(value: Any) -> None:
    """Raise ValueError unless the value is one of :data:`InnerBuffers`."""
    if value not in get_args(InnerBuffers):
        raise ValueError(f"inner_buffers must be one of {', '.join(get_args(InnerBuffers))}, got {value!r}.")


def treat_inner_state(runtime: Runtime, treatment: InnerBuffers, parameters: Collection[Tensor]) -> None:
    """Collective: reset, keep or average the state of some parameters, and of their aliases."""
    if treatment == "average":
        average_state(runtime.workers, runtime.optimizer, groups_with_aliases(runtime, parameters))
    elif treatment != "maintain":
        stepped = [*parameters, *_aliases_of(runtime, parameters)]
        reset_state(runtime.optimizer, stepped, only_momentum=treatment == "auto")


def groups_with_aliases(runtime: Runtime, parameters: Collection[Tensor]) -> list[list[Tensor]]:
    """Return some synced parameters by parameter group, and their aliases, which have optimizer state of their own."""
    chosen = set(parameters)
    groups = [[p for p in group if p in chosen] for group in runtime.trained_groups()]
    aliases = _aliases_of(runtime, chosen)
    return [*groups, aliases] if aliases else groups


def _aliases_of(runtime: Runtime, parameters: Collection[Tensor]) -> list[Tensor]:
    """Return the inner optimizer's further parameters that lie in the memory of these."""
    if not runtime._aliases:
        return []
    bases, held = set(parameters), set(runtime.held_parameters())
    return [alias for alias, base in runtime._aliases.items() if base in bases and alias in held]


def average_state(
    workers: Workers, optimizer: Optimizer, groups: Sequence[Sequence[Tensor]], *names: str, required: bool = True
) -> None:
    """Collective: average optimizer state such as ``exp_avg``, for the parameters that have it on every worker.

    Args:
        workers: the workers that train together.
        optimizer: the inner optimizer.
        groups: the parameters, by parameter group.
        names: the keys of the state to average; by default every tensor with its parameter's shape.
        required: whether state that cannot be averaged is an error. Otherwise it stays local, with a warning.

    Raises:
        TypeError: if it is required, and some state is of a tensor class that cannot be read or written.
    """
    for group in as_one_group(groups):
        state = {p: optimizer.state.get(p, {}) for p in group}
        keys = {name for p in group for name, t in state[p].items() if is_per_element_state(t, p)}
        for name in names or sorted(set().union(*workers.gather_objects(keys))):
            has = torch.tensor([float(is_per_element_state(state[p].get(name), p)) for p in group], dtype=torch.float64)
            everywhere = wait_for(workers.gather_numbers(has)).all(0).tolist()
            holders = [p for p, shared in zip(group, everywhere, strict=True) if shared]
            tensors = [state[p][name] for p in holders]
            if any(map(is_packed, tensors)):
                _average_packed(workers, tensors, required)
            else:
                average(workers, [tensors])


def _average_packed(workers: Workers, tensors: Sequence[Tensor], required: bool) -> None:
    """Collective: average tensors of which some are packed. Only one bucket of them is unpacked at a time."""
    examples = {type(local_shard(t)): t for t in tensors}
    refused = [kind for kind, t in examples.items() if not is_editable(t)]
    for kind in refused:
        message = (
            f"The optimizer's state of type {kind.__name__} cannot be averaged. Use an optimizer with plain state, or "
            "let that class implement copy_() to and from plain tensors."
        )
        if required:
            raise TypeError(message)
        warnings.warn(f"{message} It matters only if training continues with DDP.", stacklevel=2)
    groups = [[t for t in tensors if type(local_shard(t)) not in refused]]
    for bucket in buckets(groups, bucket_numel(groups)):
        with editing(bucket.parameters) as values:
            average(workers, [values])


def initial_state(optimizer: Optimizer, parameters: Sequence[Tensor] | None = None) -> dict[Tensor, dict[str, Any]]:
    """Return an optimizer's state before its first step, for some of its parameters or by default for all.

    That is empty, except for Adagrad, which creates its state in its constructor.
    """
    if not isinstance(optimizer, torch.optim.Adagrad):
        return {}
    options = {name: optimizer.defaults[name] for name in ("initial_accumulator_value", "fused")}
    if parameters is None:
        parameters = [p for group in optimizer.param_groups for p in group["params"]]
    return dict(torch.optim.Adagrad([{"params": parameters}], **options).state)


def reset_state(optimizer: Optimizer, parameters: Sequence[Tensor], only_momentum: bool = False) -> None:
    """Return an optimizer's state for some parameters to that before its first step.

    SGD's momentum is zeroed rather than deleted: fused SGD would recreate it uninitialized, and leave it so in a step
    that a gradient scaler skips.

    Args:
        optimizer: the inner optimizer.
        parameters: the parameters whose state is reset.
        only_momentum: whether to keep all state but the momentum that ``"auto"`` of :data:`InnerBuffers` clears.
    """
    if only_momentum:
        optimizer = innermost(optimizer)
    initial, momenta = {} if only_momentum else initial_state(optimizer, parameters), []
    dampened = {id(p) for g in optimizer.param_groups if g.get("dampening") and not g.get("fused") for p in g["params"]}
    for p in parameters:
        state = optimizer.state.get(p, {})
        momentum: Any = state.get("momentum_buffer")
        alone = momentum is not None and len(state) == 1
        of_sgd_variant = only_momentum and momentum is not None and not alone and proportional(optimizer)
        if of_sgd_variant or (alone and id(p) not in dampened):  # a first step is not dampened
            momenta.append(momentum if momentum.is_sparse else local_tensor(momentum))
        elif alone or not only_momentum:
            state.clear()
            state.update(initial.get(p, {}))
    for momentum in filter(is_packed, momenta):
        with editing([momentum]) as (values,):
            values.zero_()
    if plain := [momentum for momentum in momenta if not is_packed(momentum)]:
        torch._foreach_zero_(plain)
