"""Deprecated members of Engine, Workers and Running. Importing this module adds them to the classes."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial, wraps
from operator import attrgetter
from typing import Any
from weakref import ref

import torch
from torch import Tensor

from lightning_slowmo import topology
from lightning_slowmo.algorithms import base as algorithm
from lightning_slowmo.communication import buckets, workers
from lightning_slowmo.communication.buckets import trainable
from lightning_slowmo.compat.deprecated import accept, attribute, deprecated, moved, renamed
from lightning_slowmo.compat.strategy_aliases import NO_SHARDS
from lightning_slowmo.engine import engine, membership
from lightning_slowmo.engine.state import broadcast_if_different, shared_tensors

Engine: Any = engine.Engine
original_init = Engine.__init__


@wraps(original_init)
def init_with_start_hook(self: Any, *args: Any, **kwargs: Any) -> None:
    """Start at the first step even without ``after_backward``, which 0.2 required only to exchange gradients."""
    if kwargs.pop("everyone", None) is not None:
        raise TypeError("Engine no longer has the argument everyone: pass Workers.from_world(per_node=...).")
    original_init(self, *args, **kwargs)
    reference = ref(self)  # the optimizer may outlive the engine

    def begin(index: int, *_: Any) -> None:
        if (alive := reference()) and not alive.runtimes[index].started:
            alive.after_backward()

    for index, runtime in enumerate([] if self.late else self.runtimes):
        runtime.optimizer.register_step_pre_hook(partial(begin, index))


def rebind(self: Any, among: workers.Workers) -> None:
    """Continue from the averaged model and the slow state with new workers, each of which already has an engine."""
    deprecated("Engine.rebind", "Save a checkpoint and resume from it with the new workers, or use Elastic.")
    self.finish()
    state, optimizers = among.gather_objects(self.shared_state())[0], [runtime.optimizer for runtime in self.runtimes]
    broadcast_if_different(among, list(shared_tensors(self.module).values()) if self.module else [])
    broadcast_if_different(among, [p for optimizer in optimizers for group in trainable(optimizer) for p in group])
    options = self.membership.on_nonfinite, "cpu" if self.replica.offload else None, self.late
    self.__init__(self.algorithm, optimizers, among, self.module, *options)
    self.load_shared_state(state)


Engine.__init__ = init_with_start_hook
accept(Engine, shard_slow_state=NO_SHARDS)
Engine.rebind = rebind
renamed(Engine, begin="before_batch", enter="enter_consensus", leave="leave_consensus")
Engine._running = lambda self: self.replica.all_runtimes()
attribute(Engine, "optimizers", lambda each: each.replica.optimizers, "engine.replica.optimizers")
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


def request_attribute(name: str) -> None:
    """Add a deprecated boolean engine attribute for one of the membership's requests."""

    def write(each: Any, requested: bool) -> None:
        (each.membership.requests.add if requested else each.membership.requests.discard)(name)

    new = f"{name!r} in the set engine.membership.requests"
    attribute(Engine, name, lambda each: name in each.membership.requests, new, write)


def agreed_flags(each: Any) -> tuple[bool, ...]:
    """Return whether the workers have agreed to stop, to terminate and to save."""
    return tuple(name in each.membership.agreed_requests for name in membership.REQUESTS[:3])


for old, name in {"last": "epoch_ended", "all_here": "all_at_barrier", "equal_lengths": "equal_lengths"}.items():
    in_membership(old, name)
in_membership("on_nonfinite", "on_nonfinite")
for name in ("terminate", "save"):
    request_attribute(name)
attribute(Engine, "told", agreed_flags, "the set engine.membership.agreed_requests")
attribute(Engine, "joined", lambda _: False, "no replacement: workers may sync after any step", lambda *_: None)
Engine.saved = lambda self: self.membership.clear_request("save")


def gather(self: workers.Workers, numbers: Any, purpose: str = "") -> list[list[float]]:
    """All-gather a list of numbers; return them by rank."""
    return self.gather_numbers(torch.tensor(numbers, dtype=torch.float64))().tolist()


def total(self: workers.Workers, x: Tensor) -> Tensor:
    """Overwrite a tensor with its sum over the workers."""
    return self.mean(x)().mul_(self.size)


def listen(self: workers.Workers, all_the_time: bool = True) -> None:
    """Do nothing."""
    deprecated("Workers.listen", "Delete the call: a failed worker is detected by the next collective.")


Workers: Any = workers.Workers
Workers.gather, Workers.sum, Workers.listen = gather, total, listen
Workers.naming = lambda self, purpose="": nullcontext()
renamed(Workers, meet="gather_numbers", tell="gather_objects")
attribute(Workers, "alone", lambda each: each.size == 1, "workers.size == 1")

renamed(algorithm.Running, slow="slow_state", kept="slow_bucket", note="vector", moved="after_lone_step")
moved(algorithm.Running, owed="outer_step_due", disturbed="externally_modified")
renamed(buckets, trained="trainable", values="local_tensor")
renamed(topology, Schedule="Rounds")
