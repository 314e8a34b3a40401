"""Recognizes each step of an optimizer once, however many calls of ``step()`` it consists of.

A wrapper's ``step`` calls that of the optimizer inside, and a subclass's calls its parent's: torch runs the hooks for
each. SAM's ``second_step`` calls only the inner one, and a container may have one optimizer for each part of the model.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from types import FrameType
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import trainable
from lightning_slowmo.runtime.wrapped_optimizers import members, with_members

HOOKED_STEP = Optimizer.profile_hook_step(print).__code__
"""The code of the function with which torch wraps every ``step``, and which runs the hooks."""


def held_by(optimizer: Optimizer) -> set[Tensor]:
    """Return the parameters of an optimizer."""
    return {p for group in optimizer.param_groups for p in group["params"]}


def with_wrapped(optimizer: Optimizer, excluded: Collection[int] = ()) -> list[Optimizer]:
    """Return an optimizer, and those at any depth inside it that train its parameters, except for these ``id()``."""
    trained = {p for group in trainable(optimizer, excluded) for p in group}
    return with_members([optimizer], lambda inner: not trained.isdisjoint(held_by(inner)))


def hooks_of(optimizer: Optimizer) -> Any:
    """Return the registry of an optimizer's step hooks, which a proxy shares with its target; None if it has none."""
    return getattr(optimizer, "_optimizer_step_pre_hooks", None)


def enclosing_steps() -> list[Optimizer]:
    """From a step hook, return the optimizers within whose ``step`` the hooked one runs.

    The stack is read, because no hook follows a step that raises an exception, and so none could keep a count. Call
    this with ``torch.compile`` disabled.
    """
    running = []
    frame: FrameType | None = sys._getframe(1)
    while frame:
        if frame.f_code is HOOKED_STEP:
            running.append(frame)
        frame = frame.f_back
    return [each.f_locals["self"] for each in running[1:]]


class StepInParts:
    """Treats consecutive steps of a container's optimizers, each for a part of its parameters, as one step.

    Any other optimizer's step both begins and ends one. If a part steps again before all others have, those are no
    longer waited for.

    Args:
        optimizer: the optimizer that is synced.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        trained = {p for group in trainable(optimizer) for p in group}
        self._parts = {inner for inner in members(optimizer) if set() < trained & held_by(inner) < trained}
        self._expected, self._stepped = set(self._parts), set[Optimizer]()

    def begins(self, optimizer: Optimizer) -> bool:
        """Return whether the step that this optimizer is about to take begins one."""
        return optimizer not in self._parts or not self._stepped or optimizer in self._stepped

    def ends(self, optimizer: Optimizer) -> bool:
        """Note that this optimizer has stepped, and return whether that ends a step."""
        if optimizer in self._stepped:
            self._expected = set(self._stepped)
        self._stepped.add(optimizer)
        if optimizer in self._parts and not self._stepped >= self._expected:
            return False
        self._stepped.clear()
        return True
