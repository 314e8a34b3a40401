"""Stand-ins for an optimizer, which step tiny parameters, and get none of its objects or callbacks.

A new instance needs a constructor that takes the parameters and the optimizer's defaults. A copy needs none, but lacks
the tensors that the constructor has put into the state. Each serves where the other fails.
"""

import random
from argparse import Namespace
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import is_dataclass
from enum import Enum
from numbers import Number
from threading import RLock
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.distributed import DeviceMesh, ProcessGroup
from torch.nn import Parameter
from torch.optim import Optimizer
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_slowmo.runtime.signatures import signature

_SHARED = Number | str | Enum | torch.dtype | torch.device | ProcessGroup | DeviceMesh | None
"""What a stand-in may share with the optimizer: constants, and the targets of the collectives that the guard aborts."""

WEIGHT = 3.0
"""The value with which the tiny parameters start."""

_lock = RLock()


class CollectiveError(Exception):
    """A trial step was about to run a collective."""


class Trial:
    """An optimizer on tiny parameters, in training mode, in which some options have been replaced."""

    def __init__(self, optimizer: Any, parameters: list[Parameter], options: Mapping[str, Any]) -> None:
        self.optimizer = optimizer
        self.parameters = parameters
        for group in optimizer.param_groups:
            for name in options.keys() & group.keys():  # torchao's optimizers insist on a tensor as their rate
                group[name] = group[name].fill_(options[name]) if _is_a(group[name], Tensor) else options[name]
        if hasattr(optimizer, "train"):  # schedule-free optimizers refuse to step in evaluation mode
            optimizer.train()

    def step(self, gradient: float) -> None:
        """Take a step in which all elements have this gradient."""

        def set_gradient(p: Tensor) -> None:
            dense = torch.full_like(p, gradient)
            p.grad = dense.to_sparse() if isinstance(self.optimizer, torch.optim.SparseAdam) else dense

        def closure() -> Tensor:
            for p in self.parameters:
                if p.grad is None or not p.grad.any():  # the step has cleared it, to have it computed again
                    set_gradient(p)
            return torch.zeros(())

        for p in self.parameters:
            set_gradient(p)
        _with_closure(self.optimizer.step, closure)


def _with_closure(step: Callable[..., Any], closure: Callable[[], Tensor]) -> None:
    """Call a step, and pass it a closure if it takes one."""
    taken = signature(step).parameters.values()
    if any(each.default is each.empty and each.kind <= each.POSITIONAL_OR_KEYWORD for each in taken):
        step(closure)
    elif any(each.name == "closure" or each.kind is each.VAR_KEYWORD for each in taken):
        step(closure=closure)
    else:
        step()


def wrapped_by(optimizer: Any) -> Optimizer | None:
    """Return the optimizer that a wrapper such as SAM or Lookahead holds, or None."""
    return next((each for each in vars(optimizer).values() if _is_a(each, Optimizer)), None)


def _is_a(value: Any, kind: Any) -> bool:
    """Return what ``isinstance`` does, which raises for a dead weak proxy."""
    return issubclass(type(value), kind)


def new_instance(optimizer: Optimizer, options: Mapping[str, Any]) -> Trial:
    """Return an optimizer of the same class, with one parameter per dtype and device."""
    kinds = dict.fromkeys((p.dtype, p.device) for group in optimizer.param_groups for p in group["params"])
    parameters = [Parameter(torch.full((2, 2), WEIGHT, dtype=dtype, device=device)) for dtype, device in kinds]
    return Trial(_constructed(optimizer, parameters, options), parameters, options)


def _constructed(optimizer: Any, parameters: list[Parameter], options: Mapping[str, Any]) -> Any:
    known = signature(type(optimizer)).parameters
    defaults = _Copier().copy(getattr(optimizer, "defaults", {}))
    given = {name: value for name, value in defaults.items() if type(value) is not Withheld} | dict(options)
    wrapped = wrapped_by(optimizer)
    first = _constructed(wrapped, parameters, options) if wrapped else parameters
    return type(optimizer)(first, **{name: value for name, value in given.items() if name in known})


def copy_of(optimizer: Optimizer, options: Mapping[str, Any]) -> Trial:
    """Return a copy with one parameter for each of the optimizer's."""
    other = _Copier().copy(optimizer)
    return Trial(other, [p for group in other.param_groups for p in group["params"]], options)


class Withheld:
    """Takes the place of an object or a function, such as a scheduler, so that a step that uses it fails."""


class _Copier:
    """Copies optimizers without their hooks. The groups, parameters and states that they share stay shared."""

    def __init__(self) -> None:
        self._copies: dict[int, tuple[Any, Any]] = {}  # with each original, so that no other object gets its id()

    def copy(self, value: Any, make: Callable[[Any], Any] | None = None) -> Any:
        """Return the one copy of a value."""
        if id(value) not in self._copies:
            self._copies[id(value)] = value, (make or self._new)(value)
        return self._copies[id(value)][1]

    def _new(self, value: Any) -> Any:
        if _is_a(value, Optimizer):
            return self._optimizer(value)
        if _is_a(value, Parameter) or (_is_a(value, Tensor) and value.numel() <= 2**16):  # no flat master weights
            return _small_like(value) if _is_a(value, Parameter) else value.detach().clone()
        if _is_a(value, dict):
            return {self.copy(key): self.copy(each) for key, each in value.items()}
        if type(value) in (list, tuple, set):
            return type(value)(map(self.copy, value))
        if _is_a(value, tuple) and hasattr(value, "_make"):
            return value._make(map(self.copy, value))
        if _is_a(value, Namespace | SimpleNamespace) or is_dataclass(type(value)):  # settings, without their methods
            return SimpleNamespace(self.copy(getattr(value, "__dict__", {})))
        return value if _is_a(value, _SHARED) else Withheld()

    def _optimizer(self, original: Any) -> Any:
        for p in (p for group in original.param_groups for p in group["params"]):
            self.copy(p, _small_like)
        self.copy(original.state, self._state)
        other = object.__new__(type(original))
        for name, value in vars(original).items():
            if name != "step":  # a scheduler's patch, which would hide the class's
                vars(other)[name] = OrderedDict() if name.endswith("_hooks") else self.copy(value)
        return other

    def _state(self, state: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return a state with only the flags, by which a constructor may have assigned each parameter its rule."""
        flags = defaultdict[Any, Any](dict)
        for p, entries in state.items():
            if isinstance(p, Tensor):
                flags[self.copy(p)] = {name: value for name, value in entries.items() if isinstance(value, bool | str)}
        return flags


def _small_like(p: Tensor) -> Parameter:
    return Parameter(torch.full([min(size, 2) for size in p.shape], WEIGHT, dtype=p.dtype, device=p.device))


@contextmanager
def guarded(optimizer: Optimizer) -> Iterator[None]:
    """Run one trial at a time, also within an evaluation, and restore the random generators after it.

    The generators and the flags of dispatch modes are global, so trials in two threads would restore each other's.
    """
    for hook in (*_global_optimizer_pre_hooks.values(), *_global_optimizer_post_hooks.values()):
        if not str(getattr(hook, "__module__", "")).startswith(("lightning_slowmo.", "torch.")):
            raise RuntimeError(f"They would call {hook}, which is a step hook of all optimizers.")
    gpus = {p.device for group in optimizer.param_groups for p in group["params"] if p.is_cuda}
    with _lock, ExitStack() as restore, torch.random.fork_rng(gpus), torch.inference_mode(False), torch.enable_grad():
        restore.callback(random.setstate, random.getstate())
        restore.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002
        with torch.compiler.set_stance("force_eager"), _CollectiveGuard():  # it cannot see into compiled code
            yield


class _CollectiveGuard(TorchDispatchMode):
    """Aborts a step before it runs a collective."""

    def __torch_dispatch__(self, function: Any, _: Any, arguments: Any = (), options: Any = None) -> Any:
        if function.namespace in ("c10d", "_c10d_functional"):
            raise CollectiveError
        return function(*arguments, **(options or {}))
