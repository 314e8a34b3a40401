"""Recognizes each step of an optimizer once, however many calls of ``step()`` it consists of.

A wrapper's ``step`` calls that of the optimizer inside, and a subclass's calls its parent's: torch runs the hooks for
each. SAM's ``second_step`` calls only the inner one, and a container may have one optimizer for each part of the model.
"""

from collections.abc import Callable, Sequence
from threading import Lock
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from lightning_slowmo.communication.buckets import trainable
from lightning_slowmo.runtime.wrapped_optimizers import members, running_steps, with_members


def held_by(optimizer: Optimizer) -> set[Tensor]:
    """Return the parameters of an optimizer."""
    return {p for group in optimizer.param_groups for p in group["params"]}


def with_wrapped(optimizer: Optimizer) -> list[Optimizer]:
    """Return an optimizer, and those at any depth inside it that train its parameters."""
    trained = {p for group in trainable(optimizer) for p in group}
    return with_members([optimizer], lambda inner: not trained.isdisjoint(held_by(inner)))


def hooks_of(optimizer: Optimizer) -> Any:
    """Return the registry of an optimizer's step hooks, which a proxy shares with its target; None if it has none."""
    return getattr(optimizer, "_optimizer_step_pre_hooks", None)


def enclosing_steps() -> list[Optimizer]:
    """From a step hook, return the optimizers within whose ``step`` the hooked one runs."""
    return running_steps(skipped=1)


def given_index(optimizer: Optimizer, given: Sequence[Optimizer]) -> int | None:
    """Return the index of the given optimizer that another one is, wraps, or is wrapped by; None if there is none."""
    if optimizer in given:
        return given.index(optimizer)
    inside = with_wrapped(optimizer)
    return next((index for index, each in enumerate(given) if each in inside or optimizer in with_wrapped(each)), None)


HOOKED = set[int]()
"""``id()`` of the registries of hooks in which a plain loop has its own."""


def is_hooked(optimizer: Optimizer) -> bool:
    """Return whether a plain loop has its hooks on an optimizer."""
    return id(hooks_of(optimizer)) in HOOKED


class StepListener:
    """Calls a function before the step of every optimizer in this process but the hooked, until :meth:`remove`.

    All listeners share one hook, because torch's registry must not change while another thread steps.
    """

    _lock = Lock()
    _all: tuple[StepListener, ...] = ()
    _hook: RemovableHandle

    def __init__(self, function: Callable[[Optimizer], None]) -> None:
        self._function = function
        with self._lock:
            if not StepListener._all:
                StepListener._hook = register_optimizer_step_pre_hook(self._before_any_step)
            StepListener._all += (self,)

    def remove(self) -> None:
        """Stop listening."""
        with self._lock:
            StepListener._all = tuple(each for each in StepListener._all if each is not self)
            if not StepListener._all:
                self._hook.remove()

    @staticmethod
    def _before_any_step(optimizer: Optimizer, *_: Any) -> None:
        if not torch.compiler.is_compiling() and is_hooked(optimizer):  # saves the call's overhead
            return
        StepListener._notify_all(optimizer)

    @staticmethod
    @torch.compiler.disable
    def _notify_all(optimizer: Optimizer) -> None:
        for listener in StepListener._all:
            listener._function(optimizer)


class StepInParts:
    """Treats consecutive steps of a container's optimizers, each for a part of its parameters, as one step.

    Any other optimizer's step both begins and ends one. If a part steps again before all others have, those are no
    longer waited for.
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
