"""The hooks of a plain loop on one optimizer."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer

from lightning_slowmo.strategies.adapters.loss_scaling import ScaledSteps
from lightning_slowmo.strategies.adapters.optimizer_steps import (
    HOOKED,
    StepInParts,
    enclosing_steps,
    hooks_of,
    with_wrapped,
)


class HookedOptimizer:
    """An optimizer with hooks on its steps, and on those of the optimizers inside it, until :meth:`remove`.

    Attributes:
        registries: ``id()`` of the registries that have the hooks.
    """

    def __init__(
        self, optimizer: Optimizer, exchanges_gradients: bool, before: Callable[..., Any], after: Callable[..., None]
    ) -> None:
        self.optimizer, self.parts, self.registries = optimizer, StepInParts(optimizer), set[int]()
        self.scaled_steps = ScaledSteps(optimizer, exchanges_gradients)
        self._hooks: list[Any] = [self.scaled_steps]
        for each in with_wrapped(optimizer):
            if (registry := hooks_of(each)) is not None and id(registry) not in self.registries:
                self.registries.add(id(registry))
                self._hooks.append(each.register_step_pre_hook(partial(before, self)))
                self._hooks.append(each.register_step_post_hook(partial(after, self)))
        HOOKED.update(self.registries)

    def is_outermost(self, optimizer: Optimizer) -> bool:
        """Return whether a hook was called for this optimizer, and not for one inside it."""
        return hooks_of(optimizer) is hooks_of(self.optimizer)

    def is_within_a_step(self, optimizer: Optimizer) -> bool:
        """Return whether a hooked step runs within another of this optimizer, or is a wrapped one's in a backward pass.

        A wrapper that updates each parameter as soon as it has its gradient ends the step with its own ``step()``.
        """
        if not self.is_outermost(optimizer) and torch._C._current_graph_task_id() >= 0:
            return True
        return any(id(hooks_of(outer)) in self.registries for outer in enclosing_steps())

    def remove(self) -> None:
        """Leave the optimizers as they were."""
        HOOKED.difference_update(self.registries)
        while self._hooks:
            self._hooks.pop().remove()
