"""Stand-ins for an optimizer, which step tiny parameters and leave the real ones alone.

A new instance needs a constructor that takes the parameters and the optimizer's defaults. A copy needs none, but lacks
the tensors that the constructor has put into the state. Each serves where the other fails.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from lightning_slowmo.runtime.signatures import signature

WEIGHT = 3.0
"""The value with which the tiny parameters start."""


class CollectiveError(Exception):
    """A guarded step was about to run a collective."""


class Trial:
    """An optimizer on tiny parameters, in training mode, in which some options have been replaced."""

    def __init__(self, optimizer: Any, parameters: list[Parameter], options: Mapping[str, Any]) -> None:
        self.optimizer = optimizer
        self.parameters = parameters
        for group in optimizer.param_groups:
            group.update({name: value for name, value in options.items() if name in group})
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


def _is_a(value: Any, kind: type) -> bool:
    """Return what ``isinstance`` does, which raises for a dead weak proxy."""
    return issubclass(type(value), kind)


@contextmanager
def new_instance(optimizer: Optimizer, options: Mapping[str, Any]) -> Iterator[Trial]:
    """Yield an optimizer of the same class, with one parameter per dtype and device."""
    kinds = dict.fromkeys((p.dtype, p.device) for group in optimizer.param_groups for p in group["params"])
    parameters = [Parameter(torch.full((2, 2), WEIGHT, dtype=dtype, device=device)) for dtype, device in kinds]
    yield Trial(_constructed(optimizer, parameters, options), parameters, options)


def _constructed(optimizer: Any, parameters: list[Parameter], options: Mapping[str, Any]) -> Any:
    known = signature(type(optimizer)).parameters
    given = {**getattr(optimizer, "defaults", {}), **options}
    wrapped = wrapped_by(optimizer)
    first = _constructed(wrapped, parameters, options) if wrapped else parameters
    return type(optimizer)(first, **{name: value for name, value in given.items() if name in known})


@contextmanager
def guarded_instance(optimizer: Optimizer, options: Mapping[str, Any]) -> Iterator[Trial]:
    """Yield a :func:`new_instance`, in a context in which a collective raises :class:`CollectiveError`."""
    with _guarded(optimizer), new_instance(optimizer, options) as trial:
        yield trial


@contextmanager
def guarded_copy(optimizer: Optimizer, options: Mapping[str, Any]) -> Iterator[Trial]:
    """Yield a copy with one parameter for each of the optimizer's, in such a context."""
    with _guarded(optimizer):
        other = _Copier().optimizer(optimizer)
        yield Trial(other, [p for group in other.param_groups for p in group["params"]], options)


@contextmanager
def _guarded(optimizer: Optimizer) -> Iterator[None]:
    with torch.compiler.set_stance("force_eager"), _SideEffectGuard(optimizer):  # it cannot see into compiled code
        yield


class _Copier:
    """Copies optimizers without their hooks. The groups, parameters and states that they share stay shared."""

    def __init__(self) -> None:
        self._copies: dict[int, Any] = {}

    def _once(self, make: Callable[[Any], Any], original: Any) -> Any:
        if id(original) not in self._copies:
            self._copies[id(original)] = make(original)
        return self._copies[id(original)]

    def optimizer(self, original: Any) -> Any:
        other = object.__new__(type(original))
        for name, value in vars(original).items():
            if name != "step":  # a scheduler's patch, which would step the original
                vars(other)[name] = OrderedDict() if name.endswith("_hooks") else self._attribute(value)
        other.param_groups = [self._once(self._group, group) for group in original.param_groups]
        other.state = self._once(self._state, original.state)
        return other

    def _attribute(self, value: Any) -> Any:
        if _is_a(value, Optimizer):
            return self._once(self.optimizer, value)
        if type(value) in (list, tuple):
            return type(value)(map(self._attribute, value))
        return copy(value) if type(value) is dict else value

    def _group(self, group: dict[str, Any]) -> dict[str, Any]:
        own = {name: value.clone() if isinstance(value, Tensor) else value for name, value in group.items()}
        return own | {"params": [self._once(_small_like, p) for p in group["params"]]}

    def _state(self, state: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return a state with only the flags, by which a constructor may have assigned each parameter its rule."""
        flags = defaultdict[Any, Any](dict)
        for p, entries in state.items():
            if isinstance(p, Tensor):
                own = {name: value for name, value in entries.items() if isinstance(value, bool | str)}
                flags[self._once(_small_like, p)] = own
        return flags


def _small_like(p: Tensor) -> Parameter:
    return Parameter(torch.full([min(size, 2) for size in p.shape], WEIGHT, dtype=p.dtype, device=p.device))


class _SideEffectGuard(TorchDispatchMode):
    """Aborts a step before it runs a collective or modifies the real optimizer's parameters or state."""

    def __init__(self, optimizer: Optimizer) -> None:
        super().__init__()
        held = [p for group in optimizer.param_groups for p in group["params"]]
        kept = [list(entries.values()) for entries in optimizer.state.values()]
        self.real = {
            _storage_address(t)
            for t in tree_leaves([held, kept, list(vars(optimizer).values())])
            if _storage_address(t)
        }

    def __torch_dispatch__(self, function: Any, _: Any, arguments: Any = (), options: Any = None) -> Any:
        if function.namespace in ("c10d", "_c10d_functional"):
            raise CollectiveError
        if function._schema.is_mutable and any(
            _storage_address(t) in self.real for t in tree_leaves([arguments, options])
        ):
            raise RuntimeError("The optimizer keeps other references to its parameters.")
        return function(*arguments, **(options or {}))


def _storage_address(t: Any) -> int:
    """Return the storage address of a tensor, or 0 for any other object."""
    return getattr(t, "_local_tensor", t).untyped_storage().data_ptr() if _is_a(t, Tensor) else 0
