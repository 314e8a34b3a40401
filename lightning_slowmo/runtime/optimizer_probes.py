"""Detects optimizer behaviour by running steps on tiny parameters, so that third-party optimizers work, too."""

import warnings
from collections import OrderedDict, defaultdict
from collections.abc import Hashable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from inspect import unwrap
from threading import RLock
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from lightning_slowmo.runtime.packed_state import unpacked
from lightning_slowmo.runtime.signatures import signature


def is_per_element_state(buffer: Any, p: Tensor) -> bool:
    """Return whether an optimizer state entry is a float tensor with its parameter's shape and device."""
    matches = isinstance(buffer, Tensor) and buffer.shape == p.shape and buffer.device == p.device
    return matches and (buffer.is_floating_point() or buffer.is_complex())


_copies: WeakKeyDictionary[Any, tuple[str, ...]] = WeakKeyDictionary()
_copies_by_kind: dict[Hashable, tuple[str, ...]] = {}
_lock = RLock()


@contextmanager
def _probing() -> Iterator[None]:
    """Restore the random generator after a probe, and run one probe at a time.

    The generator and the flags of dispatch modes are global, so probes in two threads would restore each other's.
    """
    with _lock, torch.random.fork_rng(devices=[]):
        yield


def weight_copy_keys(optimizer: Optimizer) -> tuple[str, ...]:
    """Return the state keys under which an optimizer keeps weight copies: schedule-free's z, master weights.

    The probe steps a fresh optimizer of the same class with zero gradients; only weight copies then equal the weights.
    """
    if optimizer not in _copies:
        try:
            if (kind := _kind(optimizer)) not in _copies_by_kind:
                with _probing(), torch.enable_grad():
                    _copies_by_kind[kind] = _find_copies(*_fresh_probe(optimizer))
            _copies[optimizer] = _copies_by_kind[kind]
        except Exception:  # it needs other constructor arguments, as SAM does, or has another step signature
            _copies[optimizer] = ()
    return _copies[optimizer]


def _kind(optimizer: Optimizer) -> tuple[object, ...]:
    """Return all that an optimizer's probe depends on, so that a loop with one per parameter runs a single probe."""
    inner = _wrapped(optimizer)
    tensors = ((p.dtype, p.device) for group in optimizer.param_groups for p in group["params"])
    return type(optimizer), repr(getattr(optimizer, "defaults", {})), _kind(inner) if inner else frozenset(tensors)


def _fresh_probe(optimizer: Any, **overrides: Any) -> tuple[Any, list[Parameter]]:
    """Create an optimizer of the same class on one tiny parameter per dtype and device, overriding some options."""
    wrapped = _wrapped(optimizer)
    known, given = signature(type(optimizer)).parameters, getattr(optimizer, "defaults", {})
    options = {name: value for name, value in (given | overrides).items() if name in known}
    if wrapped:
        other, parameters = _fresh_probe(wrapped, **overrides)
        probe = type(optimizer)(other, **options)
    else:
        kinds = dict.fromkeys((p.dtype, p.device) for group in optimizer.param_groups for p in group["params"])
        parameters = [Parameter(torch.full((2, 2), 3.0, dtype=dtype, device=device)) for dtype, device in kinds]
        probe = type(optimizer)(parameters, **options)
    if hasattr(probe, "train"):  # schedule-free optimizers refuse to step in evaluation mode
        probe.train()
    return probe, parameters


def _wrapped(optimizer: Any) -> Optimizer | None:
    """Return the optimizer that a wrapper such as SAM or Lookahead holds, or None."""
    return next((each for each in vars(optimizer).values() if isinstance(each, Optimizer)), None)


def _find_copies(optimizer: Any, parameters: list[Parameter]) -> tuple[str, ...]:
    for _ in range(12):  # Lookahead creates its slow weights after 5 or 6 steps
        for p in parameters:
            p.grad = torch.zeros_like(p)
        optimizer.step(lambda: torch.zeros(()))
    found = [
        name
        for p in parameters
        for name, value in optimizer.state[p].items()
        if is_per_element_state(value, p) and torch.allclose(unpacked(value).to(p.dtype), p, rtol=0.1)
    ]
    return tuple(dict.fromkeys(found))


_compensations: WeakKeyDictionary[Any, str | None] = WeakKeyDictionary()


def compensation_key(optimizer: Optimizer) -> str | None:
    """Return the state key of the buffer for Kahan summation, if the optimizer has one for half-precision weights.

    The probe sets each state tensor in turn. A step with a learning rate of 0 moves only that buffer into the weight.
    """
    if optimizer not in _compensations:
        _compensations[optimizer] = None
        if any(p.itemsize < 4 for group in optimizer.param_groups for p in group["params"]):
            with suppress(Exception), _probing(), torch.inference_mode(False):  # as in weight_copy_keys()
                _compensations[optimizer] = _find_compensation(*_fresh_probe(optimizer, lr=0.0, weight_decay=0.0))
    return _compensations[optimizer]


def _find_compensation(optimizer: Any, parameters: list[Parameter]) -> str | None:
    for p in parameters:
        p.grad = torch.zeros_like(p)
    optimizer.step(lambda: torch.zeros(()))
    p = min(parameters, key=lambda each: each.itemsize)
    for name, value in [*optimizer.state[p].items()]:
        if is_per_element_state(value, p):
            expected = p.detach() + optimizer.state[p][name].fill_(0.5)
            p.grad = torch.zeros_like(p)  # some optimizers use it as scratch space
            optimizer.step(lambda: torch.zeros(()))
            if torch.equal(p, expected) and not optimizer.state[p][name].any():
                return name
    return None


_proportional: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()
_TORCH_CLASSES = {kind for kind in vars(torch.optim).values() if isinstance(kind, type)} - {Optimizer}


def proportional(optimizer: Any) -> bool:
    """Return whether the step is proportional to the gradient, as for SGD but not for Adam.

    This decides for every algorithm whether an optimizer gets its rules for SGD. The class tells if the step is one of
    torch's. Any other step is probed; if that fails, the base class or the wrapped optimizer tells.
    """
    if optimizer not in _proportional:
        _proportional[optimizer] = _classify(optimizer)
    return _proportional[optimizer]


def _classify(optimizer: Any) -> bool:
    known: Any = next((kind for kind in type(optimizer).__mro__ if kind in _TORCH_CLASSES), None)
    by_class = known in (torch.optim.SGD, torch.optim.ASGD, torch.optim.LBFGS)
    if known and unwrap(type(optimizer).step) is unwrap(known.step):  # torch wraps each class's step for the profiler
        return by_class
    try:
        with _probing(), torch.enable_grad():
            once, twice = (_last_step(*_fresh_probe(optimizer, lr=1.0, weight_decay=0.0), g) for g in (1.0, 2.0))
    except Exception as error:
        if wrapped := _wrapped(optimizer):
            return proportional(wrapped)
        if not known and optimizer.param_groups:  # Lightning's placeholder for no optimizer has no groups
            warnings.warn(
                f"{type(optimizer).__name__} is treated like Adam, because a trial step on a new instance failed with "
                f"{error!r}. If it is a variant of SGD, derive it from torch.optim.SGD, or let its constructor take "
                "the parameters and the entries of its defaults.",
                stacklevel=2,
            )
        return by_class
    return bool(once) and abs(twice / once - 2) < 0.1


def innermost(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer inside all wrappers, or the optimizer itself if it wraps none."""
    wrapped = _wrapped(optimizer)
    return innermost(wrapped) if wrapped else optimizer


def has_sgd_momentum(optimizer: Optimizer) -> bool:
    """Return whether the step is proportional to the gradient, and has momentum."""
    return any(group.get("momentum") for group in optimizer.param_groups) and proportional(optimizer)


def _last_step(optimizer: Any, parameters: list[Parameter], gradient: float) -> float:
    """Return the L1 length of the tenth step; RAdam's first steps are SGD steps."""
    for _ in range(10):
        before = [p.detach().clone() for p in parameters]
        for p in parameters:
            p.grad = torch.full_like(p, gradient)
        optimizer.step(lambda: torch.zeros(()))
    return sum(float((p.detach() - old).abs().sum()) for p, old in zip(parameters, before, strict=True))


def runs_collectives(optimizer: Optimizer) -> bool:
    """Return whether an optimizer's step runs collectives of its own, as sharded optimizers do."""
    try:
        with _probing(), _SideEffectGuard(optimizer):
            type(optimizer).step(_copied_probe(optimizer))  # LR schedulers patch the instance with the original's step
    except _CollectiveError:
        return True
    except Exception:  # it has another step signature
        return False
    return False


class _CollectiveError(Exception):
    pass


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
            raise _CollectiveError
        if function._schema.is_mutable and any(
            _storage_address(t) in self.real for t in tree_leaves([arguments, options])
        ):
            raise RuntimeError("The optimizer keeps other references to its parameters.")
        return function(*arguments, **(options or {}))


def _storage_address(t: Any) -> int:
    """Return the storage address of a tensor, or 0 for any other object."""
    return getattr(t, "_local_tensor", t).untyped_storage().data_ptr() if isinstance(t, Tensor) else 0


def _copied_probe(optimizer: Any) -> Any:
    """Copy an optimizer and any wrapped optimizer, without hooks and state, onto tiny parameters with gradients."""
    other = object.__new__(type(optimizer))
    for name, value in vars(optimizer).items():
        value = (
            _copied_probe(value)
            if isinstance(value, Optimizer)
            else copy(value)
            if type(value) in (dict, list)
            else value
        )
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
