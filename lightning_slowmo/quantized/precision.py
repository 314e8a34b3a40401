"""Chooses the bits and the rounding of the quantized all-reduce from the optimizers, unless the user has set them.

Muon, SOAP and their kin raise a gradient's weak directions to the size of its strong ones, and with them the rounding
errors, which lie in all directions. No trial step reveals that, since some start to precondition only after many steps.
So 4 bits are for a list of optimizers that scale each element, and every other one gets 8 bits with error feedback.
Two bits are taken only at the user's wish, and have no error feedback.
"""

import gc
import re
import secrets
import weakref
from collections.abc import Callable, Iterable, Mapping
from inspect import unwrap
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from lightning_slowmo.communication.process_groups import TIMEOUT
from lightning_slowmo.communication.store import BoundedStore
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS
from lightning_slowmo.quantized.settings import BitsAlone, QuantizedSettings
from lightning_slowmo.runtime.wrapped_optimizers import members, with_members

ELEMENTWISE = re.compile(
    r"(torch|torchao|torchdistx|apex|bitsandbytes|deepspeed|lion_pytorch|optimi|pytorch_optimizer|schedulefree|timm"
    r"|transformers)\.(AnyPrecision|Fused|Paged|ScheduleFree|Sparse|Stable|_)?"
    r"(A?SGDW?|[NR]?Adam(W|ax)?|AdaBelief|Adadelta|Adafactor|Adagrad|Adan|AdEMAMix|Adopt|Lion|MADGRAD|RMSprop|Rprop)"
    r"(\d+bit|Fp8|Legacy|ScheduleFree(Closure|Paper|Reference)?|TF)?",
    re.IGNORECASE,
)
"""The packages and names of the known optimizers. Elsewhere, a class called AdamW may project its gradients."""

WRAPPERS = re.compile(
    r"\w+\.((Accelerated|CPUOffload|_Fabric|Lightning|PostLocalSGD|ZeroRedundancy)Optimizer"
    r"|Lookahead|SAM|ScheduleFreeWrapper)"
)
"""The wrappers that leave a gradient's directions to the optimizers within them."""


class Precision(NamedTuple):
    """The bits of matrices, those of embedding tables that no dense layer shares, and the kind of rounding."""

    bits: int
    table_bits: int
    error_feedback: bool


def choose_precision(config: QuantizedSettings | BitsAlone, elementwise: bool) -> Precision:
    """Return the precision under optimizers that are all known to be elementwise, or under any others.

    Example:
        >>> from lightning_slowmo import Quantized
        >>> choose_precision(Quantized(), elementwise=True)
        Precision(bits=4, table_bits=8, error_feedback=False)
        >>> choose_precision(Quantized(bits=4), elementwise=False)
        Precision(bits=4, table_bits=4, error_feedback=True)
    """
    if config.bits == TILE_BITS:
        return Precision(TILE_BITS, 8, False)
    error_feedback = not elementwise if config.error_feedback is None else config.error_feedback
    return Precision(config.bits or (4 if elementwise else 8), config.bits or 8, error_feedback)


def check_optimizers(config: QuantizedSettings, kinds: Mapping[str, bool]) -> None:
    """Raise a ValueError if 2 bits meet an optimizer that is not known to be elementwise, unless the user allows it."""
    unknown = [name for name, known in kinds.items() if not known]
    if unknown and config.bits == TILE_BITS and config.error_feedback is None:
        raise ValueError(
            f"{unknown[0]} is not known to be elementwise, and an optimizer that orthogonalizes or preconditions "
            "matrices magnifies the errors of bits=2: pass bits=8, or error_feedback=False to keep 2 bits."
        )


def classify(optimizers: Iterable[Any]) -> dict[str, bool]:
    """Return by name whether each optimizer, also within wrappers, is known to be elementwise."""
    kinds: dict[str, bool] = {}
    for optimizer in with_members(optimizers):
        if not (_steps_as(optimizer, WRAPPERS) and any(members(optimizer))):
            name = type(optimizer).__name__
            kinds[name] = kinds.get(name, True) and _steps_as(optimizer, ELEMENTWISE)
    return kinds


def _steps_as(optimizer: Any, known: re.Pattern[str]) -> bool:
    """Return whether an optimizer has the step of a known class. A subclass with a step of its own may do anything."""
    step = unwrap(getattr(type(optimizer), "step", object))  # torch wraps each class's step for the profiler
    bases = (kind for kind in type(optimizer).__mro__ if hasattr(kind, "step") and unwrap(kind.step) is step)
    return any(known.fullmatch(f"{kind.__module__.partition('.')[0]}.{kind.__name__}") for kind in bases)


def is_elementwise(kinds: Mapping[str, bool]) -> bool:
    """Return whether a result of :func:`classify` has some optimizers, and only known ones."""
    return bool(kinds) and all(kinds.values())


def leaves_choice(config: QuantizedSettings) -> bool:
    """Return whether the precision depends on the optimizers."""
    return config.bits is None or config.error_feedback is None


def describe(
    config: QuantizedSettings, kinds: Mapping[str, bool], tables_differ: bool, mean_bits: float
) -> tuple[str, str]:
    """Return the precision in words, and the reason for it."""
    bits, table_bits, error_feedback = choose_precision(config, is_elementwise(kinds))
    what = f"{bits} bits{' with error feedback' if error_feedback else ''}"
    if bits == TILE_BITS:
        what += f" ({mean_bits:.2f} per element with scales, edges, vectors and tables)"
    elif tables_differ:
        what += f" ({table_bits} for embedding tables)"
    given = [f"{name}={value}" for name in ("bits", "error_feedback") if (value := getattr(config, name)) is not None]
    reasons = [f"the settings have {' and '.join(given)}"] if given else []
    if leaves_choice(config):
        unknown = [name for name, known in kinds.items() if not known]
        verdict = "is not known to be elementwise" if unknown else "is elementwise"
        reasons.append(f"{(unknown or [*kinds])[0]} {verdict}" if kinds else "no optimizer was found")
    return what, f"because {', and '.join(reasons)}"


def _strictness(kinds: Mapping[str, bool]) -> int:
    """Return 0 without an optimizer, 1 with known ones alone, and 2 with any other."""
    return max((2 - known for known in kinds.values()), default=0)


class OptimizerWatch:
    """Finds the optimizers of some parameters: those that exist before the first step, and any that steps them later.

    A later one may exist on one rank alone, so it starts no collective. Each rank that sees it votes in the store, and
    it counts if all have voted between the same two passes. No rank waits for that: an all-reduce needs all ranks, so
    the votes are complete once the next pass has ended.

    Attributes:
        kinds: the result of :func:`classify` for all of them, which a checkpoint stores.
        due: whether the precision must be chosen before the next all-reduce. All ranks agree on this.
    """

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self.kinds, self.due = dict[str, bool](), True
        devices, self._seen = {id(p): p.device for p in parameters}, weakref.WeakSet[Optimizer]()
        self._ids, self._gpus = {*devices}, {device for device in devices.values() if device.type == "cuda"}
        self._passes, self._votes = 0, dict[tuple[int, int], dict[str, bool]]()  # by pass and strictness
        reference = weakref.ref(self)

        def before_step(optimizer: Optimizer, *_: Any) -> None:
            if not torch.compiler.is_compiling() and (watch := reference()):
                watch._notice(optimizer)

        self.close = weakref.finalize(self, register_optimizer_step_pre_hook(before_step).remove)

    def look(self, shown: Iterable[Any], maximum: Callable[[int], int], ranks: int) -> None:
        """Collective: add the optimizers that a loop knows, and agree on the strictest finding of so many ranks.

        A parameter has no link to its optimizer, so without any the garbage collector's objects are searched, once.
        """
        self._add(classify(each for each in shown if getattr(each, "param_groups", True)))  # Lightning's mock has none
        if not self.kinds:
            gc.collect()  # or a discarded optimizer would count by chance
            existing = [each for each in gc.get_objects() if issubclass(type(each), Optimizer)]
            self._add(classify(filter(self._holds_parameters, existing)))
        strictest, name = divmod(maximum(_strictness(self.kinds) * 2**28 + secrets.randbelow(2**28)), 2**28)
        if strictest > _strictness(self.kinds):
            self._add({"another rank's optimizer": strictest == 1})
        self._store = BoundedStore(dist.distributed_c10d._get_default_store(), f"slowmo/optimizers/{name}", TIMEOUT)
        self._ranks, self._votes = ranks, {}

    def resume(self, kinds: Mapping[str, bool]) -> None:
        """Add the findings of a saved run."""
        self._add(kinds)

    def _add(self, kinds: Mapping[str, bool]) -> None:
        before = _strictness(self.kinds)
        self.kinds |= {name: known and self.kinds.get(name, True) for name, known in kinds.items()}
        self.due |= _strictness(self.kinds) != before

    def begin_pass(self) -> None:
        """Add the optimizers for which all ranks have voted before the previous pass."""
        for vote in [vote for vote in self._votes if vote[0] < self._passes]:
            for device in self._gpus:  # the host may be ahead of that pass
                torch.cuda.synchronize(device)
            kinds = self._votes.pop(vote)
            if self._store.add(str(vote), 0) == self._ranks:
                self._add(kinds)
        self._passes += 1

    def _notice(self, optimizer: Optimizer) -> None:
        if optimizer in self._seen:
            return
        self._seen.add(optimizer)
        kinds = classify([optimizer]) if self._holds_parameters(optimizer) else {}
        if self.due or _strictness(kinds) <= _strictness(self.kinds):
            self._add(kinds)
        elif (vote := (self._passes, _strictness(kinds))) not in self._votes:
            self._votes[vote] = kinds
            self._store.add(str(vote), 1)

    def _holds_parameters(self, optimizer: Optimizer) -> bool:
        return any(id(p) in self._ids for group in getattr(optimizer, "param_groups", ()) for p in group["params"])
