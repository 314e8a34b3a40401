"""Named presets, their registration with Lightning, and error messages for common mistakes in selecting one.

Patches ``available_strategies`` of the strategy registries on import and for good, so that a misspelt name gets an
error with the right one. The patch inspects its caller's stack frame in every Trainer and Fabric, to recognize
Lightning's connector and read its ``devices``.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Mapping
from dataclasses import fields, is_dataclass, replace
from itertools import product
from typing import Any

from lightning.fabric.accelerators import MPSAccelerator
from lightning.pytorch import Trainer

from lightning_slowmo.algorithms.all_reduce import AllReduce
from lightning_slowmo.algorithms.apmsqueeze import APMSqueeze
from lightning_slowmo.algorithms.bmuf import BMUF
from lightning_slowmo.algorithms.des_loc import DESLOC
from lightning_slowmo.algorithms.diloco import DiLoCo
from lightning_slowmo.algorithms.gossip import Gossip
from lightning_slowmo.algorithms.iso_loco import IsoLoCo
from lightning_slowmo.algorithms.lean import Lean
from lightning_slowmo.algorithms.local_sgd import LocalSGD
from lightning_slowmo.algorithms.noloco import NoLoCo
from lightning_slowmo.algorithms.qprsgd import QPRSGD
from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.algorithms.sensed_sgd import SensedSGD
from lightning_slowmo.algorithms.sketched_sgd import SketchedSGD
from lightning_slowmo.algorithms.slowmo import SlowMo
from lightning_slowmo.algorithms.sparse_loco import SparseLoCo
from lightning_slowmo.algorithms.squarm import SQuARM, Threshold
from lightning_slowmo.checks import argument_for, foreign_advice, nearest
from lightning_slowmo.compression import QSGD, SignTopK
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.settings import as_preset, overridden

_DPSGD = Gossip("ring", push_sum=False, order="combine_while_adapt")

_CHOCO = SQuARM(sync_every=1, compressor=SignTopK(1.0))

PRESETS: dict[str, Algorithm] = {
    "allreduce": AllReduce(),
    "local_sgd": LocalSGD(),
    "lean": Lean(),
    "lean_auto": Lean(sync_every="auto"),
    "slowmo": SlowMo(),
    "bmuf": BMUF(),
    "diloco": DiLoCo(),
    "muloco": DiLoCo(sync_every=30, outer_lr=0.7, outer_momentum=0.6),
    "iso_loco": IsoLoCo(
        4, 1.0, 0.0, compressor=QSGD(4, norm="max", bucket=512), divided=True, as_far=True, sgd_share="auto"
    ),
    "noloco": NoLoCo(),
    "sparse_loco": SparseLoCo(),
    "des_loc": DESLOC(),
    "sgp": Gossip(),
    "osgp": Gossip(overlap=1),
    "dpsgd": _DPSGD,
    "slowmo_sgp": SlowMo(Gossip(), sync_every=48),
    "slowmo_osgp": SlowMo(Gossip(overlap=1), sync_every=48),
    "slowmo_dpsgd": SlowMo(_DPSGD, sync_every=48),
    "qprsgd": QPRSGD(),
    "qprsgd_gossip": QPRSGD(transport="gossip"),
    "choco_sgd": _CHOCO,
    "sparq_sgd": replace(_CHOCO, sync_every=2, trigger=Threshold(initial=2.0, growth=1.0, every=100)),
    "squarm_sgd": replace(_CHOCO, sync_every=2, trigger=Threshold(initial=2.5, growth=1.5, every=100)),
    "apmsqueeze": APMSqueeze(),
    "sketched_sgd": SketchedSGD(),
    "sensed_sgd": SensedSGD(),
}
"""The algorithm configuration behind each name in ``Trainer(strategy="...")``."""

SIMULATED: dict[str, Algorithm] = PRESETS | {"quantized": Quantized()}
"""The names that simulated workers take. ``quantized`` is no preset of the engine: processes run it within DDP."""

LAUNCHERS = {"": "popen", "_spawn": "spawn", "_fork": "fork", "_notebook": "fork"}
"""Suffixes of the registered names, and the start method of each, as for ``ddp``."""

_DDP_SUFFIXES = {
    "": {},
    "_find_unused_parameters_true": {"find_unused_parameters": True},
    "_find_unused_parameters_false": {"find_unused_parameters": False},
}
"""The suffixes that can follow a launcher's, and the options of DDP that each sets."""


_NO_MPS = "Strategies of several processes do not run on Apple's GPU (MPS): set accelerator='cpu'."


def fork_in_notebooks(strategy: Any) -> None:
    """Switch a strategy to the fork start method in interactive sessions, which have no script to rerun."""
    if getattr(strategy, "_start_method", None) == "popen" and hasattr(sys, "ps1"):
        strategy._start_method = "fork"


def configuration(algorithm: Algorithm | str) -> Algorithm:
    """Resolve a preset name to its configuration. Any other than those of :data:`PRESETS` is returned unchanged.

    Raises:
        ValueError: if the argument is neither a known name nor a configuration.
    """
    known = SIMULATED | PRESETS  # a user may have added a preset
    if isinstance(algorithm, Algorithm):
        return next((as_preset(preset, name) for name, preset in known.items() if preset is algorithm), algorithm)
    if isinstance(algorithm, type) and issubclass(algorithm, Algorithm):
        raise ValueError(f"algorithm must be a configuration, not a class: write {algorithm.__name__}().")
    name = algorithm.lower() if isinstance(algorithm, str) else algorithm  # Trainer ignores case, too
    if not isinstance(name, str) or name not in known:
        hint = f" Did you mean {nearest(name, known)!r}?" if nearest(name, known) else ""
        raise ValueError(
            f"Unknown algorithm {algorithm!r}.{hint} Give a configuration such as SlowMo(), or one of these names: "
            f"{', '.join(known)}."
        )
    return as_preset(known[name], name)


def with_settings(caller: str, algorithm: Algorithm | str, given: dict[str, Any], *consumers: Any) -> Algorithm:
    """Return the algorithm's configuration, overridden by the hyperparameters among a call's keyword arguments.

    Args:
        caller: name of the function or class that was called.
        algorithm: a configuration, or the name of a preset.
        given: the call's keyword arguments; the algorithm's hyperparameters are removed from it.
        consumers: the functions and classes that receive the remaining arguments.

    Raises:
        TypeError: if an argument is unknown; the message suggests a fix.
    """
    chosen: Any = configuration(algorithm)
    hyperparameters = [field.name for field in fields(chosen) if field.init] if is_dataclass(chosen) else []
    settings = {name: given.pop(name) for name in hyperparameters if name in given}
    signatures = (inspect.signature(inspect.unwrap(consumer.__init__)) for consumer in consumers)
    parameters = [p for signature in signatures for p in [*signature.parameters.values()][1:]]
    known = [p.name for p in parameters if p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL) and p.name != "sync_every"]
    for name, value in given.items():
        if name not in known:
            suggestion = advice(chosen, hyperparameters, known, name, value)
            raise TypeError(f"{caller} got an unexpected argument {name}={value!r}. {suggestion}")
    return overridden(chosen, settings)


def advice(chosen: Algorithm, hyperparameters: list[str], known: list[str], name: str, value: Any) -> str:
    """Suggest a fix for an argument that is neither ``known`` to the caller nor among the algorithm's fields."""
    for part in hyperparameters:
        inner: Any = getattr(chosen, part)
        if is_dataclass(type(inner)) and name in {field.name for field in fields(inner)}:
            return f"It belongs to the {part}: {part}={replace(inner, **{name: value})!r}."
    if name in inspect.signature(Trainer).parameters.keys() - {"strategy"}:
        return f"It belongs beside the strategy: Trainer(strategy=..., {name}={value!r})."
    if translation := foreign_advice(name, value):
        return translation
    if suggestion := argument_for(name, hyperparameters) or nearest(name, [*known, *hyperparameters]):
        return f"Did you mean {suggestion}?"
    return f"Allowed are {', '.join(known)}, and settings of {type(chosen).__name__}: {', '.join(hyperparameters)}."


class Names(list[str]):
    """The strategy names that a Trainer or Fabric accepts; looking up a likely mistake raises a helpful error.

    Args:
        names: the registered names.
        strategy: this package's strategy class for that Trainer or Fabric.
    """

    _lacks_devices = False  # whether the connector is about to look for several GPUs on Apple Silicon

    def __init__(self, names: Iterable[str], strategy: type) -> None:
        super().__init__(names)
        self.strategy = strategy

    def __contains__(self, wanted: object) -> bool:
        """Whether a name is registered.

        Raises:
            ValueError: if it is not registered and a fix can be suggested, or it cannot run on this machine.
        """
        known = super().__contains__(wanted)
        if known and self._lacks_devices and str(wanted).startswith(tuple(SIMULATED)):
            raise ValueError(_NO_MPS)  # Lightning says so only of names that contain "ddp"
        if known or isinstance(wanted, self.strategy):
            return known
        kind, suggestion = wanted if isinstance(wanted, type) else type(wanted), nearest(wanted, self)
        expression = f"{kind.__name__}()" if isinstance(wanted, type) else repr(wanted)
        if isinstance(wanted, Quantized):
            own = "QuantizedFabricStrategy" if "Fabric" in self.strategy.__name__ else "QuantizedStrategy"
            arguments = expression.removeprefix(kind.__name__)
            raise ValueError(f"This configuration is for simulated workers: use strategy={own}{arguments}.")
        if issubclass(kind, Algorithm):
            raise ValueError(f"A configuration goes into a strategy: strategy={self.strategy.__name__}({expression}).")
        if isinstance(wanted, type):
            raise ValueError(f"strategy must be an object, not a class: write strategy={expression}.")
        if kind.__name__ in (self.strategy.__name__, "SlowMoStrategy", "SlowMoFabricStrategy"):
            module = "lightning_slowmo.pl" if self.strategy.__module__.endswith(".pl") else "lightning_slowmo"
            raise ValueError(f"{kind.__name__} is for another loop. Here, use {module}.{self.strategy.__name__}.")
        if counterpart := self._counterpart(kind):
            raise ValueError(f"This {kind.__name__} is for another loop or Lightning package. Here, use {counterpart}.")
        if isinstance(wanted, str) and wanted.partition("_fsdp")[0] in SIMULATED:
            raise ValueError(f"Unknown strategy {wanted!r}. {self._advice_for_shards(wanted)}")
        if suggestion and suggestion.startswith(tuple(SIMULATED)):
            raise ValueError(f"Unknown strategy {wanted!r}. Did you mean {suggestion!r}?")
        return False

    def _counterpart(self, kind: type) -> str | None:
        """Return the path of this registry's version of one of our strategies, unless that is the class itself."""
        if not kind.__module__.startswith("lightning_slowmo."):
            return None
        module = "lightning_slowmo.pl" if self.strategy.__module__.endswith(".pl") else "lightning_slowmo"
        suffix = "FabricStrategy" if "Fabric" in self.strategy.__name__ else "Strategy"
        name = kind.__name__.removesuffix("Strategy").removesuffix("Fabric") + suffix
        return None if issubclass(kind, vars(sys.modules[module]).get(name, kind)) else f"{module}.{name}"

    def _advice_for_shards(self, wanted: str) -> str:
        """Say what to take for a name with ``_fsdp``; the nearest name might not shard the model."""
        sharded = [name for name in self if name.endswith("_fsdp") and name.removesuffix("_fsdp") in SIMULATED]
        if name := next((name for name in sharded if wanted.startswith(name)), None):
            return f"Take {name!r}: the sharded strategies have no suffixes."
        here = f"one of {', '.join(map(repr, sharded))}, or " if sharded else ""
        return f"To shard the model, take {here}SlowMoModelParallelStrategy(...) in lightning.Trainer."


def _asks_for_several_mps_devices(arguments: Mapping[str, Any]) -> bool:
    """Return whether the arguments of a Trainer or of Fabric ask for more than the one GPU of Apple Silicon."""
    devices = str(arguments.get("devices"))
    several = devices.isdecimal() and int(devices) > 1
    return several and arguments.get("accelerator") in ("auto", "gpu", "mps") and MPSAccelerator.is_available()


def register(registry: Any, strategy: type) -> None:
    """Register all presets with ``ddp``'s suffixes, and also with the prefix ``ddp_``, which some libraries expect."""
    for name, algorithm in PRESETS.items():
        description = repr(algorithm)
        for prefix, launcher, suffix in product(("", "ddp_"), LAUNCHERS, _DDP_SUFFIXES):
            options = {"algorithm": name, "start_method": LAUNCHERS[launcher], **_DDP_SUFFIXES[suffix]}
            registry.register(prefix + name + launcher + suffix, strategy, description, override=True, **options)
    available = registry.available_strategies

    def names() -> list[str]:
        """Return the names: as :class:`Names` to Lightning's connector, and as a plain list to other callers."""
        caller = sys._getframe(1)
        if "connector" not in caller.f_globals["__name__"]:
            return available()
        checked = Names(available(), strategy)
        checked._lacks_devices = _asks_for_several_mps_devices(caller.f_locals)
        return checked

    registry.available_strategies = names
