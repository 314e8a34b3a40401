"""Converts the algorithms' states of formats 1 and 2, lists of tensors in nested dictionaries, to format 3."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import distribute_tensor

from lightning_slowmo.algorithms.apmsqueeze import APMSqueeze
from lightning_slowmo.algorithms.bmuf import BMUF
from lightning_slowmo.algorithms.des_loc import DESLOC
from lightning_slowmo.algorithms.diloco import DiLoCo
from lightning_slowmo.algorithms.gossip import Gossip
from lightning_slowmo.algorithms.local_sgd import LocalSGD
from lightning_slowmo.algorithms.noloco import NoLoCo
from lightning_slowmo.algorithms.qprsgd import QPRSGD
from lightning_slowmo.algorithms.sensed_sgd import SensedSGD
from lightning_slowmo.algorithms.sketched_sgd import SketchedSGD
from lightning_slowmo.algorithms.slowmo import SlowMo
from lightning_slowmo.algorithms.sparse_loco import SparseLoCo
from lightning_slowmo.algorithms.squarm import SQuARM
from lightning_slowmo.communication.buckets import Bucket, buckets, local_tensor
from lightning_slowmo.engine.migrations.measurements import remeasured
from lightning_slowmo.engine.migrations.run import Run
from lightning_slowmo.engine.migrations.states import BUCKET_NUMEL, Groups, fragment_count
from lightning_slowmo.runtime.all_reduce.residuals import ERRORS
from lightning_slowmo.runtime.fragments import whole_tensors
from lightning_slowmo.runtime.schedules import Ramp

Saved = Mapping[str, Any]


def listed_order(run: Run, index: int) -> list[Tensor]:
    """Return the parameters of an optimizer in the order in which these formats list them."""
    groups = [[p for p in group if p.numel()] for group in run.groups(index)]
    if isinstance(run.algorithm, APMSqueeze):
        below = run.algorithm.uncompressed_below
        groups = [sorted(group, key=lambda p: p.numel() < below) for group in groups]
    return [p for group in groups for p in group]


def _shard(p: Any, whole: Tensor) -> Tensor:
    """Return this process's shard of a parameter-sized tensor, if the parameter is sharded."""
    if whole.shape == local_tensor(p).shape or not hasattr(p, "placements"):
        return whole
    return distribute_tensor(whole.to(p.device), p.device_mesh, p.placements, src_data_rank=None).to_local()


class NestedState:
    """Converts the saved state of one algorithm.

    Args:
        run: the run that resumes.
        index: the index of the optimizer.
        algorithm: the run's configuration, or that of its base.
        steps: the optimizer steps so far, for states that did not count them.
    """

    def __init__(self, run: Run, index: int, algorithm: Any, steps: int) -> None:
        self.run, self.index, self.algorithm, self.steps = run, index, algorithm, steps
        self.names, self.groups, self.parameters = run.names, run.groups(index), listed_order(run, index)
        self.state: dict[str, dict[str, Any]] = defaultdict(dict)
        self.counters: dict[str, Any] = {}
        self.more: dict[str, Any] = {}

    def converted(self, shared: Saved, own: Saved) -> dict[str, Any]:
        """Return the state in format 3.

        Args:
            shared: the state that was replicated on all workers.
            own: this worker's local state; empty to resume from the replicated state alone.
        """
        if "inner" in shared:  # of PostLocal
            if not shared["started"]:
                return {"counters": {"steps": shared["exchanges"], "pending": 0}, "state": {}}
            second = self.converted(shared["inner"], own.get("inner", {}))
            second["counters"]["steps"] = self.steps  # the second phase had counted its own
            return second
        algorithm, inside, mine = self.algorithm, shared.get("base", shared), own.get("base", own)
        clock = shared.get("clock", inside.get("clock", {})) | own.get("clock", mine.get("clock", {}))
        self.counters["steps"], self.counters["pending"] = clock.get("taken") or self.steps, own.get("pending", 0)
        self.counters["syncs"] = inside.get("syncs", inside.get("step", 0))
        self.counters |= {"period": clock["period"]} if "period" in clock else {}
        if isinstance(algorithm, SQuARM) or getattr(algorithm, "transport", None) == "gossip":
            for name, old in {"h": "estimate", "Wh": "mixed"}.items():
                self._keep(name, own.get(old, [local_tensor(p) for p in self.parameters]))
        elif isinstance(algorithm, LocalSGD | SlowMo | BMUF | DiLoCo | DESLOC | SparseLoCo | QPRSGD):
            self._outer_loop(shared, own)
        elif isinstance(algorithm, NoLoCo) and own:
            self._keep("z", own["anchor"])
            self._keep("m", own["momentum"])
        elif isinstance(algorithm, Gossip) and own:
            self._gossip(own)
        elif isinstance(algorithm, APMSqueeze):
            self._squeezed(shared, own)
        elif isinstance(algorithm, SketchedSGD | SensedSGD):
            self._sparse(shared, own)
        return {"counters": self.counters, "state": dict(self.state), **self.more}

    def _keep(self, key: str, saved: Sequence[Tensor], parameters: Sequence[Tensor] | None = None) -> None:
        """Store state that has one tensor per parameter."""
        for p, value in zip(self.parameters if parameters is None else parameters, saved, strict=True):
            self.state[self.names[p]][key] = _shard(p, value)

    def _vector(self, bucket: Bucket, saved: Sequence[Tensor], parameters: Sequence[Tensor] = ()) -> Tensor:
        """Flatten the entries of per-parameter state that belong to a bucket."""
        named = dict(zip(parameters or self.parameters, saved, strict=True))
        return torch.cat([named[p].reshape(-1) for p in bucket.parameters])

    def _members(self, bucket: Bucket) -> list[str]:
        return [self.names[p] for p in bucket.parameters]

    def _residuals(self, own: Saved, total: Sequence[Tensor], groups: Groups) -> None:
        """Convert the error-feedback residuals. What an owner had outside today's chunk joins its own residual."""
        feedback, run = own.get("feedback", {"worker": own.get("residual") or total}), self.run
        for bucket in buckets(groups, BUCKET_NUMEL) if feedback["worker"] else ():
            entries = self.state[self.names[bucket.parameters[0]]]
            entries[ERRORS[0]] = self._vector(bucket, feedback["worker"])
            if "owner" in feedback:
                of_means = self._vector(bucket, feedback["owner"])
                chunk = slice(*(len(of_means) * rank // run.workers for rank in (run.rank, run.rank + 1)))
                entries[ERRORS[1]] = of_means[chunk].clone()
                of_means[chunk] = 0
                entries[ERRORS[0]] += run.workers * of_means

    # Outer loops ------------------------------------------------------------------------------------------------------

    def _outer_loop(self, shared: Saved, own: Saved) -> None:
        """Convert the state of local steps with an outer optimizer."""
        inside, mine = shared.get("base", shared), own.get("base", own)
        slow = shared.get("slow") or own.get("slow", {})
        self.counters["pending"] = own.get("steps" if "base" in shared else "pending", 0)
        self.counters |= {"owed": False, "turn": inside.get("fragment", 0)}
        if "averaged" in shared:  # of DES-LOC
            self.counters["averaged"] = dict(shared["averaged"])
        if anchor := slow.get("anchor") or inside.get("anchor"):
            self._keep("anchor", anchor)
        if slow:
            self._outer_state(slow)
        for turn in range(fragment_count(self.algorithm)):
            self._residuals(mine, inside.get("residual", ()), self._fragment(turn))
        if (base := getattr(self.algorithm, "base", None)) and base != LocalSGD(self.algorithm.sync_every):
            self.more["base"] = NestedState(self.run, self.index, base, self.steps).converted(inside, mine)
        if isinstance(flight := mine.get("in_flight"), dict):
            self._mean_in_flight(slow, flight)

    def _fragment(self, turn: int) -> list[list[Tensor]]:
        """Return the parameters of a fragment, by group."""
        chosen = whole_tensors([p for group in self.groups for p in group], fragment_count(self.algorithm))[turn]
        return [[p for p in group if p in chosen] for group in self.groups]

    def _outer_state(self, slow: Saved) -> None:
        """Convert the state of the outer optimizer to today's scaling."""
        if "outer" in slow:  # a custom outer optimizer
            for index, state in slow["outer"]["state"].items():
                self.state[self.names[self.parameters[index]]]["outer"] = dict(state)
            return
        momenta = {p: _shard(p, v) for p, v in zip(self.parameters, slow["momentum"], strict=True)}
        if not isinstance(self.algorithm, SlowMo):
            for p, v in momenta.items():
                scale = getattr(self.algorithm, "block_lr", None) or 1.0
                self.state[self.names[p]]["outer"] = {"momentum_buffer": v / scale}
            return
        for turn, rates in enumerate(slow["momentum_rates"]):  # v = alpha gamma u
            for group, rate in zip(self._fragment(turn), rates, strict=False):
                scale = self.algorithm.slow_lr * rate
                for p in group:
                    u = momenta[p] / scale if scale else torch.zeros_like(momenta[p])
                    self.state[self.names[p]]["outer"] = {"momentum": u, "inner_lr": rate}

    def _mean_in_flight(self, slow: Saved, flight: Saved) -> None:
        """Convert an average in flight. Its outer step was already applied, so it is undone, to be applied again."""
        turn = (self.counters["turn"] - 1) % fragment_count(self.algorithm)
        groups = self._fragment(turn)
        chosen = {p for group in groups for p in group}
        sent = [p for p in self.parameters if p in chosen]
        means = [self._undo_outer_step(self.state[self.names[p]]) for p in sent] if slow else flight["new"]
        self.counters |= {"owed": True, "turn": turn}
        if "momentum_rates" in slow:
            self.counters["rates"] = list(slow["momentum_rates"][turn])
        self.more["on_their_way"] = [
            (self._members(b), b.group, self._vector(b, flight["sent"], sent), self._vector(b, means, sent))
            for b in buckets(groups, BUCKET_NUMEL)
        ]

    def _undo_outer_step(self, entries: dict[str, Any]) -> Tensor:
        """Undo an outer step; return an average that reproduces the saved state from zero momentum."""
        algorithm, outer = self.algorithm, entries["outer"]
        if isinstance(algorithm, SlowMo):
            g, factor = outer["momentum"] * outer["inner_lr"], algorithm.slow_lr
            outer["momentum"] = torch.zeros_like(g)
        elif isinstance(algorithm, BMUF):
            eta = 1 - 1 / self.run.workers if algorithm.block_momentum is None else algorithm.block_momentum
            g, factor = outer.pop("momentum_buffer"), algorithm.block_lr * (1 + eta * algorithm.nesterov)
        else:
            mu = algorithm.loop_arguments()["momentum"] or algorithm.outer_momentum
            mu = mu.at(self.counters["steps"]) if isinstance(mu, Ramp) else mu
            g, factor = outer.pop("momentum_buffer"), algorithm.outer_lr * (1 + mu)
        entries["anchor"] = entries["anchor"] + factor * g
        return entries["anchor"] - g

    # Others -----------------------------------------------------------------------------------------------------------

    def _gossip(self, own: Saved) -> None:
        self.more["w"] = own["weights"]
        if own["numerators"]:
            self._keep("z", [x / own["weights"][self.run.rank] for x in own["numerators"]])
        parts = [*buckets(self.groups, BUCKET_NUMEL)]
        self.more["on_their_way"] = [
            (late["weights"], [(self._members(b), self._vector(b, late["numerators"])) for b in parts])
            for late in own["in_flight"]
        ]

    def _squeezed(self, shared: Saved, own: Saved) -> None:
        frozen, below = shared["frozen"], self.algorithm.uncompressed_below
        self.counters |= {"norm": shared["previous_norm"], "pending": 0 if frozen else shared["exchanges"]}
        if frozen:
            self._keep("v", shared["variance"])
            self._residuals(own, shared["residual"], [[p for p in g if p.numel() >= below] for g in self.groups])

    def _sparse(self, shared: Saved, own: Saved) -> None:
        below = self.algorithm.uncompressed_below
        small, large = ([p for p in self.parameters if (p.numel() < below) == few] for few in (True, False))
        self.counters["steps"] = shared["steps"]
        self._keep("momentum", shared["small_momentum"], small)
        for key, old in {"momentum": "momentum", "error": "residual"}.items():
            if "sensing" not in shared:
                self._keep(key, (own or shared)[old], large)
            elif large:
                self.state[self.names[large[0]]][key] = remeasured(shared[old], shared["sensing"], large, self.run)
