"""What an optimizer does, found by steps on tiny parameters: so it holds for those that nobody here has heard of."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from copy import copy
from inspect import signature
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


def fits(buffer: Any, p: Tensor) -> bool:
    """Whether an entry of an optimizer's state has the form of its parameter."""
    alike = isinstance(buffer, Tensor) and buffer.shape == p.shape and buffer.device == p.device
    return alike and (buffer.is_floating_point() or buffer.is_complex())


_copies: WeakKeyDictionary[Any, tuple[str, ...]] = WeakKeyDictionary()


def weight_copy_keys(optimizer: Optimizer) -> tuple[str, ...]:
    """The names under which an optimizer keeps copies of its weights: schedule-free's z, slow or master weights.

    Without gradients, these stay equal to the weights, and nothing else does: so a new optimizer of the same kind takes
    some steps on tiny parameters.
    """
    if optimizer not in _copies:
        try:
            with torch.random.fork_rng(devices=[]), torch.enable_grad():
                _copies[optimizer] = _find_copies(*_small(optimizer))
        except Exception:  # one that cannot be made of parameters alone, such as SAM, or steps in another way
            _copies[optimizer] = ()
    return _copies[optimizer]


def _small(optimizer: Any, **others: Any) -> tuple[Any, list[Parameter]]:
    """Make an optimizer like another one, on a tiny parameter of each dtype and device; with other options, if any."""
    inside = _inside(optimizer)
    known, given = signature(type(optimizer)).parameters, getattr(optimizer, "defaults", {})
    options = {name: value for name, value in (given | others).items() if name in known}
    if inside:
        other, parameters = _small(inside, **others)
        return type(optimizer)(other, **options), parameters
    kinds = dict.fromkeys((p.dtype, p.device) for group in optimizer.param_groups for p in group["params"])
    parameters = [Parameter(torch.full((2, 2), 3.0, dtype=dtype, device=device)) for dtype, device in kinds]
    return type(optimizer)(parameters, **options), parameters


def _inside(optimizer: Any) -> Optimizer | None:
    """The optimizer that another one is around, as SAM and Lookahead are."""
    return next((each for each in vars(optimizer).values() if isinstance(each, Optimizer)), None)


def _find_copies(optimizer: Any, parameters: list[Parameter]) -> tuple[str, ...]:
    if hasattr(optimizer, "train"):
        optimizer.train()
    for _ in range(12):  # slow weights are there after 5 or 6
        for p in parameters:
            p.grad = torch.zeros_like(p)
        optimizer.step(lambda: torch.zeros(()))
    found = [
        name
        for p in parameters
        for name, value in optimizer.state[p].items()
        if fits(value, p) and torch.allclose(value.to(p.dtype), p, rtol=0.1)
    ]
    return tuple(dict.fromkeys(found))


_proportional: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()


def proportional(optimizer: Any) -> bool:
    """Whether twice the gradient makes twice the step, as with SGD. A step of Adam has about the same length."""
    if optimizer not in _proportional:
        try:
            with torch.random.fork_rng(devices=[]), torch.enable_grad():
                once, twice = (_last_step(*_small(optimizer, lr=1.0, weight_decay=0.0), g) for g in (1.0, 2.0))
            _proportional[optimizer] = bool(once) and abs(twice / once - 2) < 0.1
        except Exception:  # as above; what counts then is the optimizer inside
            inside = _inside(optimizer)
            _proportional[optimizer] = inside is not None and proportional(inside)
    return _proportional[optimizer]


def _last_step(optimizer: Any, parameters: list[Parameter], gradient: float) -> float:
    """How far the last of ten steps goes; RAdam's first ones are those of SGD."""
    for _ in range(10):
        before = [p.detach().clone() for p in parameters]
        for p in parameters:
            p.grad = torch.full_like(p, gradient)
        optimizer.step(lambda: torch.zeros(()))
    return sum(float((p.detach() - old).abs().sum()) for p, old in zip(parameters, before, strict=True))


def exchanges(optimizer: Optimizer) -> bool:
    """Whether an optimizer exchanges something with other processes by itself, as some do that share their work."""
    try:
        with torch.random.fork_rng(devices=[]), _Watched(optimizer):
            type(optimizer).step(_tiny(optimizer))  # a scheduler has put the real one's step into the instance
    except _ExchangeError:
        return True
    except Exception:  # one that steps in another way
        return False
    return False


class _ExchangeError(Exception):
    pass


class _Watched(TorchDispatchMode):
    """Ends a step before it exchanges anything, or changes the parameters and the state of the real optimizer."""

    def __init__(self, optimizer: Optimizer) -> None:
        super().__init__()
        held = [p for group in optimizer.param_groups for p in group["params"]]
        kept = [list(entries.values()) for entries in optimizer.state.values()]
        self.real = {_memory(t) for t in tree_leaves([held, kept, list(vars(optimizer).values())]) if _memory(t)}

    def __torch_dispatch__(self, function: Any, _: Any, arguments: Any = (), options: Any = None) -> Any:
        if function.namespace in ("c10d", "_c10d_functional"):
            raise _ExchangeError
        if function._schema.is_mutable and any(_memory(t) in self.real for t in tree_leaves([arguments, options])):
            raise RuntimeError("The optimizer has other places for its parameters.")
        return function(*arguments, **(options or {}))


def _memory(t: Any) -> int:
    """Where the values of a tensor lie; 0 for everything else."""
    return getattr(t, "_local_tensor", t).untyped_storage().data_ptr() if isinstance(t, Tensor) else 0


def _tiny(optimizer: Any) -> Any:
    """Copy an optimizer, and one inside it, without its hooks and its state, on tiny parameters with gradients."""
    other = object.__new__(type(optimizer))
    for name, value in vars(optimizer).items():
        value = _tiny(value) if isinstance(value, Optimizer) else copy(value) if type(value) in (dict, list) else value
        vars(other)[name] = OrderedDict() if name.endswith("_hooks") else value
    other.state = defaultdict(dict)
    other.param_groups = [
        {**group, "params": [_small_like(p) for p in group["params"]]} for group in other.param_groups
    ]
    return other


def _small_like(p: Tensor) -> Parameter:
    small = Parameter(torch.ones([min(size, 2) for size in p.shape], dtype=p.dtype, device=p.device))
    small.grad = torch.ones_like(small)
    return small
