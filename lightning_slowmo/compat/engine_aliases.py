"""Deprecated members of the engine, the workers and the algorithms. Importing this module adds them to the classes."""

from __future__ import annotations

from contextlib import nullcontext
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo import topology
from lightning_slowmo.algorithms.gossip import PushSum
from lightning_slowmo.communication import buckets, workers
from lightning_slowmo.communication.buckets import trainable, wait_for
from lightning_slowmo.compat.deprecated import (
    accept,
    attribute,
    deprecated,
    method,
    moved,
    overridable,
    removed,
    renamed,
    renamed_argument,
)
from lightning_slowmo.compat.strategy_aliases import NO_SHARDS
from lightning_slowmo.elastic.configuration import Elastic
from lightning_slowmo.elastic.progress import ElasticSampler
from lightning_slowmo.engine import engine
from lightning_slowmo.engine._membership import base as membership
from lightning_slowmo.engine._tensors.state import broadcast_if_different, shared_tensors
from lightning_slowmo.engine.averaged_model import AveragedModel
from lightning_slowmo.runtime import base as algorithm
from lightning_slowmo.runtime import optimizer_probes
from lightning_slowmo.runtime.outer_loop import OuterLoop

Engine: Any = engine.Engine


def refuse_everyone(_: list[Any], options: dict[str, Any]) -> None:
    """Raise a TypeError that names the replacement of the constructor's removed argument."""
    if options.pop("everyone", None) is not None:
        raise TypeError("Engine no longer has the argument everyone: pass Workers.from_world(per_node=...).")


def rebind(self: Any, among: workers.Workers) -> None:
    """Continue from the averaged model and the slow state with new workers, each of which already has an engine."""
    deprecated("Engine.rebind", "Save a checkpoint and resume from it with the new workers, or use Elastic.")
    self.finish()
    state, optimizers = among.gather_objects(self.shared_state())[0], [runtime.optimizer for runtime in self.runtimes]
    broadcast_if_different(among, list(shared_tensors(self.module).values()) if self.module else [])
    broadcast_if_different(among, [p for optimizer in optimizers for group in trainable(optimizer) for p in group])
    options = self.membership.on_nonfinite, "cpu" if self.replica.offload else None, self.defer_outer_step
    self.__init__(self.algorithm, optimizers, among, self.module, *options)
    self.load_shared_state(state)


accept(Engine, refuse_everyone, shard_slow_state=NO_SHARDS)
renamed_argument(Engine, "__init__", "late", "defer_outer_step")
Engine.rebind = rebind
renamed(Engine, begin="before_batch", enter="enter_consensus", leave="leave_consensus")
Engine._running = lambda self: self.replica.all_runtimes()
attribute(Engine, "optimizers", lambda each: each.replica.optimizers, "engine.replica.optimizers")
moved(Engine, late="defer_outer_step", units="runtimes", meetings="membership", settled="final_checksums")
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
        if requested:
            each.request(name)
        else:
            each.membership.requests.discard(name)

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


def meet(self: Any, due: int | None = None, last: bool = False, patient: bool = False, here: bool = False) -> Any:
    """Collective: run a control all-gather, and sync the optimizers that are due on any worker."""
    return self.sync(membership.Trigger(due, due is not None, last_batch=last, non_blocking=patient, barrier=here))


method(Engine, "meet", meet, "sync(Trigger(...))")
method(Engine, "gather", lambda self: self.barrier(), "barrier()")
IN_BACKGROUND = "no replacement: a background thread launches the all-gather"
method(Engine, "halfway", lambda self, more=0.5: self._launch_deferred(), IN_BACKGROUND)
method(Engine, "maybe_launch_all_gather", lambda self, extra_steps=0.5: self._launch_deferred(), IN_BACKGROUND)
method(Engine, "settle", lambda self: self.expose_final_average(), "expose_final_average()")
method(Engine, "rest", lambda self: self.replica.offload_slow_state(True), "replica.offload_slow_state(True)")
moved(Engine, agreed="averaged_model")
moved(AveragedModel, own="local_values")
attribute(Engine, "offload", lambda each: "cpu" if each.replica.offload else None, "engine.replica.offload")
removed(Engine, placed="Overwritten weights are detected at every step, by engine.replica.overwrites.")


def gather(self: workers.Workers, numbers: Any, purpose: str = "") -> list[list[float]]:
    """All-gather a list of numbers; return them by rank."""
    return wait_for(self.gather_numbers(torch.tensor(numbers, dtype=torch.float64))).tolist()


def total(self: workers.Workers, x: Tensor) -> Tensor:
    """Overwrite a tensor with its sum over the workers."""
    return wait_for(self.mean(x)).mul_(self.size)


def listen(self: workers.Workers, all_the_time: bool = True) -> None:
    """Do nothing."""
    deprecated("Workers.listen", "Delete the call: a failed worker is detected by the next collective.")


Workers: Any = workers.Workers
Workers.gather, Workers.sum, Workers.listen = gather, total, listen
Workers.naming = lambda self, purpose="": nullcontext()
renamed(Workers, meet="gather_numbers", tell="gather_objects")
attribute(Workers, "alone", lambda each: each.size == 1, "workers.size == 1")
method(Workers, "later", lambda self, second_half: self.defer(second_half), "defer()")
method(Workers, "go_on", lambda self: self.launch_deferred(), "launch_deferred()")
method(Workers, "call", lambda self, meeting, step: self.propose(meeting, step), "propose()")
method(Workers, "called", lambda self, meeting: self.proposed(meeting), "proposed()")
method(Workers, "all_come", lambda self, place, seconds: self.timed_barrier(place, seconds), "timed_barrier()")
attribute(Workers, "own_counts", lambda each: (each.sent, each.payload), "sent and payload")
method(Workers, "correct_counts", lambda self, rows: None, "no replacement: the counts are those of the whole node")
moved(Workers, look_seconds="poll_seconds")

# Up to 0.5, Elastic was a subclass of Workers.
moved(Elastic, place="host_and_port")
for name in {*dir(Workers), *vars(Workers())} - {*dir(Elastic)}:
    if not name.startswith("_"):
        removed(Elastic, **{name: f"Elastic is only a configuration: use engine.workers.{name} during training."})
removed(Elastic, **dict.fromkeys(("engine", "unite"), "Pass it to local_steps(workers=...) or to a strategy instead."))

renamed(algorithm.Runtime, slow="slow_state", kept="slow_bucket", note="vector", moved="after_local_outer_step")
moved(algorithm.Runtime, findings="reported_changes", disturbed="externally_modified", pending="steps_since_sync")
overridable(algorithm.Algorithm, hidden="overlap_steps")
overridable(
    algorithm.Runtime,
    after_lone_step="after_local_outer_step",
    agree="average_as_base",
    anywhere="offloadable_keys",
    begin="apply_outer_step",
    common="replicated_keys",
    coupled="communicates_every_step",
    earlier="previous_phase",
    equal="parameters_identical",
    holds="blocking_sync",
    now="active_phase",
    owed="outer_step_due",
    show="load_eval_average",
    since="first_step",
    streamed="uses_previous_control",
)
overridable(OuterLoop, split_rows="row_fragments")
moved(OuterLoop, streaming="has_fragments")


def outer_period(loop: Any) -> Any:
    """Return the period of an outer loop as a number, or its schedule if it varies."""
    schedule = loop.outer_schedule
    return schedule.longest if schedule.shortest == schedule.longest else schedule


attribute(OuterLoop, "every", outer_period, "outer_schedule")
moved(OuterLoop, alone="skip_average", largest="bucket_numel", on_their_way="in_flight", turn="fragment_index")
renamed_argument(OuterLoop, "__init__", "alone", "skip_average")
for runtime in (algorithm.Runtime, OuterLoop, PushSum):
    renamed_argument(runtime, "state_dict", "common", "replicated")
moved(ElasticSampler, handed="consumed")
method(ElasticSampler, "deal", lambda self, handed, names, own: self.reshard(handed, names, own), "reshard()")
removed(OuterLoop, go_on_from="To supply the averages yourself, pass a function as OuterLoop(average=...).")
renamed(buckets, trained="trainable", values="local_tensor")
renamed(optimizer_probes, exchanges="runs_collectives", fits="is_per_element_state")
renamed(topology, Schedule="Rounds")
