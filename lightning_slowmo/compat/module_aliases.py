"""Keeps the module paths of earlier versions importable, for programs and pickles. Importing it registers them."""

from __future__ import annotations

import sys
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any

import lightning.pytorch

import lightning_slowmo as package
from lightning_slowmo import compression, presets, topology
from lightning_slowmo.communication import workers
from lightning_slowmo.communication.buckets import precise
from lightning_slowmo.compat import topologies
from lightning_slowmo.compat.callbacks import callbacks
from lightning_slowmo.compat.compressors import CountSketch, ErrorFeedback, Recovery, Sensing
from lightning_slowmo.compat.deprecated import deprecated, renamed_argument
from lightning_slowmo.compat.outer_loop import RunningOuterLoop, add, multiply, subtract
from lightning_slowmo.elastic import rendezvous
from lightning_slowmo.engine import engine, overwrites
from lightning_slowmo.runtime import outer_loop as outer
from lightning_slowmo.runtime import schedules
from lightning_slowmo.strategies import plain_loop as loops
from lightning_slowmo.strategies import qsdp, sharded
from lightning_slowmo.strategies import simulated as simulated_strategy
from lightning_slowmo.strategies import trainer as strategy

MOVED_NAMES = (
    ("algorithms.lean.loop", "compat.lean", "LeanMean UNSPLIT_ROWS"),
    ("communication.buckets", "communication.checksums", "WORDS checksums launch_checksums launch_numbers"),
    ("communication.buckets", "communication.checksums", "norms launch_norms"),
    ("engine.checkpoint", "engine.worker_files", "remove remove_unlisted"),
    ("communication.layout", "runtime.fragments", "VECTOR_UNIT equal_slices whole_tensors"),
    ("communication.workers", "communication.connections", "JOIN_SECONDS"),
    ("communication.workers", "communication.scheduling", "LANES"),
    ("runtime.base", "runtime.base", "Running=Runtime"),
    ("runtime.outer_loop", "runtime.base", "Running=Runtime"),
    ("runtime.base", "runtime.inner_state", "average_state initial_state reset_state"),
    ("runtime.outer_loop", "runtime.averaging", "EVAL_AVERAGE"),
    ("runtime.outer_loop", "runtime.inner_state", "check_buffers"),
    ("runtime.outer_loop", "runtime.schedules", "growing=momentum_warmup split_ramp"),
    ("runtime.schedules", "runtime.schedules", "in_phase=with_constant_period parts=fragment_count"),
    ("strategies.simulated", "strategies.simulated", "Replica=SwappedWorkerState"),
    ("strategies.base", "strategies.sync_log", "describe"),
    ("strategies.lightning_patches", "strategies.base", "LightningPatches=EngineStrategy"),
)
"""Names of 0.7: the module that had them, the one that defines them, and each as ``name`` or ``old=new``."""

for had, has, names in MOVED_NAMES:
    for name in names.split():
        old, _, new = name.partition("=")
        content = getattr(import_module(f"lightning_slowmo.{has}"), new or old)
        setattr(import_module(f"lightning_slowmo.{had}"), old, content)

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
    "means": "runtime.compressed_all_reduce",
    "packing": "compression.packing",
    "links": "cost_model",
    "engine": "engine engine.engine engine.report",
    "meetings": "engine.membership",
    "state": "engine.state",
    "consensus": "engine.averaged_model communication.buckets",
    "checkpoint": "engine.checkpoint",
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

for old, places in FLAT.items():
    first, *others = [import_module(f"lightning_slowmo.{place}") for place in places.split()]
    for other in others:
        for name, content in vars(other).items():
            vars(first).setdefault(name, content)
    sys.modules[f"lightning_slowmo.{old}"] = first
    setattr(package, old, first)

RENAMED = {
    "algorithms.trials": "runtime.optimizer_probes",
    "communication.links": "cost_model",
    "communication.means": "runtime.compressed_all_reduce",
    "elastic.engine": "elastic.rendezvous",  # for its main()
    "earlier": "compat",
    "earlier.compressors": "compat.compressors",
    "earlier.topologies": "compat.topologies",
    "strategies.hooks": "strategies.base",
    # Of 0.7:
    "algorithms.base": "runtime.base",
    "algorithms.embeddings": "algorithms.lean.embeddings",
    "algorithms.lean_auto": "algorithms.lean.auto",
    "algorithms.lean_loop": "algorithms.lean.loop",
    "algorithms.lean_schedule": "algorithms.lean.schedule",
    "algorithms.momentum_damping": "algorithms.lean.damping",
    "algorithms.optimizer_probes": "runtime.optimizer_probes",
    "algorithms.orthogonalize": "runtime.orthogonalize",
    "algorithms.outer_loop": "runtime.outer_loop",
    "algorithms.pending_sync": "runtime.pending_sync",
    "algorithms.row_rules": "runtime.row_rules",
    "algorithms.schedules": "runtime.schedules",
    "communication.compressed_all_reduce": "runtime.compressed_all_reduce",
    "communication.cost_model": "cost_model",
    "communication.embedding_chunks": "algorithms.lean.embedding_chunks",
    "communication.node_shards": "runtime.node_shards",
    "communication.packing": "compression.packing",
    "communication.period_tuner": "period_tuner",
    "strategies.loops": "strategies.plain_loop",
}
"""Modules of 0.5 and 0.7 that programs, pickles or deprecation warnings refer to, and their current names."""

for old, new in RENAMED.items():
    parent, _, last = f"lightning_slowmo.{old}".rpartition(".")
    sys.modules[f"{parent}.{last}"] = import_module(f"lightning_slowmo.{new}")
    setattr(sys.modules[parent], last, sys.modules[f"{parent}.{last}"])

MOVED = {
    "algorithms": "all_reduce base block_momentum compressed_gossip consensus_step des_loc diloco gossip local_sgd"
    " noloco outer_loop quantized_averaging ramp schedules sensed_sgd sketched_sgd slow_momentum sparse_loco "
    "squeezed_adam",
    "communication": "in_process workers",
    "fabric": "mixin standalone strategy",
    "traffic": "",
    "trainer": "mixin sharded simulated",
}
"""Packages and modules of 0.2 whose contents have moved. Pickled configurations also refer to them."""

SEARCHED = (package, presets, engine, workers, schedules, topology, compression, outer, strategy, sharded, loops)


class MovedModule(ModuleType):
    """A removed module, whose attributes are looked up in the current modules."""

    def __getattr__(self, name: str) -> Any:
        """Return the attribute from the module that now defines it, with a deprecation warning."""
        for module in (*SEARCHED, simulated_strategy):
            if not name.startswith("__") and name in vars(module):
                deprecated(f"{self.__name__}.{name}", f"Import it from {module.__name__}.")
                return getattr(module, name)
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")


def register_module(name: str, **contents: Any) -> None:
    """Make a module of 0.2 importable. If a module of that name exists, add the moved names to it."""
    path, (parent, _, last) = f"lightning_slowmo.{name}", f"lightning_slowmo.{name}".rpartition(".")
    if path in sys.modules or find_spec(path):
        module: Any = import_module(path)
        vars(module).setdefault("__getattr__", partial(MovedModule.__getattr__, module))
    else:
        module = sys.modules[path] = MovedModule(path)
        vars(module)["__path__"] = []
        setattr(sys.modules[parent], last, module)
    vars(module).update(contents)


for parent, modules in MOVED.items():
    for name in (parent, *(f"{parent}.{each}" for each in modules.split())):
        register_module(name)
register_module("arithmetic", add=add, multiply=multiply, subtract=subtract)
register_module("algorithms.local_sgd", local_steps=lambda *_, **__: None)  # the base of an outer loop
register_module("algorithms.outer_loop", RunningOuterLoop=RunningOuterLoop)
register_module("callbacks", **callbacks(lightning.pytorch))


def listen_at(*_: Any, **__: Any) -> None:
    """Do nothing: torch chooses the interfaces on which the rendezvous listens."""
    deprecated("rendezvous.listen_at", "The rendezvous listens on all interfaces: close its port to other networks.")


class InertHook:
    """Stands for the hooks that 0.5 and 0.6 have left in pickled models, and does nothing."""

    def __call__(self, *_: Any) -> None:
        """Do nothing."""


vars(rendezvous)["listen_at"] = listen_at
vars(import_module("lightning_slowmo.engine.state"))["BeforeLoading"] = InertHook  # 0.5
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
