"""Gossip: mixing with a few peers instead of an all-reduce (SGP, OSGP and D-PSGD).

At every step, SGP mixes numerators x and push-sum weights w by a matrix P whose columns sum to one, and takes gradients
at z = x / w, which the parameters hold::

    x_i½ = x_i - gamma_t d_i(z_i);    x_i = sum_j p_ij x_j½;    w_i = sum_j p_ij w_j;    z_i = x_i / w_i

Overlap-SGP applies a message several steps after it was sent. D-PSGD has doubly stochastic weights, with which w stays
1, and adds the step afterwards: x_i = sum_j p_ij x_j - gamma_t d_i(x_i).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any, Literal, get_args

import numpy as np
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.checks import check, check_choice, check_integer
from lightning_slowmo.communication.buckets import LARGEST, Bucket, bucket_numel, buckets, local_tensor, pipeline
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.schedules import Schedule
from lightning_slowmo.topology import freeze, make

Order = Literal["adapt_then_combine", "combine_while_adapt"]
"""Whether workers mix their models after the optimizer's step, or mix the earlier models and add the step."""

Messages = dict[tuple[Tensor, ...], Callable[[], Tensor]]
"""For the parameters of each bucket, a function that waits for sum_j p_ij x_j over the other workers j."""


@dataclass(frozen=True)
class Gossip(Algorithm):
    """Mix the model with a few peers' after every optimizer step: SGP, and with other arguments OSGP and D-PSGD.

    Assran et al., "Stochastic Gradient Push for Distributed Deep Learning", ICML 2019,
    https://arxiv.org/abs/1811.10792. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?",
    NeurIPS 2017, https://arxiv.org/abs/1705.09056, is ``Gossip("ring", push_sum=False, order="combine_while_adapt")``.

    Args:
        topology: the communication graph: a name in :data:`lightning_slowmo.topology.NAMES`, a networkx graph, a mixing
            matrix, or a sequence of these, see :func:`lightning_slowmo.topology.make`.
        push_sum: whether to carry push-sum weights. Without them the mixing matrices must be doubly stochastic.
        overlap: steps by which a message is delayed. 0 waits for it; 1 overlaps it with the next step.
            It costs the memory of a model for each message sent and received, per step of delay.
        mixing: how a graph is weighted: ``"uniform"`` or ``"metropolis"``.
        order: ``"adapt_then_combine"`` steps, then mixes the result. ``"combine_while_adapt"`` mixes the models from
            before the step and adds the step, as in D-PSGD's listing.

    Raises:
        ValueError: if an argument is out of its range, or the arguments are incompatible. :meth:`bind` raises it if the
            topology does not fit the number of workers.

    Example::

        Trainer(strategy=SlowMoStrategy(SlowMo(base=Gossip("one_peer_exponential"), sync_every=48)))
    """

    elementwise = True

    topology: Any = "one_peer_exponential"
    push_sum: bool = True
    overlap: int = 0
    mixing: str = "uniform"
    order: Order = "adapt_then_combine"

    def __post_init__(self) -> None:
        freeze(self)
        check_integer("overlap", self.overlap, least=0)
        check_choice("order", self.order, get_args(Order))
        check("push_sum", self.push_sum, isinstance(self.push_sum, bool), "True or False")
        if self.overlap and not self.push_sum:
            raise ValueError("overlap needs push_sum=True: the push-sum weights account for the messages in flight.")

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the message counts: one concurrent message per peer."""
        return to_peers(self.topology, self.mixing, workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        return PushSum(self, optimizer, workers)


def to_peers(topology: Any, mixing: str, workers: int) -> tuple[float, float]:
    """Return the number of sequential messages in a gossip round, and the number that the busiest worker sends."""
    graph = make(topology, mixing).on(workers)
    most = max(len(graph.exchange(rank).sends) for rank in range(workers))
    return min(1, most), most


class PushSum(Runtime):
    """Runtime of SGP, OSGP and D-PSGD.

    If w stays 1 and the step precedes mixing, the parameters are x. Otherwise ``z`` in :attr:`state` is the model after
    the last round: x is w z, and the parameters minus z are the inner optimizer's step.

    Attributes:
        w: push-sum weights of all workers. They follow from the mixing matrices, so they are never sent.
        in_flight: for each pending round, oldest first, its increment of w and its messages.
        bucket_numel: the bucket size. It is saved because the messages in flight are stored per bucket.
    """

    communicates_every_step = needs_fixed_workers = True
    offloadable_keys = ("z",)
    counters = (*Runtime.counters, "bucket_numel")

    def __init__(self, config: Gossip, optimizer: Optimizer, workers: Workers, sync_every: int | Schedule = 1) -> None:
        super().__init__(optimizer, workers, sync_every)
        self.overlap, self.adapt_first = config.overlap, config.order == "adapt_then_combine"
        self.topology = make(config.topology, config.mixing).on(workers.size)
        if not (config.push_sum or self.topology.doubly_stochastic):
            raise ValueError(
                f"Without push_sum, the mixing matrices must be doubly stochastic, and those of {config.topology!r} on "
                f"{workers.size} workers are not. Use push_sum=True, or mixing='metropolis' if the graph is undirected."
            )
        self.keeps_z = workers.size > 1 and (
            self.overlap > 0 or not self.topology.doubly_stochastic or not self.adapt_first
        )
        self.w, self.bucket_numel = np.ones(workers.size), bucket_numel(self.trained_groups())
        self.in_flight: deque[tuple[np.ndarray, Messages]] = deque()

    def start(self) -> None:
        """Initialize z from the parameters."""
        for bucket in buckets(self.trained_groups(), self.bucket_numel):
            self._split(bucket)

    def sync(self) -> None:
        """Run one gossip round."""
        P = self.topology.weights(self.syncs)
        p_ii, to, sources = self.topology.exchange(self.workers.rank, self.syncs)
        w, outgoing = P.diagonal() * self.w, Messages()
        self.in_flight.append((P @ self.w - w, outgoing))
        w_increment, incoming = self.in_flight.popleft() if len(self.in_flight) > self.overlap else (0 * w, {})
        w += w_increment  # w_i = sum_j p_ij w_j

        def mix(bucket: Bucket) -> Callable[[], None]:
            key, (x, d) = tuple(bucket.parameters), self._split(bucket)
            if self.adapt_first:
                x, d = x.add_(d), 0.0  # x_i½
            sent = self.workers.send(x, [j for j, _ in to], [j for j, _ in sources])
            outgoing[key] = cache(lambda: sum((p * x_j for (_, p), x_j in zip(sources, sent(), strict=True)), 0 * x))

            def end() -> None:
                x_i = self._received(w_increment, incoming, bucket).add(x, alpha=p_ii).add_(d)
                self._adopt(bucket, x_i.div_(w[self.workers.rank]))
                incoming.pop(key, None)

            return end

        sends: Iterable[Callable[[], None]] = map(mix, buckets(self.trained_groups(), self.bucket_numel))
        if self.overlap:
            with self.workers.in_background():
                sends = list(sends)
        pipeline(sends)
        for total in incoming.values():  # of parameters that are no longer trained
            total()
        self.w, self.syncs, self.steps_since_sync = w, self.syncs + 1, 0

    def _adopt(self, bucket: Bucket, z: Tensor) -> None:
        """Write the result of a round to the parameters and to z."""
        bucket.write(z)
        if self.keeps_z:
            self.slow_bucket(bucket, "z").write(z)

    def _split(self, bucket: Bucket) -> tuple[Tensor, Tensor | float]:
        """Return x_i and the optimizer's step, - gamma_t d_i(z_i); or their sum and 0 where no z is kept."""
        x, w = bucket.read(), self.w[self.workers.rank]
        if not self.keeps_z:
            return x.mul_(w), 0.0
        z = self.slow_bucket(bucket, "z").read().to(x.device)
        return z * w, x.sub_(z.to(bucket.tensors[0].dtype))

    def _received(self, w_increment: np.ndarray, messages: Messages, bucket: Bucket) -> Tensor:
        """Return the weighted sum of the messages, or this worker's share if the bucket layout has changed."""
        wait = messages.get(tuple(bucket.parameters))
        return wait() if wait else bucket.read() * w_increment[self.workers.rank]

    def mean(self) -> None:
        """Set the parameters to the exact average of x, including the messages in flight."""
        unfrozen = [p for p in self.trained_parameters() if self.keeps_z and "z" not in self.state[p]]
        for bucket in buckets(self.trained_groups(), self.bucket_numel):
            x, d = self._split(bucket)
            bucket.write(sum((self._received(*delayed, bucket) for delayed in self.in_flight), x.add_(d)))
        for p in unfrozen:  # their next round initializes z: a validation must not change the run
            self.state[p].pop("z", None)
        super().mean()

    def after_local_outer_step(self) -> None:
        """Shift z and the incoming messages by the worker-local outer step."""
        if not self.keeps_z:
            return
        for bucket in buckets(self.trained_groups(), self.bucket_numel):
            _, move = self._split(bucket)
            for w_increment, messages in self.in_flight:
                if wait := messages.get(tuple(bucket.parameters)):
                    wait().add_(move, alpha=float(w_increment[self.workers.rank]))
            self.slow_bucket(bucket, "z").write(bucket.read())

    def restart(self) -> None:
        """Reset w to 1, drain the messages in flight, and continue from the current parameters."""
        for _, messages in self.in_flight:
            for total in messages.values():
                total()
        self.w, self.in_flight = np.ones(self.workers.size), deque()
        self.syncs += min(self.steps_since_sync, 1)  # an all-reduce that replaces a round counts as one
        super().restart()

    finish = restart

    def state_dict(self, names: Mapping[Tensor, str], replicated: bool) -> dict[str, Any]:
        """Return the checkpoint state. Without the per-worker part, any number of workers resumes at w = 1."""
        saved = super().state_dict(names, replicated)
        if not replicated:
            saved["w"] = self.w.tolist()
            saved["on_their_way"] = [
                (w_increment.tolist(), [([names[p] for p in members], total()) for members, total in messages.items()])
                for w_increment, messages in self.in_flight
            ]
        return saved

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self.restart()
        self.bucket_numel = LARGEST  # the value of checkpoints that do not store it
        super().load_state_dict(names, saved)
        self.w = np.array(saved.get("w", self.w))
        parameters = {name: p for p, name in names.items()}
        for w_increment, messages in saved.get("on_their_way", ()):
            arrived = {tuple(parameters[name] for name in members): total for members, total in messages}
            delayed: Messages = {
                members: total.to(local_tensor(members[0]).device, copy=True).detach
                for members, total in arrived.items()
            }
            self.in_flight.append((np.array(w_increment), delayed))
