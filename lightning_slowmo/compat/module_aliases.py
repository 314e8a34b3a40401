"""Keeps the module paths of earlier versions importable, for programs and pickles.

An import hook resolves each old module on its first use, and a module-level ``__getattr__`` each name that has moved.
"""

from __future__ import annotations

import sys
from functools import partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

import lightning.pytorch

from lightning_slowmo import compression, presets
from lightning_slowmo.algorithms import local_sgd
from lightning_slowmo.communication.buckets import precise
from lightning_slowmo.compat import topologies
from lightning_slowmo.compat._renamed_modules import RENAMED
from lightning_slowmo.compat.callbacks import callbacks
from lightning_slowmo.compat.compressors import CountSketch, ErrorFeedback, Recovery, Sensing
from lightning_slowmo.compat.deprecated import deprecated, renamed_argument
from lightning_slowmo.compat.outer_loop import RunningOuterLoop, add, multiply, subtract
from lightning_slowmo.elastic import rendezvous
from lightning_slowmo.engine._tensors import overwrites
from lightning_slowmo.runtime import outer_loop as outer
from lightning_slowmo.strategies import plain_loop as loops
from lightning_slowmo.strategies import qsdp

MOVED_NAMES = (
    ("algorithms.lean.loop", "compat.lean", "LeanMean UNSPLIT_ROWS"),
    ("algorithms.lean.loop", "algorithms.lean.config", "LeanConfiguration=Lean"),
    ("communication.buckets", "communication.checksums", "WORDS checksums launch_checksums launch_numbers"),
    ("communication.buckets", "communication.checksums", "norms launch_norms"),
    ("compression.quantizers", "compression.base", "Identity"),
    ("elastic.client", "elastic.client", "Door=RendezvousClient PATIENCE=HANDSHAKE_TIMEOUT greet=authenticate"),
    ("elastic.client", "elastic.client", "notice_loss=enable_keepalive order=address_order prove=sign"),
    ("elastic.connection", "elastic.connection", "own_address=advertised_address"),
    ("elastic.state_transfer", "elastic.state_transfer", "Host=StateServer ask=open_request raw=as_bytes"),
    ("elastic.state_transfer", "elastic.state_transfer", "reaches=can_connect say=send_json"),
    ("engine._checkpoints.checkpoint", "engine._checkpoints.worker_files", "remove remove_unlisted"),
    ("communication.layout", "runtime.fragments", "VECTOR_UNIT equal_slices whole_tensors"),
    ("communication.workers", "communication.connections", "JOIN_SECONDS"),
    ("communication.workers", "communication.scheduling", "LANES"),
    ("runtime.all_reduce.compressed", "runtime.all_reduce.owned_ranges", "no_longer_owned"),
    ("runtime.base", "runtime.base", "Running=Runtime"),
    ("runtime.outer_loop", "runtime.base", "Running=Runtime"),
    ("runtime.base", "runtime.inner_state", "average_state initial_state reset_state"),
    ("runtime.outer_loop", "runtime.all_reduce.evaluation", "EVAL_AVERAGE"),
    ("runtime.outer_loop", "runtime.inner_state", "check_buffers"),
    ("runtime.outer_loop", "runtime.schedules", "growing=momentum_warmup split_ramp"),
    ("runtime.schedules", "runtime.schedules", "in_phase=with_constant_period parts=fragment_count"),
    ("strategies.simulated", "strategies.simulated", "Replica=SwappedWorkerState"),
    ("strategies.base", "strategies._fit.sync_log", "describe"),
    ("strategies._lightning.lightning_patches", "strategies.base", "LightningPatches=EngineStrategy"),
)
"""Names of 0.2 to 0.7: the module that had them, the one that defines them, and each as ``name`` or ``old=new``."""

FLAT = {
    "algorithm": "runtime.base algorithms.all_reduce",
    "outer": "runtime.outer_loop algorithms.local_sgd algorithms.slowmo algorithms.bmuf algorithms.diloco",
    "gossip": "algorithms.gossip algorithms.noloco",
    "compressed": "algorithms.squarm algorithms.qprsgd algorithms.sparse_loco",
    "des_loc": "algorithms.des_loc",
    "iso_loco": "algorithms.iso_loco",
    "squeezed_adam": "algorithms.apmsqueeze",
    "sketched": "algorithms.sketched_sgd checks",
    "sensed": "algorithms.sensed_sgd",
    "schedules": "runtime.schedules checks",
    "workers": "communication.workers",
    "simulated": "communication.simulated communication.workers",
    "buckets": "communication.buckets",
    "means": "runtime.all_reduce.compressed runtime.all_reduce.chunks runtime.all_reduce.residuals",
    "packing": "compression.packing",
    "links": "cost_model",
    "engine": "engine engine.engine engine.report",
    "meetings": "engine._membership.base",
    "state": "engine._tensors.state",
    "consensus": "engine.averaged_model communication.buckets",
    "checkpoint": "engine._checkpoints.checkpoint",
    "elastic": "elastic elastic.configuration elastic.rendezvous",
    "progress": "elastic.progress",
    "rendezvous": "elastic.rendezvous",
    "engine_strategy": "strategies.base",
    "strategy": "strategies.trainer",
    "sharded": "strategies.sharded",
    "qsdp": "strategies.qsdp",
    "simulated_strategy": "strategies.simulated",
    "loops": "strategies.plain_loop strategies.hugging_face strategies.fabric",
}
"""The top-level modules of 0.3 and 0.4, and the modules that now define their names."""

MOVED = {
    "algorithms": "all_reduce base block_momentum compressed_gossip consensus_step des_loc diloco gossip local_sgd"
    " noloco outer_loop quantized_averaging ramp schedules sensed_sgd sketched sketched_sgd slow_momentum "
    "sparse_loco squeezed_adam",
    "arithmetic": "",
    "callbacks": "",
    "communication": "in_process workers",
    "fabric": "mixin standalone strategy",
    "traffic": "",
    "trainer": "mixin sharded simulated",
}
"""Packages and modules of 0.2 whose contents have moved. Pickled configurations also refer to them."""

SEARCHED = (
    *("", "presets", "engine.engine", "communication.workers", "runtime.schedules", "topology", "compression"),
    *("runtime.outer_loop", "strategies.trainer", "strategies.sharded", "strategies.plain_loop"),
    "strategies.simulated",
)
"""The modules that now define the names of 0.2. The empty path is the package itself."""

ALIASES = {old: places.split()[0] for old, places in FLAT.items()} | RENAMED
"""The current module that importing each old one returns."""

SPLIT_OFF = {places.split()[0]: places.split()[1:] for places in FLAT.values() if " " in places}
"""The modules that define the remaining names of a module that was split."""

OF_0_2 = {*MOVED, *(f"{parent}.{name}" for parent, names in MOVED.items() for name in names.split())}


def full_name(path: str) -> str:
    """Return the absolute name of a module of the package."""
    return f"lightning_slowmo.{path}" if path else "lightning_slowmo"


OLD_MODULES = {full_name(path): path for path in (*ALIASES, *OF_0_2) if full_name(path) not in sys.modules}
"""The modules that no longer have a file, by their absolute names."""

DEPRECATING = {ALIASES.get(path, path) for path in OF_0_2}
"""The modules that look up names of 0.2, with a warning."""


def names_of(path: str) -> dict[str, Any]:
    """Return a current module's names, together with those that have moved out of it since 0.3."""
    found: dict[str, Any] = {}
    for place in (path, *SPLIT_OFF.get(path, ())):
        found = vars(import_module(full_name(place))) | found
    for had, has, names in MOVED_NAMES:
        if had == path:
            for old, _, new in (name.partition("=") for name in names.split()):
                found[old] = getattr(import_module(full_name(has)), new or old)
    return found


def old_attribute(path: str, name: str) -> Any:
    """Return a submodule or a name that a module had in an earlier version. This is the module's ``__getattr__``."""
    qualified = f"{full_name(path)}.{name}"
    if qualified in OLD_MODULES:
        return import_module(qualified)
    if name == "__all__":  # for `from ... import *`
        return [each for each in names_of(path) if not each.startswith("_")]
    if not name.startswith("__"):
        if name in (names := names_of(path)):
            return names[name]
        if path in DEPRECATING:
            for place in SEARCHED:
                if name in (names := names_of(place)):
                    deprecated(qualified, f"Import it from {full_name(place)}.")
                    return names[name]
    raise AttributeError(f"module {full_name(path)!r} has no attribute {name!r}")


class OldModuleFinder(MetaPathFinder, Loader):
    """Imports the modules of :data:`OLD_MODULES`."""

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Claim a module if it is an old one."""
        return ModuleSpec(fullname, self, is_package=True) if fullname in OLD_MODULES else None

    def exec_module(self, module: ModuleType) -> None:
        """Replace a module by its successor. A module without one looks up each of its names."""
        path = OLD_MODULES[module.__name__]
        if path in ALIASES:
            sys.modules[module.__name__] = import_module(full_name(ALIASES[path]))
        elif path == "arithmetic":
            vars(module).update(add=add, multiply=multiply, subtract=subtract)
        elif path == "callbacks":
            vars(module).update(callbacks(lightning.pytorch))
        vars(module)["__getattr__"] = partial(old_attribute, path)


sys.meta_path.insert(0, OldModuleFinder())  # first, or the files of a renamed package would be loaded a second time

PARENTS = {path.rpartition(".")[0] for path in OLD_MODULES.values()}
for path in sorted({*PARENTS, *SPLIT_OFF, *DEPRECATING, *(had for had, _, _ in MOVED_NAMES)}):
    if full_name(path) not in OLD_MODULES:
        vars(import_module(full_name(path)))["__getattr__"] = partial(old_attribute, path)


def listen_at(*_: Any, **__: Any) -> None:
    """Do nothing: torch chooses the interfaces on which the rendezvous listens."""
    deprecated("rendezvous.listen_at", "The rendezvous listens on all interfaces: close its port to other networks.")


class InertHook:
    """Stands for the hooks that 0.5 and 0.6 have left in pickled models, and does nothing."""

    def __call__(self, *_: Any) -> None:
        """Do nothing."""


vars(local_sgd)["local_steps"] = lambda *_, **__: None  # the base of an outer loop in 0.2
vars(outer)["RunningOuterLoop"] = RunningOuterLoop
vars(outer)["OverBase"] = outer.OuterLoop  # 0.11
vars(rendezvous)["listen_at"] = listen_at
vars(import_module("lightning_slowmo.engine._tensors.state"))["BeforeLoading"] = InertHook  # 0.5
vars(overwrites)["LoadHook"] = InertHook  # 0.6
vars(loops)["ForwardHook"] = InertHook
vars(presets)["preset"] = presets.configuration


MOVED_COMPRESSORS: dict[str, Any] = {
    "compute_dtype": precise,
    "CountSketch": CountSketch,
    "ErrorFeedback": ErrorFeedback,
    "Recovery": Recovery,
    "Sensing": Sensing,
    "ShiftedGrid": qsdp.ShiftedGrid,
}


def moved_compressor(name: str) -> Any:
    """Return a name that was removed from the compression module, with a deprecation warning."""
    if name not in MOVED_COMPRESSORS:
        raise AttributeError(f"module {compression.__name__!r} has no attribute {name!r}")
    found = MOVED_COMPRESSORS[name]
    deprecated(f"{compression.__name__}.{name}", f"Use {found.__module__}.{found.__name__}.")
    return found


vars(compression)["__getattr__"] = moved_compressor
renamed_argument(compression.Uniform, "codes", "root", "sqrt_lengths")
topologies.add()
