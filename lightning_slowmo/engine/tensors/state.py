"""The rule for each kind of state. Syncs, validation, checkpoints and the end of training all use these rules.

=============================  ===========================================  ========================
state                          at a sync                                    in the averaged model
=============================  ===========================================  ========================
trained parameters             as the algorithm prescribes                  average
tensors in their memory        follow them                                  follow them
Kahan buffers                  part of their weights                        stay local
unowned parameters             averaged if they differ                      average
parameters without training    stay local                                   worker 0's
batch-norm statistics          averaged once per period of an outer loop    average
other buffers                  worker 0's, as with DDP                      worker 0's
weight copies in an            shifted with the weights; averaged if the    average
optimizer's state              weights become identical
LBFGS's history                forgets the last step                        stays local
other optimizer state          as ``inner_buffers`` prescribes              stays local
=============================  ===========================================  ========================

While worker 0 is idle, "other buffers" are those of the first worker that is not.

Nothing else is mixed: an average of unit vectors is not a unit vector, and an average of codebooks is no codebook.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.equal_tensors import differing_tensors
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.inner_state import average_state
from lightning_slowmo.runtime.model_tensors import shared_buffers, shared_tensors
from lightning_slowmo.runtime.optimizer_probes import is_per_element_state, weight_copy_keys
from lightning_slowmo.runtime.packed_state import editing
from lightning_slowmo.runtime.tensor_names import by_name

# The model ------------------------------------------------------------------------------------------------------------


def batch_norm_statistics(module: Module) -> set[Tensor]:
    """Return the running means and variances of the module's normalization layers."""
    layers = [part for part in module.modules() if isinstance(part, torch.nn.modules.batchnorm._NormBase)]
    return {t for layer in layers for t in layer.buffers(recurse=False) if t.is_floating_point()}


@contextmanager
def keeping_versions(module: Module) -> Iterator[None]:
    """Let a sync run between a forward and a backward pass, which then combines new weights with old activations."""
    tensors = [t for t in (*module.parameters(), *module.buffers()) if not is_lazy(t) and not t.is_inference()]
    with torch.inference_mode(False), torch.autograd._unsafe_preserve_version_counter(tuple(tensors)):
        yield


def same_shape_tensors(workers: Workers, module: Module, exclude: Container[Tensor]) -> list[Tensor]:
    """Collective: return the parameters and buffers outside ``exclude`` with one shape and dtype on all workers."""
    tensors = {name: t for name, t in (shared_tensors(module) | shared_buffers(module)).items() if t not in exclude}
    shapes = {name: f"{list(t.shape)} {t.dtype}" for name, t in tensors.items()}
    gathered = workers.gather_objects(shapes)
    return [t for name, t in tensors.items() if all(row.get(name) == shapes[name] for row in gathered)]


def replicated_in_node(workers: Workers, parameters: Sequence[Tensor]) -> bool:
    """Collective: return whether each worker has several processes with the same parameters, rather than shards."""
    if workers.node is None:
        return False
    sharded = any(hasattr(p, "_local_tensor") for p in parameters) or differing_tensors(
        Workers(workers.node), parameters
    )
    return not any(workers.gather_objects(bool(sharded)))


# The order of parameters ----------------------------------------------------------------------------------------------

Order = list[list[list[str]]]
"""For each optimizer, the names of the parameters in each of its groups."""


def parameter_names(module: Module, optimizers: Iterable[Optimizer]) -> dict[Tensor, str]:
    """Return the name of each optimized parameter: its name in the module, or else its position in the optimizer."""
    known, names = {p: name for name, p in by_name(module.named_parameters()).items()}, {}
    for number, optimizer in enumerate(optimizers):
        for index, group in enumerate(optimizer.param_groups):
            for position, p in enumerate(group["params"]):
                names[p] = known.get(p, f"{number}.{index}.{position}")
    return names


def parameter_order(module: Module, optimizers: Sequence[Optimizer]) -> Order:
    """Return the order in which optimizers hold their parameters and save their state."""
    names = parameter_names(module, optimizers)
    return [[[names[p] for p in group["params"]] for group in optimizer.param_groups] for optimizer in optimizers]


def reorder_parameters(module: Module, optimizers: Sequence[Optimizer], order: Order) -> None:
    """Sort each parameter group into the given order, if it contains the same parameters."""
    names = parameter_names(module, optimizers)
    for optimizer, groups in zip(optimizers, order, strict=False):
        for group, wanted in zip(optimizer.param_groups, groups, strict=False):
            position = {name: index for index, name in enumerate(wanted)}
            if position.keys() == {names[p] for p in group["params"]}:
                group["params"].sort(key=lambda p, position=position: position[names[p]])


def agree_on_parameter_order(workers: Workers, module: Module, optimizers: Sequence[Optimizer]) -> None:
    """Collective: sort parameter groups into the module's order if their order differs between workers.

    Groups built from sets differ in this way, and buckets and checkpoints follow the optimizer's order.
    """
    local = parameter_order(module, optimizers)
    if any(order != local for order in workers.gather_objects(local)):
        position = {name: index for index, name in enumerate(by_name(module.named_parameters()))}
        order = [[sorted(group, key=lambda name: position.get(name, len(position))) for group in o] for o in local]
        reorder_parameters(module, optimizers, order)


# Optimizer state that depends on the weights --------------------------------------------------------------------------


def weight_copies(runtime: Runtime) -> list[tuple[Tensor, Tensor]]:
    """Return each copy of a weight in the optimizer's state, as in schedule-free optimizers, with that weight."""
    names, state = weight_copy_keys(runtime.optimizer), runtime.optimizer.state
    weights = [p for p in runtime.trained_parameters() if p in state] if names else []
    return [(state[p][name], p) for p in weights for name in names if is_per_element_state(state[p].get(name), p)]


def average_weight_copies(runtime: Runtime) -> None:
    """Collective: average the weight copies in the optimizer's state."""
    if names := weight_copy_keys(runtime.optimizer):
        average_state(runtime.workers, runtime.optimizer, runtime.trained_groups(), *names)


def train_mode_holders(runtimes: Sequence[Runtime]) -> list[dict[str, Any]]:
    """Return the dictionaries in which optimizers record whether they hold training or evaluation weights."""
    holders = [holder for r in runtimes for holder in (vars(r.optimizer), *r.optimizer.param_groups)]
    return [holder for holder in holders if "train_mode" in holder]


def shift_weight_copies(runtime: Runtime) -> AbstractContextManager[None]:
    """Shift the optimizer's weight copies by as much as the algorithm changes the weights in this context."""
    return torch.no_grad() if runtime.passive or not weight_copy_keys(runtime.optimizer) else _shifting(runtime)


@contextmanager
def _shifting(runtime: Runtime) -> Iterator[None]:
    was_equal, copies = runtime.parameters_identical, weight_copies(runtime)
    with torch.no_grad():
        for copy, p in copies:
            with editing([copy]) as (values,):
                local_tensor(values).sub_(local_tensor(p))
        yield
        if runtime.parameters_identical and not was_equal:
            average_weight_copies(runtime)
        for copy, p in copies:
            with editing([copy]) as (values,):
                local_tensor(values).add_(local_tensor(p))


def has_no_outer_step(runtime: Runtime) -> bool:
    """Return whether :func:`outer_step` is known to do nothing now. A user's runtime or optimizer may always act."""
    is_ours = type(runtime).apply_outer_step.__module__.startswith("lightning_slowmo.")
    return is_ours and not runtime.outer_step_due and isinstance(runtime.optimizer, torch.optim.SGD | torch.optim.Adam)


def outer_step(runtime: Runtime) -> None:
    """Apply the outer step if one is due, and keep LBFGS from estimating curvature across two batches.

    Between batches the gradient also changes because the data or the averaged weights do. LBFGS would mistake that for
    curvature and diverge.
    """
    with shift_weight_copies(runtime) if runtime.outer_step_due else nullcontext():
        runtime.apply_outer_step()
    first: Any = next((p for group in runtime.optimizer.param_groups for p in group["params"]), None)
    history: dict[str, Any] = runtime.optimizer.state.get(first, {})
    if "old_dirs" in history and not (runtime.in_lockstep or runtime.passive):
        history["t"] = 0.0  # the length of the last step: a zero step adds nothing to the history
