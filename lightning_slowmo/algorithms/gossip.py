"""Mixing with a few peers, without a mean of all workers: SGP, OSGP, D-PSGD and NoLoCo.

At every step, SGP mixes numerators x and push-sum weights w by a matrix P whose columns sum to one, and takes gradients
at z = x / w, which the parameters hold::

    x_i½ = x_i - gamma_t d_i(z_i);    x_i = sum_j p_ij x_j½;    w_i = sum_j p_ij w_j;    z_i = x_i / w_i

Overlap-SGP mixes a message in some steps after it was sent. D-PSGD has doubly stochastic weights, with which w stays 1,
and adds the step afterwards: x_i = sum_j p_ij x_j - gamma_t d_i(x_i).

NoLoCo makes an outer step towards the mean of a random pair after some local steps.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Literal, get_args

import numpy as np
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.algorithms.base import Algorithm, Running
from lightning_slowmo.algorithms.schedules import Schedule
from lightning_slowmo.checks import check_integer
from lightning_slowmo.communication.buckets import Bucket, buckets, local_tensor, pipeline, trainable
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.topology import make

Order = Literal["adapt_then_combine", "combine_while_adapt"]
"""Whether workers mix their models after the optimizer's step, or those before it and add the step."""

Messages = dict[tuple[Tensor, ...], Callable[[], Tensor]]
"""For the parameters of each bucket, a function that waits for sum_j p_ij x_j over the other workers j."""


@dataclass(frozen=True)
class Gossip(Algorithm):
    """Mix the model with a few peers' after every optimizer step: SGP, and with other arguments OSGP and D-PSGD.

    Assran et al., "Stochastic Gradient Push for Distributed Deep Learning", ICML 2019,
    https://arxiv.org/abs/1811.10792. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?",
    NeurIPS 2017, https://arxiv.org/abs/1705.09056, is ``Gossip("ring", push_sum=False, order="combine_while_adapt")``.

    Args:
        topology: who sends to whom: a name of :data:`lightning_slowmo.topology.NAMES`, a networkx graph, a mixing
            matrix, or a sequence of these, see :func:`lightning_slowmo.topology.make`.
        push_sum: whether to carry push-sum weights. Without them the mixing matrices must be doubly stochastic.
        overlap: after how many steps a message is mixed in. 0 waits for it, 1 gives it a step's computation to travel.
            It costs the memory of a model for each message sent and received, per step of delay.
        mixing: how a graph is weighted: ``"uniform"`` or ``"metropolis"``.
        order: ``"adapt_then_combine"`` steps, then mixes the result. ``"combine_while_adapt"`` mixes the models from
            before the step and adds the step, as in D-PSGD's listing.

    Raises:
        ValueError: if an argument is out of its range, or they do not go together. :meth:`bind` raises it if the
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
        graph = make(self.topology, self.mixing)
        if not isinstance(self.topology, str):  # a networkx graph neither compares nor prints as a value
            object.__setattr__(self, "topology", graph)
        check_integer("overlap", self.overlap, least=0)
        if self.order not in get_args(Order):
            raise ValueError(f"order must be one of {', '.join(get_args(Order))}, got {self.order!r}.")
        if not isinstance(self.push_sum, bool):
            raise ValueError(f"push_sum must be True or False, got {self.push_sum!r}.")
        if self.overlap and not self.push_sum:
            raise ValueError("overlap needs push_sum=True: the weights count what is on its way.")

    def messages(self, workers: int) -> tuple[float, float]:
        """One for each peer, all at once."""
        return to_peers(self.topology, self.mixing, workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Running:
        """Make what runs on one optimizer."""
        return PushSum(self, optimizer, workers)


def to_peers(topology: Any, mixing: str, workers: int) -> tuple[float, float]:
    """Return how many messages of a round of gossip wait for one another, and how many the busiest worker sends."""
    graph = make(topology, mixing).on(workers)
    most = max(len(graph.exchange(rank).sends) for rank in range(workers))
    return min(1, most), most


class PushSum(Running):
    """SGP, OSGP or D-PSGD on one optimizer.

    Where w stays 1 and the step comes first, the parameters are x. Otherwise ``z`` in :attr:`state` is the model after
    the last round: x is w z, and the optimizer has made the difference to the parameters.

    Attributes:
        w: push-sum weights of all workers. They follow from the mixing matrices, so nobody sends them.
        on_their_way: by how much the messages of a past round raise w, and the messages; the oldest round first.
    """

    coupled = True
    anywhere = ("z",)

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
        self.w = np.ones(workers.size)
        self.in_flight: deque[tuple[np.ndarray, Messages]] = deque()

    def start(self) -> None:
        """Take the parameters for z."""
        for bucket in buckets(trainable(self.optimizer)):
            self._split(bucket)

    def sync(self) -> None:
        """Make one round."""
        P = self.topology.weights(self.syncs)
        p_ii, to, sources = self.topology.exchange(self.workers.rank, self.syncs)
        w, leaving = P.diagonal() * self.w, Messages()
        self.in_flight.append((P @ self.w - w, leaving))
        raised, arriving = self.in_flight.popleft() if len(self.in_flight) > self.overlap else (0 * w, {})
        w += raised  # w_i = sum_j p_ij w_j

        def mix(bucket: Bucket) -> Callable[[], None]:
            key, (x, d) = tuple(bucket.parameters), self._split(bucket)
            if self.adapt_first:
                x, d = x.add_(d), 0.0  # x_i½
            sent = self.workers.send(x, [j for j, _ in to], [j for j, _ in sources])
            leaving[key] = cache(lambda: sum((p * x_j for (_, p), x_j in zip(sources, sent(), strict=True)), 0 * x))

            def end() -> None:
                x_i = self._others(raised, arriving, bucket).add(x, alpha=p_ii).add_(d)
                self._adopt(bucket, x_i.div_(w[self.workers.rank]))
                arriving.pop(key, None)

            return end

        pipeline(mix(bucket) for bucket in buckets(trainable(self.optimizer)))
        for total in arriving.values():  # of parameters that are no longer trained
            total()
        self.w, self.syncs, self.pending = w, self.syncs + 1, 0

    def _adopt(self, bucket: Bucket, z: Tensor) -> None:
        """Go on from the result of a round."""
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

    def _others(self, raised: np.ndarray, messages: Messages, bucket: Bucket) -> Tensor:
        """Return the sum of messages; if other parameters were trained then, this worker's model stands for them."""
        return messages.get(tuple(bucket.parameters), lambda: bucket.read() * raised[self.workers.rank])()

    def mean(self) -> None:
        """Let the parameters hold the sum of all x over n, messages on their way included."""
        for bucket in buckets(trainable(self.optimizer)):
            x, d = self._split(bucket)
            bucket.write(sum((self._others(*late, bucket) for late in self.in_flight), x.add_(d)))
        super().mean()

    def after_lone_step(self) -> None:
        """Move all mass that is this worker's as far as its parameters were moved, also that on its way here."""
        for bucket in buckets(trainable(self.optimizer)) if self.keeps_z else ():
            _, move = self._split(bucket)
            for raised, messages in self.in_flight:
                if tuple(bucket.parameters) in messages:
                    messages[tuple(bucket.parameters)]().add_(move, alpha=float(raised[self.workers.rank]))
            self.slow_bucket(bucket, "z").write(bucket.read())

    def restart(self) -> None:
        """Begin anew from the present parameters, with w = 1."""
        for _, messages in self.in_flight:
            for total in messages.values():
                total()
        self.w, self.in_flight = np.ones(self.workers.size), deque()
        self.syncs += min(self.pending, 1)  # a mean in place of a round counts as one
        super().restart()

    finish = restart

    def state_dict(self, names: Mapping[Tensor, str], common: bool) -> dict[str, Any]:
        """Return what a checkpoint keeps. With w = 1, any number of workers can go on from their mean."""
        saved = super().state_dict(names, common)
        if not common:
            saved["w"] = self.w.tolist()
            saved["on_their_way"] = [
                (raised.tolist(), [([names[p] for p in known], total()) for known, total in messages.items()])
                for raised, messages in self.in_flight
            ]
        return saved

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Take over what :meth:`state_dict` returned."""
        self.restart()
        super().load_state_dict(names, saved)
        self.w = np.array(saved.get("w", self.w))
        parameters = {name: p for p, name in names.items()}
        for raised, messages in saved.get("on_their_way", ()):
            arrived = {tuple(parameters[name] for name in known): total for known, total in messages}
            late: Messages = {
                known: cache(partial(total.to, local_tensor(known[0]).device)) for known, total in arrived.items()
            }
            self.in_flight.append((np.array(raised), late))
