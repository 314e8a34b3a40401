"""Detects optimizer behaviour by running steps on tiny parameters, so that third-party optimizers work, too.

A probe that fails says nothing about the optimizer. It is repeated on the other kind of stand-in, and then, with a
warning, on the wrapped optimizer or the base class.
"""

import warnings
from collections.abc import Callable
from functools import partial
from inspect import isabstract, unwrap
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.runtime.packed_state import editing, is_packed, unpacked
from lightning_slowmo.runtime.trial_optimizers import CollectiveError, Trial, copy_of, guarded, new_instance, wrapped_by
from lightning_slowmo.runtime.wrapped_optimizers import is_named

_TORCH_CLASSES = {kind for kind in vars(torch.optim).values() if isinstance(kind, type)} - {Optimizer}

_warned_of = WeakSet[Optimizer]()


def is_per_element_state(buffer: Any, p: Tensor) -> bool:
    """Return whether an optimizer state entry is a float tensor with its parameter's shape and device."""
    matches = isinstance(buffer, Tensor) and buffer.shape == p.shape and buffer.device == p.device
    return matches and (buffer.is_floating_point() or buffer.is_complex())


def _probe[T](optimizer: Optimizer, ask: Callable[[Trial], T], *stand_ins: Any, **options: Any) -> T | None:
    """Return the first answer of a stand-in. If there is none, warn, and probe :func:`_underlying` or return None.

    Args:
        optimizer: the real optimizer.
        ask: steps a stand-in, and returns what that shows.
        stand_ins: the kinds to try; by default a new instance, which is quicker, and then a copy.
        options: replace those of the optimizer.
    """
    errors = []
    for stand_in in stand_ins or (new_instance, copy_of):
        try:
            with guarded(optimizer):
                return ask(stand_in(optimizer, options))
        except Exception as error:
            errors.append(repr(error))
    if optimizer.param_groups and optimizer not in _warned_of:  # Lightning's placeholder for no optimizer has no groups
        _warned_of.add(optimizer)
        warnings.warn(
            f"Trial steps of {type(optimizer).__name__} failed with {' and '.join(dict.fromkeys(errors))}. It is "
            "assumed to behave like the optimizer that it wraps or its base class, or else like Adam. If it differs in "
            "the weight copies in its state, in its collectives or in stepping like SGD, let its constructor take the "
            "parameters and the entries of its defaults, and let its step need only the gradients.",
            stacklevel=2,
        )
    if (other := _underlying(optimizer)) is None or _has_torchs_step(other):
        return None
    _warned_of.add(other)
    return _probe(other, ask, *stand_ins, **options)


def _underlying(optimizer: Optimizer) -> Optimizer | None:
    """Return the wrapped optimizer, or else the optimizer's attributes in its next base class that has a step."""
    bases = (kind for kind in type(optimizer).__mro__[1:] if issubclass(kind, Optimizer) and not isabstract(kind))
    base = next((kind for kind in bases if kind.step is not Optimizer.step), None)
    if (wrapped := wrapped_by(optimizer)) or base is None:
        return wrapped
    other = object.__new__(base)
    vars(other).update(vars(optimizer))
    return other


def _torch_base(optimizer: Optimizer) -> Any:
    """Return the one of torch's optimizers from which an optimizer's class derives, or None."""
    return next((kind for kind in type(optimizer).__mro__ if kind in _TORCH_CLASSES), None)


def _has_torchs_step(optimizer: Optimizer) -> bool:
    base = _torch_base(optimizer)
    return bool(base) and unwrap(type(optimizer).step) is unwrap(base.step)  # torch wraps each step for the profiler


_copies: WeakKeyDictionary[Any, tuple[str, ...]] = WeakKeyDictionary()


def weight_copy_keys(optimizer: Optimizer) -> tuple[str, ...]:
    """Return the state keys under which an optimizer keeps weight copies: schedule-free's z, master weights.

    The probe steps with zero gradients; only weight copies then equal the weights.
    """
    if optimizer not in _copies:
        by_class = ("ax",) if isinstance(innermost(optimizer), torch.optim.ASGD) else ()
        found = None if _has_torchs_step(optimizer) else _probe(optimizer, _find_copies)
        _copies[optimizer] = by_class if found is None else found
    return _copies[optimizer]


def _find_copies(trial: Trial) -> tuple[str, ...]:
    """Return the keys of the copies, except for those that a wrapper makes anew in each step, as SAM does."""
    for _ in range(12):  # Lookahead creates its slow weights after 5 or 6 steps
        trial.step(0.0)
    state = trial.optimizer.state
    found = {
        name: (p, p.detach().clone())
        for p in trial.parameters
        for name, value in state[p].items()
        if is_per_element_state(value, p) and _is_near(value, p) and not _is_view_of(value, p)
    }
    if not wrapped_by(trial.optimizer):
        return tuple(found)
    with torch.no_grad(), editing([state[p][name] for name, (p, _) in found.items()]) as copies:
        for each in copies:
            each.mul_(2)
    trial.step(0.0)
    return tuple(name for name, (p, before) in found.items() if not _is_near(state[p][name], before))


def _is_view_of(value: Tensor, weight: Tensor) -> bool:
    return not is_packed(value) and value.data_ptr() == weight.data_ptr()


def _is_near(value: Tensor, weight: Tensor) -> bool:
    return torch.allclose(unpacked(value).to(weight.dtype), weight, rtol=0.1)


_compensations: WeakKeyDictionary[Any, str | None] = WeakKeyDictionary()


def compensation_key(optimizer: Optimizer) -> str | None:
    """Return the state key of the buffer for Kahan summation, if the optimizer has one for half-precision weights.

    The probe sets each state tensor in turn. A step with a learning rate of 0 moves only that buffer into the weight.
    """
    if optimizer not in _compensations:
        _compensations[optimizer] = None
        has_halves = any(p.itemsize < 4 for group in optimizer.param_groups for p in group["params"])
        if has_halves and not _has_torchs_step(optimizer):
            _compensations[optimizer] = _probe(optimizer, _find_compensation, lr=0.0, weight_decay=0.0)
    return _compensations[optimizer]


def _find_compensation(trial: Trial) -> str | None:
    trial.step(0.0)
    p = min(trial.parameters, key=lambda each: each.itemsize)
    state = trial.optimizer.state[p]
    for name, value in [*state.items()]:
        if is_per_element_state(value, p):
            with torch.no_grad(), editing([state[name]]) as (values,):
                expected = p + values.fill_(0.5).to(p.dtype)
            trial.step(0.0)
            if torch.equal(p, expected) and not unpacked(state[name]).any():
                return name
    return None


_proportional: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()


def proportional(optimizer: Any) -> bool:
    """Return whether the step is proportional to the gradient, as for SGD but not for Adam.

    This decides for every algorithm whether an optimizer gets its rules for SGD. The class tells if the step is one of
    torch's. Any other step is probed; if that fails, the wrapped optimizer or the base class tells.
    """
    if optimizer not in _proportional:
        _proportional[optimizer] = _classify(optimizer)
    return _proportional[optimizer]


def _classify(optimizer: Any) -> bool:
    by_class = _torch_base(optimizer) in (torch.optim.SGD, torch.optim.ASGD, torch.optim.LBFGS)
    if _has_torchs_step(optimizer):
        return by_class
    once, twice = (_probe(optimizer, partial(_last_step, gradient=g), lr=1.0, weight_decay=0.0) for g in (1.0, 2.0))
    if once is None or twice is None:
        wrapped = wrapped_by(optimizer)
        return proportional(wrapped) if wrapped else by_class
    return bool(once) and abs(twice / once - 2) < 0.1


def innermost(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer inside all wrappers, or the optimizer itself if it wraps none."""
    wrapped = wrapped_by(optimizer)
    return innermost(wrapped) if wrapped else optimizer


def has_sgd_momentum(optimizer: Optimizer) -> bool:
    """Return whether the step is proportional to the gradient, and has momentum."""
    return any(group.get("momentum") for group in optimizer.param_groups) and proportional(optimizer)


def _last_step(trial: Trial, gradient: float) -> float:
    """Return the L1 length of the tenth step; RAdam's first steps are SGD steps."""
    for _ in range(10):
        before = [p.detach().clone() for p in trial.parameters]
        trial.step(gradient)
    return sum(float((p.detach() - old).abs().sum()) for p, old in zip(trial.parameters, before, strict=True))


def runs_collectives(optimizer: Optimizer) -> bool:
    """Return whether an optimizer's step runs collectives of its own, as sharded optimizers do."""
    if _has_torchs_step(optimizer):
        return False
    return is_named(optimizer, ["zeroredundancy"]) or bool(_probe(optimizer, _finds_collective, copy_of, new_instance))


def _finds_collective(trial: Trial) -> bool:
    try:
        trial.step(1.0)
    except CollectiveError:
        return True
    return False
