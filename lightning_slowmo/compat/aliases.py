"""What earlier versions offered to programs: importing this adds it to today's classes, which do not know it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import partial, wraps
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from types import ModuleType
from typing import Any
from weakref import ref

import lightning.pytorch
import torch
from torch import Tensor

import lightning_slowmo as package
from lightning_slowmo import compression, presets, topology
from lightning_slowmo.algorithms import base as algorithm
from lightning_slowmo.algorithms import outer_loop as outer
from lightning_slowmo.algorithms import schedules
from lightning_slowmo.communication import buckets, workers
from lightning_slowmo.communication.buckets import precise, trainable
from lightning_slowmo.compat import topologies
from lightning_slowmo.compat.callbacks import callbacks
from lightning_slowmo.compat.compressors import CountSketch, ErrorFeedback, Recovery, Sensing
from lightning_slowmo.compat.deprecated import accept, attribute, deprecated, moved, renamed
from lightning_slowmo.compat.outer_loop import RunningOuterLoop, add, multiply, subtract
from lightning_slowmo.elastic import rendezvous
from lightning_slowmo.engine import engine, membership
from lightning_slowmo.engine.state import broadcast_if_different, shared_tensors
from lightning_slowmo.strategies import loops, qsdp, sharded
from lightning_slowmo.strategies import simulated as simulated_strategy
from lightning_slowmo.strategies import trainer as strategy

# Modules --------------------------------------------------------------------------------------------------------------

FLAT = {
    "algorithm": "algorithms.base algorithms.all_reduce",
    "outer": "algorithms.outer_loop algorithms.local_sgd algorithms.slowmo algorithms.bmuf algorithms.diloco",
    "gossip": "algorithms.gossip algorithms.noloco",
    "compressed": "algorithms.squarm algorithms.qprsgd algorithms.sparse_loco",
    "des_loc": "algorithms.des_loc",
    "iso_loco": "algorithms.iso_loco",
    "squeezed_adam": "algorithms.apmsqueeze",
    "sketched": "algorithms.sketched_sgd checks",
    "sensed": "algorithms.sensed_sgd",
    "schedules": "algorithms.schedules checks",
    "workers": "communication.workers",
    "simulated": "communication.simulated",
    "buckets": "communication.buckets",
    "means": "communication.compressed_all_reduce",
    "packing": "communication.packing",
    "links": "communication.cost_model",
    "engine": "engine engine.engine engine.report",
    "meetings": "engine.membership",
    "state": "engine.state",
    "consensus": "engine.averaged_model communication.buckets",
    "checkpoint": "engine.checkpoint",
    "elastic": "elastic elastic.configuration elastic.engine",
    "progress": "elastic.progress",
    "rendezvous": "elastic.rendezvous",
    "engine_strategy": "strategies.base",
    "strategy": "strategies.trainer",
    "sharded": "strategies.sharded",
    "qsdp": "strategies.qsdp",
    "simulated_strategy": "strategies.simulated",
    "loops": "strategies.loops",
}
"""Modules of 0.3 and 0.4, which lay side by side, and where their names are today."""

for old, places in FLAT.items():
    first, *others = [import_module(f"lightning_slowmo.{place}") for place in places.split()]
    for other in others:
        for name, content in vars(other).items():
            vars(first).setdefault(name, content)
    sys.modules[f"lightning_slowmo.{old}"] = first
    setattr(package, old, first)

RENAMED = {
    "algorithms.trials": "algorithms.optimizer_probes",
    "communication.links": "communication.cost_model",
    "communication.means": "communication.compressed_all_reduce",
    "earlier": "compat",
    "earlier.compressors": "compat.compressors",
    "earlier.topologies": "compat.topologies",
    "strategies.hooks": "strategies.base",
}
"""Modules of 0.5 that programs, pickles or deprecation warnings refer to, and their current names."""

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
"""Packages and modules of 0.2 whose names are elsewhere today; pickled configurations name them, too."""

PLACES = (package, presets, engine, workers, schedules, topology, compression, outer, strategy, sharded, loops)


class Moved(ModuleType):
    """A module of an earlier version: its names are those of today's modules."""

    def __getattr__(self, name: str) -> Any:
        """Find a name where it is today."""
        for place in (*PLACES, simulated_strategy):
            if not name.startswith("__") and name in vars(place):
                deprecated(f"{self.__name__}.{name}", f"Import it from {place.__name__}.")
                return getattr(place, name)
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")


def module(name: str, **contents: Any) -> None:
    """Let a module of 0.2 be imported. Where there is one of that name today, it has the old names, too."""
    path, (parent, _, last) = f"lightning_slowmo.{name}", f"lightning_slowmo.{name}".rpartition(".")
    if find_spec(path):
        made: Any = import_module(path)
        vars(made).setdefault("__getattr__", partial(Moved.__getattr__, made))
    else:
        made = sys.modules[path] = Moved(path)
        vars(made)["__path__"] = []
        setattr(sys.modules[parent], last, made)
    vars(made).update(contents)


for parent, modules in MOVED.items():
    for name in (parent, *(f"{parent}.{each}" for each in modules.split())):
        module(name)
module("arithmetic", add=add, multiply=multiply, subtract=subtract)
module("algorithms.local_sgd", local_steps=lambda *_, **__: None)  # the base of an outer loop
module("algorithms.outer_loop", RunningOuterLoop=RunningOuterLoop)
module("callbacks", **callbacks(lightning.pytorch))


def listen_at(*_: Any, **__: Any) -> None:
    """Leave the rendezvous to torch."""
    deprecated("rendezvous.listen_at", "The rendezvous listens on all interfaces: close its port to other networks.")


vars(rendezvous)["listen_at"] = listen_at
vars(presets)["preset"] = presets.configuration

# Strategies -----------------------------------------------------------------------------------------------------------

NO_SHARDS = (bool, False, "It has no effect: use offload_slow_state='cpu', or SlowMoModelParallelStrategy.")
NO_SIZE = (float | None, None, "It has no effect: messages have one size.")


def by_place(places: list[Any], names: dict[str, Any]) -> None:
    """Take None for the usual timeout, and arguments in the order of 0.2, where shard_slow_state was the sixth.

    Raises:
        TypeError: if the second argument is a number that is hardly a timeout.
    """
    if len(places) > 1 and isinstance(places[1], (int, float)):
        call, number = f"SlowMoStrategy({places[0]!r}, {places[1]!r})", places[1]
        advice = f"Write sync_every={number} for steps between syncs, or sync_timeout={number} for seconds to wait."
        if number < 60:
            raise TypeError(f"{call} does not say what the number is. {advice}")
        deprecated(call, advice)
    if names.get("timeout", 1) is None:
        del names["timeout"]
    if len(places) > 5 and isinstance(places[5], bool):
        deprecated("SlowMoStrategy(...) with arguments in the order of 0.2", "Give options by their names.")
        del places[5]


accept(strategy.SlowMoMixin, by_place, shard_slow_state=NO_SHARDS, bucket_cap_mb=NO_SIZE)
accept(sharded.ShardedMixin, bucket_cap_mb=NO_SIZE)
DDP: Any = strategy.SlowMoMixin
DDP.strategy_name = "slowmo"
for option in ("on_nonfinite", "offload_slow_state"):
    read = partial(lambda name, each: each.engine_options[name], option)
    attribute(strategy.EngineStrategy, option, read, f"engine_options[{option!r}]")
attribute(strategy.EngineStrategy, "everyone", lambda each: each.workers, "workers")
attribute(DDP, "workers_per_node", lambda each: None if each.per_node == 1 else each.per_node, "per_node")
attribute(DDP, "ddp_kwargs", lambda each: each._ddp_kwargs, "what you have given")
attribute(DDP, "start_method", lambda each: each._start_method, "what you have given")


def fabric_options(_: list[Any], names: dict[str, Any]) -> None:
    """Give Fabric's strategy the options of 0.2 under today's names."""
    names.update(names.pop("ddp_kwargs", None) or {})
    if (limit := names.pop("sync_timeout", None)) is not None:
        names["timeout"] = limit if isinstance(limit, timedelta) else timedelta(seconds=limit)
    for name in {"workers_per_node", "timeout"} & {name for name, value in names.items() if value is None}:
        del names[name]


@contextmanager
def training(self: Any) -> Iterator[None]:
    """Train in this context: at its end all workers hold the mean."""
    deprecated("fabric.strategy.training()", "Call fabric.strategy.finish() after training.")
    yield
    self.finish()


def start_epoch(self: Any, epoch: int) -> None:
    """Tell schedules that go by epochs which one begins."""
    for runtime in self.engine.runtimes:
        runtime.epoch = epoch


NOT_HERE = (str | None, None, "It has no effect with Fabric.")
Fabric: Any = loops.SlowMoFabricStrategy
accept(Fabric, fabric_options, shard_slow_state=NO_SHARDS, bucket_cap_mb=NO_SIZE, offload_slow_state=NOT_HERE)
Fabric.training, Fabric.start_epoch = training, start_epoch

if find_spec("pytorch_lightning"):  # with all that there is for the other Lightning
    import pytorch_lightning
    from pytorch_lightning import strategies

    from lightning_slowmo import pl

    here, registry = {"package": pytorch_lightning, "__module__": pl.__name__}, strategies.StrategyRegistry
    simulated = type("SimulatedStrategy", (simulated_strategy.SimulatedMixin, strategies.SingleDeviceStrategy), here)
    parallel = (sharded.ShardedMixin, strategies.ModelParallelStrategy)
    in_shards = type("SlowMoModelParallelStrategy", parallel, here)
    vars(pl).update(callbacks(pytorch_lightning), SimulatedStrategy=simulated, SlowMoModelParallelStrategy=in_shards)
    for name in presets.PRESETS:
        registry.register(f"{name}_simulated", simulated, override=True, algorithm=name)
    for name in ("slowmo", "local_sgd", "diloco"):
        registry.register(f"{name}_fsdp", in_shards, override=True, algorithm=name)

# Loops of one's own ---------------------------------------------------------------------------------------------------

Engine: Any = engine.Engine
make = Engine.__init__


@wraps(make)
def begin_at_first_step(self: Any, *places: Any, **names: Any) -> None:
    """Begin also where a loop does not call ``after_backward``, which 0.2 needed for exchanged gradients alone."""
    if names.pop("everyone", None) is not None:
        raise TypeError("Engine has no argument everyone: give it Workers.from_world(per_node=...).")
    make(self, *places, **names)
    made = ref(self)  # which the optimizer may outlive

    def begin(index: int, *_: Any) -> None:
        if (own := made()) and not own.runtimes[index].started:
            own.after_backward()

    for index, runtime in enumerate([] if self.late else self.runtimes):
        runtime.optimizer.register_step_pre_hook(partial(begin, index))


def rebind(self: Any, among: workers.Workers) -> None:
    """Go on from the mean with other workers, with the slow state; those that join have made engines by themselves."""
    deprecated("Engine.rebind", "Save a checkpoint, and go on from it with other workers; or use Elastic.")
    self.finish()
    state, optimizers = among.gather_objects(self.shared_state())[0], [runtime.optimizer for runtime in self.runtimes]
    broadcast_if_different(among, list(shared_tensors(self.module).values()) if self.module else [])
    broadcast_if_different(among, [p for optimizer in optimizers for group in trainable(optimizer) for p in group])
    options = self.on_nonfinite, self.offload, self.late
    self.__init__(self.algorithm, optimizers, among, self.module, *options)
    self.load_shared_state(state)


Engine.__init__ = begin_at_first_step
accept(Engine, shard_slow_state=NO_SHARDS)
Engine.rebind = rebind
renamed(Engine, enter="enter_consensus", leave="leave_consensus", _running="all_runtimes")
moved(Engine, units="runtimes", meetings="membership", settled="final_checksums")
attribute(Engine, "running", lambda each: each.runtimes[0], "engine.runtimes[0]")
moved(membership.Membership, wishes="requests", told="agreed_requests", last="epoch_ended")
renamed(membership.Membership, fulfil="clear_request")
attribute(
    Engine, "in_consensus", lambda each: each.averaged_model.local_values is not None, "the context engine.consensus()"
)


def in_membership(old: str, name: str) -> None:
    """Add a deprecated engine attribute that forwards to the engine's membership."""
    read, new = attrgetter(f"membership.{name}"), f"engine.membership.{name}"
    attribute(Engine, old, read, new, lambda each, value: setattr(each.membership, name, value))


def wish(name: str) -> None:
    """Let engines have a wish as an attribute."""

    def write(each: Any, wanted: bool) -> None:
        each.membership.requests = each.membership.requests - {name} | ({name} if wanted else set())

    new = f"{name!r} in the set engine.membership.requests"
    attribute(Engine, name, lambda each: name in each.membership.requests, new, write)


def agreed(each: Any) -> tuple[bool, ...]:
    """Return which wishes all workers know of."""
    return tuple(name in each.membership.agreed_requests for name in membership.REQUESTS[:3])


for old, name in {"last": "epoch_ended", "all_here": "all_here", "equal_lengths": "equal_lengths"}.items():
    in_membership(old, name)
for name in ("terminate", "save"):
    wish(name)
attribute(Engine, "told", agreed, "the set engine.membership.agreed_requests")
attribute(Engine, "joined", lambda _: False, "nothing instead: workers may meet after any step", lambda *_: None)
Engine.saved = lambda self: self.membership.clear_request("save")


def gather(self: workers.Workers, numbers: Any, purpose: str = "") -> list[list[float]]:
    """Return some numbers of every worker, by rank."""
    return self.gather_numbers(torch.tensor(numbers, dtype=torch.float64))().tolist()


def total(self: workers.Workers, x: Tensor) -> Tensor:
    """Overwrite a tensor with its sum over the workers."""
    return self.mean(x)().mul_(self.size)


def listen(self: workers.Workers, all_the_time: bool = True) -> None:
    """Do nothing."""
    deprecated("Workers.listen", "Delete the call: a worker hears that another one has failed when it waits for it.")


Workers: Any = workers.Workers
Workers.gather, Workers.sum, Workers.listen = gather, total, listen
Workers.naming = lambda self, purpose="": nullcontext()
renamed(Workers, meet="gather_numbers", tell="gather_objects")
attribute(Workers, "alone", lambda each: each.size == 1, "workers.size == 1")

renamed(algorithm.Running, slow="slow_state", kept="slow_bucket", note="vector", moved="after_lone_step")
moved(algorithm.Running, owed="outer_step_due", disturbed="externally_modified")
renamed(buckets, trained="trainable", values="local_tensor")
renamed(topology, Schedule="Rounds")

# Compressors and topologies -------------------------------------------------------------------------------------------

AMONG_COMPRESSORS: dict[str, Any] = {
    "compute_dtype": precise,
    "CountSketch": CountSketch,
    "ErrorFeedback": ErrorFeedback,
    "Recovery": Recovery,
    "Sensing": Sensing,
    "ShiftedGrid": qsdp.ShiftedGrid,
}


def among_compressors(name: str) -> Any:
    """Find what was in the module of compressors."""
    if name not in AMONG_COMPRESSORS:
        raise AttributeError(f"module {compression.__name__!r} has no attribute {name!r}")
    found = AMONG_COMPRESSORS[name]
    deprecated(f"{compression.__name__}.{name}", f"Use {found.__module__}.{found.__name__}.")
    return found


vars(compression)["__getattr__"] = among_compressors
topologies.add()
