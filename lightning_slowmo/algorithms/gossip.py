"""Gossip: mixing with a few peers instead of an all-reduce (SGP, OSGP and D-PSGD).

At every step, SGP mixes numerators x and push-sum weights w by a matrix P whose columns sum to one, and takes gradients
at z = x / w, which the parameters hold::

    x_i½ = x_i - gamma_t d_i(z_i);    x_i = sum_j p_ij x_j½;    w_i = sum_j p_ij w_j;    z_i = x_i / w_i

Overlap-SGP applies a message several steps after it was sent. D-PSGD has doubly stochastic weights, with which w stays
1, and adds the step afterwards: x_i = sum_j p_ij x_j - gamma_t d_i(x_i).

Every worker knows all of w. So the code substitutes x = w z, and a round becomes a weighted mean, in place::

    z_i½ = z_i - gamma_t d_i(z_i) / w_i;    z_i = sum_j p_ij w_j z_j½ / sum_j p_ij w_j
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, get_args

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.checks import check, check_choice, check_integer
from lightning_slowmo.communication.buckets import (
    Bucket,
    as_one_group,
    bucket_numel,
    buckets,
    local_tensor,
    pipeline,
    precise,
    wait_for,
)
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.gossip_base import GossipRuntime
from lightning_slowmo.runtime.peer_exchange import PeerExchange
from lightning_slowmo.runtime.schedules import Schedule
from lightning_slowmo.topology import freeze, make

Order = Literal["adapt_then_combine", "combine_while_adapt"]
"""Whether workers mix their models after the optimizer's step, or mix the earlier models and add the step."""

Messages = dict[tuple[Tensor, ...], Callable[[], Tensor]]
"""For the parameters of each bucket, a function that waits for the mean of the peers' z_j, weighted by p_ij w_j."""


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
            before the step and adds the step, as in D-PSGD's listing and in the OSGP authors' code. Without
            ``overlap``, that message is in flight while the gradient is computed.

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

    @property
    def overlap_steps(self) -> float:
        """The delay of a message, or the one step during which a model from before that step is in flight."""
        return self.overlap or int(self.order == "combine_while_adapt")

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        return PushSum(self, optimizer, workers)


def to_peers(topology: Any, mixing: str, workers: int) -> tuple[float, float]:
    """Return the number of sequential messages in a gossip round, and the number that the busiest worker sends."""
    graph = make(topology, mixing).on(workers)
    most = max(len(graph.exchange(rank).sends) for rank in range(workers))
    return min(1, most), most


class PushSum(GossipRuntime):
    """Runtime of SGP, OSGP and D-PSGD.

    If w stays 1 and the step precedes mixing, the parameters are z. Otherwise ``z`` in :attr:`state` is the model after
    the last round, and the parameters minus z are the inner optimizer's step.

    Attributes:
        w: push-sum weights of all workers. They follow from the mixing matrices, so they are never sent.
        in_flight: for each pending round, oldest first, its increment of w and its messages.
        bucket_numel: the bucket size. It is saved because the messages in flight are stored per bucket.
    """

    communicates_every_step = True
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
        self._peers = PeerExchange()
        self._sends_early = self.keeps_z and not self.adapt_first and not self.overlap
        self._early: Messages = {}  # of the next round
        self._early_bytes: dict[tuple[Tensor, ...], int] = {}

    def start(self) -> None:
        """Initialize z from the parameters."""
        if self.keeps_z:
            for bucket in self._buckets():
                self.slow_bucket(bucket, "z")

    def sync(self) -> None:
        """Run one gossip round."""
        i, P = self.workers.rank, self.topology.weights(self.syncs)
        to_ranks, weights = self._peers_of_round()
        w, outgoing = P.diagonal() * self.w, Messages()
        self.in_flight.append((P @ self.w - w, outgoing))
        w_increment, incoming = self.in_flight.popleft() if len(self.in_flight) > self.overlap else (0 * w, {})
        w += w_increment  # w_i = sum_j p_ij w_j
        share = w_increment[i] / w[i]  # of the other workers in z_i

        def combine(bucket: Bucket, z: Bucket) -> None:
            z_j = self._received(incoming, bucket)
            if self.adapt_first:  # z_i = sum_j p_ij w_j z_j½ / w_i
                torch._foreach_lerp_(z.tensors, z.pieces(z_j), share)
            else:  # z_i = (sum_j p_ij w_j z_j - gamma_t d_i) / w_i
                difference = z.add_to(z_j, -1)
                self._adapt(bucket, z, w[i])
                z.add(difference, share)
            self._adopt(bucket, z)
            self._peers.recycle(z_j)
            incoming.pop(tuple(bucket.parameters), None)

        def mix(bucket: Bucket) -> Callable[[], None]:
            z = self._z(bucket)
            if self.adapt_first:
                self._adapt(bucket, z, self.w[i])  # z_i½
            if (members := tuple(bucket.parameters)) in self._early:  # z_i has been in flight during the step
                outgoing[members] = self._take_early(members)
                return partial(combine, bucket, z)
            message = self._peers.message(z)
            if self.overlap:  # with an earlier round's messages, whose memory then receives this round's
                combine(bucket, z)
            outgoing[members] = self._peers.launch(self.workers, message, to_ranks, weights)
            return (lambda: None) if self.overlap else partial(combine, bucket, z)

        for wait in incoming.values():  # frees the memory of the messages that were sent in their round
            wait()
        with self.workers.in_background(self.overlap > 0):
            pipeline(map(mix, self._buckets()))
        self._discard(incoming, self._early)  # of parameters that are no longer trained
        self.w, self.syncs, self.steps_since_sync = w, self.syncs + 1, 0

    def _buckets(self) -> Iterator[Bucket]:
        return buckets(as_one_group(self.trained_groups()), self.bucket_numel)

    def _peers_of_round(self) -> tuple[list[int], dict[int, float]]:
        """Return the workers to which this one sends, and p_ij w_j for each worker j from which it receives."""
        _, to, sources = self.topology.exchange(self.workers.rank, self.syncs)
        return [j for j, _ in to], {j: p_ij * self.w[j] for j, p_ij in sources}

    def _send_early(self) -> None:
        """Collective: launch the next round's z_i, if that round mixes the models from before the step."""
        if not self._sends_early:
            return
        to_ranks, weights = self._peers_of_round()
        with self.workers.in_background(), self.workers.overhead():  # training may end before that round
            for bucket in self._buckets():
                members, before = tuple(bucket.parameters), self.workers.sent
                message = self._peers.message(self._z(bucket))
                self._early[members] = self._peers.launch(self.workers, message, to_ranks, weights)
                self._early_bytes[members] = self.workers.sent - before

    def _take_early(self, members: tuple[Tensor, ...]) -> Callable[[], Tensor]:
        self.workers.payload += self._early_bytes.pop(members)  # they were overhead until they were used
        return self._early.pop(members)

    def _z(self, bucket: Bucket) -> Bucket:
        """Return z_i on the parameters' device and in at least float32: its own memory if possible, or else a copy."""
        z = self.slow_bucket(bucket, "z") if self.keeps_z else bucket
        return z if self._mixes_in_place(bucket) else bucket.of(bucket.pieces(z.read().to(bucket.tensors[0].device)))

    def _mixes_in_place(self, bucket: Bucket) -> bool:
        x = bucket.tensors[0]
        if self.keeps_z:
            return all(self.state[p]["z"].device == x.device for p in bucket.parameters)
        return x.dtype == precise(x.dtype)

    def _adapt(self, bucket: Bucket, z: Bucket, w_i: float) -> None:
        """Add the optimizer's step, divided by w_i, to z_i. Where no z is kept, the parameters contain it already."""
        if not self.keeps_z:
            return
        if bucket.tensors[0].dtype != z.tensors[0].dtype:
            z.add(self._step(bucket), 1 / w_i)
        elif w_i == 1:
            torch._foreach_copy_(z.tensors, bucket.tensors)
        else:
            torch._foreach_lerp_(z.tensors, bucket.tensors, 1 / w_i)

    def _step(self, bucket: Bucket) -> Tensor:
        """Return the optimizer's step, - gamma_t d_i(z_i). It has started from z_i in the parameters' precision."""
        x = bucket.read()
        return x.sub_(self.slow_bucket(bucket, "z").read().to(x.device).to(bucket.tensors[0].dtype))

    def _adopt(self, bucket: Bucket, z: Bucket) -> None:
        """Make the result of a round the parameters and the z of :attr:`state`."""
        if z is not bucket:
            torch._foreach_copy_(bucket.tensors, z.tensors)
        if self.keeps_z and not self._mixes_in_place(bucket):
            self.slow_bucket(bucket, "z").write(z.read())

    def _received(self, messages: Messages, bucket: Bucket) -> Tensor:
        """Return the mean of the messages, or this worker's values if there are none with today's bucket layout."""
        wait = messages.get(tuple(bucket.parameters))
        return wait() if wait else bucket.read()

    def _discard(self, *rounds: Messages) -> None:
        for messages in rounds:
            for members in [*messages]:
                self._peers.recycle(wait_for(messages.pop(members)))

    def mean(self) -> None:
        """Set the parameters to the exact average of x, including the messages in flight."""
        if self.keeps_z:
            i, unfrozen = self.workers.rank, [p for p in self.trained_parameters() if "z" not in self.state[p]]
            for bucket in self._buckets():
                x = self.slow_bucket(bucket, "z").read().to(bucket.tensors[0].device)
                x.mul_(self.w[i]).add_(self._step(bucket))
                for w_increment, messages in self.in_flight:
                    x.add_(self._received(messages, bucket), alpha=w_increment[i])
                bucket.write(x)
            for p in unfrozen:  # their next round initializes z: a validation must not change the run
                self.state[p].pop("z", None)
        super().mean()

    def after_local_outer_step(self) -> None:
        """Shift z and the incoming messages by the worker-local outer step."""
        if not self.keeps_z:
            return
        self._discard(self._early)
        for bucket in self._buckets():
            move = self._step(bucket)
            for _, messages in self.in_flight:
                if wait := messages.get(tuple(bucket.parameters)):
                    wait().add_(move)
            self.slow_bucket(bucket, "z").write(bucket.read())

    def restart(self) -> None:
        """Reset w to 1, drain the messages in flight, and continue from the current parameters."""
        self._discard(*(messages for _, messages in self.in_flight), self._early)
        self.w, self.in_flight = np.ones(self.workers.size), deque()
        self.syncs += min(self.steps_since_sync, 1)  # an all-reduce that replaces a round counts as one
        super().restart()

    def finish(self) -> None:
        """End training, and free the memory of the messages."""
        self.restart()
        self._peers.release()

    def state_dict(self, names: Mapping[Tensor, str], replicated: bool) -> dict[str, Any]:
        """Return the checkpoint state. Without the per-worker part, any number of workers resumes at w = 1."""
        saved = super().state_dict(names, replicated)
        if not replicated:
            saved |= {"w": self.w.tolist(), "on_their_way": []}
            for w_increment, messages in self.in_flight:  # copies, because later rounds reuse the memory
                means = [([names[p] for p in members], wait().clone()) for members, wait in messages.items()]
                saved["on_their_way"].append((w_increment.tolist(), means))
        return saved

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self.restart()
        super().load_state_dict(names, saved)
        self.w = np.array(saved.get("w", self.w))
        parameters = {name: p for p, name in names.items()}
        for w_increment, messages in saved.get("on_their_way", ()):
            arrived = {tuple(parameters[name] for name in members): x for members, x in messages}
            delayed: Messages = {
                members: x.to(local_tensor(members[0]).device, precise(members[0].dtype), copy=True).detach
                for members, x in arrived.items()
            }
            self.in_flight.append((np.array(w_increment), delayed))
