"""SQuARM-SGD, with its special cases SPARQ-SGD and CHOCO-SGD: gossip with compressed messages.

The neighbours of worker i keep an *estimate* h_i of its model x_i, and each message is the compressed x_i - h_i.
"""

import math
import warnings
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import compress
from typing import Any, Literal, get_args

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.algorithms.gossip import to_peers
from lightning_slowmo.checks import check, check_choice, check_integer, check_number
from lightning_slowmo.communication.buckets import (
    Bucket,
    as_one_group,
    buckets,
    local_tensor,
    precise,
    trainable,
    wait_for,
)
from lightning_slowmo.communication.sharding import sharding_of
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Compressor, SignTopK, TopK, check_compressor
from lightning_slowmo.kernels import PLAIN, Kernels, kernels_for_messages
from lightning_slowmo.kernels.codec import Codec
from lightning_slowmo.runtime.all_reduce.compressed import bucket_generator
from lightning_slowmo.runtime.base import Algorithm, Runtime, average
from lightning_slowmo.runtime.error_feedback import trial_copy
from lightning_slowmo.runtime.gossip_base import GossipRuntime
from lightning_slowmo.runtime.offload import on_device_of
from lightning_slowmo.runtime.schedules import Schedule, check_sync_every
from lightning_slowmo.runtime.vector_pool import VectorPool
from lightning_slowmo.topology import freeze, make

InitialEstimate = Literal["model", "zero"]
"""The estimate of every worker's model before the first message: the initial model, or zero."""

Sources = Callable[[], list[int]]
"""Waits for the neighbours' triggers, and returns the neighbours that send a message in this round."""


@dataclass(frozen=True)
class Threshold:
    """Event trigger: a message is sent if the squared norm of x_i - h_i exceeds c eta², for a growing c.

    Args:
        initial: initial value of c. 0 always sends, infinity never.
        growth: increment of c.
        every: number of syncs between increments.
        until: number of syncs after which c stays constant; None lets it grow forever.

    Raises:
        ValueError: if an argument is out of its range.
    """

    initial: float = 0.0
    growth: float = 0.0
    every: int = 1
    until: int | None = None

    def __post_init__(self) -> None:
        for name in ("initial", "growth"):
            if getattr(self, name) != math.inf:
                check_number(name, getattr(self, name))
        check_integer("every", self.every)
        check_integer("until", self.until or 0, least=0)

    def at(self, sync: int) -> float:
        """Return c at a sync, counted from 0."""
        return self.initial + self.growth * ((sync if self.until is None else min(sync, self.until)) // self.every)


class CompressedGossip(GossipRuntime):
    """Runtime of compressed gossip with a fixed mixing matrix W.

    In :attr:`state`, ``h`` is h_i and ``Wh`` is sum_j w_ij h_j; the neighbours' estimates are not stored separately.

    Args:
        optimizer: the inner optimizer.
        workers: the process group.
        config: the algorithm's configuration.
        gamma: consensus step size; None sets the parameters to ``Wh``.
        cold_syncs: number of initial syncs at which the estimates are zero, so that messages carry the whole model. W
            may vary over time if this is infinite.
    """

    offloadable_keys = ("h", "Wh")

    _kernels: Kernels

    def __init__(
        self, optimizer: Optimizer, workers: Workers, config: Any, gamma: float | None, cold_syncs: float
    ) -> None:
        super().__init__(optimizer, workers, config.sync_every)
        self.config, self.gamma, self.cold_syncs = config, gamma, cold_syncs
        self.trigger = getattr(config, "trigger", Threshold())
        self.W = self.topology = make(config.topology, config.mixing).on(workers.size)
        self._kernels = kernels_for_messages(optimizer, config.compressor)
        self._vectors = VectorPool()
        self._last_model: dict[Tensor, Tensor] = {}  # the last round's result, while messages carry the whole model
        self._sends: list[Callable[[], object]] = []  # of the last round, which may still be in flight

    def start(self) -> None:
        """Initialize the estimates; the parameters are equal on all workers."""
        for p in (p for p in self.trained_parameters() if "h" not in self.state[p]):
            h = local_tensor(p).to(precise(local_tensor(p).dtype), copy=True).mul_(self.syncs >= self.cold_syncs)
            self.state[p] |= {"h": h, "Wh": h.clone()}

    def finish(self) -> None:
        """End training, once the neighbours have received the last messages."""
        self._finish_sends(len(self._sends))
        self.restart()

    def sync(self) -> None:
        """Send the compressed change if the trigger fires, and move towards the neighbours' estimates."""
        groups, i, C, kernels = self.trained_groups(), self.workers.rank, self.config.compressor, self._kernels
        self.steps_since_sync = 0
        # Compressed messages would need many rounds for an overwritten or a new tensor: it restarts from its average.
        overwritten = self.overwritten if self.externally_modified else ()  # only once all workers know of it
        restarted = [p for group in groups for p in group if p in overwritten or "h" not in self.state[p]]
        if restarted:
            average(self.workers, [restarted])
            for p in restarted:
                self.state.pop(p, None)
            self.start()
        w_ii, sends, receives = self.W.exchange(i, self.syncs)
        w_i, earlier_sends = dict(receives), len(self._sends)
        triggered, sources = self._exchange_triggers(groups, [j for j, _ in sends], [*w_i])
        to = [j for j, _ in sends] if triggered else []
        generators: dict[Hashable, torch.Generator] = {}
        for x in buckets(as_one_group(groups)):
            sharding = sharding_of(x.parameters[0])
            if C.stochastic and sharding not in generators:
                generators[sharding] = bucket_generator(self.config.seed, self, x)
            codec = kernels.codec(C, x.sizes, precise(x.tensors[0].dtype))
            with on_device_of(x, self.slow_bucket(x, "h")) as h, on_device_of(x, self.slow_bucket(x, "Wh")) as Wh:
                message = codec.encode(self._change(x, h), generators.get(sharding)) if triggered else None
                q = self._exchange(codec, message, to, sources, x.tensors[0].device)
                if triggered:
                    q[i].add_to(h)
                    q[i].add_to(Wh, w_ii)
                for j in sources():
                    q[j].add_to(Wh, w_i[j])
                if self.gamma is None:
                    torch._foreach_copy_(x.tensors, Wh.tensors)
                else:
                    kernels.add_difference(x, Wh, h, self.gamma)
        self._finish_sends(earlier_sends)
        self.skipped = int(not triggered)
        self.syncs += 1
        if self.syncs < self.cold_syncs:
            self._last_model = {p: self.state[p]["Wh"] for group in groups for p in group}
            self.restart()

    def _change(self, x: Bucket, h: Bucket) -> Tensor:
        """Return what a message encodes. A diverged worker leaves its neighbours' estimate at its last finite model."""
        if self._diverged and self._last_model:
            return x.of([self._last_model[p] for p in x.parameters]).read().to(x.tensors[0].device)
        return self._difference(h if self._diverged else x, h)

    def _difference(self, x: Bucket, h: Bucket) -> Tensor:
        return self._kernels.difference(x, h, self._vectors.scratch(x, reuse=self._kernels is not PLAIN))

    def _release(self) -> None:
        self._vectors.release()
        self._sends.clear()
        self._last_model = {}

    def _exchange_triggers(
        self, groups: Sequence[Sequence[Tensor]], to: list[int], sources: list[int]
    ) -> tuple[bool, Sources]:
        """Collective among peers: return whether |x - h|² > c eta² over the whole model, and the sources that send."""
        c, moved = self.trigger.at(self.syncs), 0.0
        if not c:
            return True, lambda: sources
        for x in buckets(groups):
            eta = max(self.rates[x.group], 1e-30)
            moved += float(self._difference(x, self.slow_bucket(x, "h")).norm() / eta) ** 2
        own = torch.tensor([moved > c], dtype=torch.uint8, device=self.optimizer.param_groups[0]["params"][0].device)
        wait = self.workers.send(own, to, sources)  # in a node, this sets own to its first process's
        return bool(own), cache(lambda: [*compress(sources, wait())])

    def _exchange(
        self, codec: Codec, message: Tensor | None, to: list[int], sources: Sources, device: torch.device
    ) -> Any:
        """Collective among peers: send a message, if any; return this worker's and its sources', decoded, by rank."""
        workers = self.workers
        payload = torch.empty(codec.nbytes, dtype=torch.uint8, device=device) if message is None else message
        # A late trigger must not hold back the message for the other neighbours. NCCL can only send as it receives.
        if self.trigger.at(self.syncs) and not workers.over_nccl:
            self._sends.append(workers.send(payload, to, []))
            to = []
        incoming, own = workers.send(payload, to, sources()), None if message is None else codec.decode(message)
        if workers._in_lockstep:  # equal payloads decode to equal bits, so one decoding serves all
            return workers.gather_objects(own)
        return {workers.rank: own} | dict(zip(sources(), map(codec.decode, incoming()), strict=True))

    def _finish_sends(self, count: int) -> None:
        for _ in range(count):
            wait_for(self._sends.pop(0))


def largest_consensus_step(
    topology: Any, compressor: Compressor, workers: int, mixing: str = "uniform", segments: Sequence[int] = (10_000,)
) -> float:
    """Return the consensus step size up to which compressed gossip converges; 0 if it always diverges.

    See :func:`suggest_consensus_step` for the arguments. Along an eigenvector of W with eigenvalue 1 - mu, and
    with a = gamma mu, a sync is::

        h = h + C(x - h);    x = x - a h

    On random d = x - h, a compressor has a gain c = <C(d), d> / |d|² and a loss q = |d - C(d)|² / |d|². The second
    moments of x and d then follow a linear recursion, which grows unless a < 2 c (1 - q) / (c (3 + q) - 2 (1 - q)).
    With top-k sparsification, each element waits for 1 / share syncs, and x moves by - a h in all of them.
    """
    W = make(topology, mixing).on(workers)
    if W.period != 1 or not np.allclose(W.weights(), W.weights().T):
        raise ValueError(
            f"SQuARM needs the same symmetric weights at every step, which {topology!r} does not give. Use an "
            "undirected graph such as 'ring', with mixing='metropolis' if it is irregular."
        )
    longest = max([1, *segments])
    lengths = [min(longest, 10_000)] * min(max(10_000 // longest, 1), 100)
    generator = torch.Generator().manual_seed(0)
    d = torch.randn(sum(lengths), generator=generator, dtype=torch.float64)
    compressor = trial_copy(compressor)
    decoded = compressor.decompress(compressor.compress(d, lengths, generator), lengths, d.dtype)
    share = compressor.share(longest)
    if share < 1:
        d, decoded = d[decoded != 0], decoded[decoded != 0]
    c, q = float(decoded @ d / (d @ d)), float((d - decoded).square().sum() / (d @ d))
    if not isinstance(compressor, TopK):  # each element is sent with probability share
        c, q, share = share * c, 1 - share * (1 - q), 1
    mu = max(1 - float(np.linalg.eigvalsh(W.weights())[0]), 1e-9)
    return max(0.0, 2 * c * (1 - q) / (c * (3 + q) - 2 * (1 - q)) * share / mu)


def diverging_consensus_step(
    topology: Any, compressor: Compressor, workers: int, mixing: str = "uniform", segments: Sequence[int] = (10_000,)
) -> float:
    """Estimate the consensus step size at which gossip diverges: for sparsifiers, above :func:`largest_consensus_step`.

    That bound puts all compression error into the steepest eigenvector. A sparsifier's errors are independent between
    workers and spread over all eigenvectors, which replaces mu by 1 - w_ii. In simulations, top-k bears another 1 to 2
    times as much, because it sends the elements that have moved most.
    """
    W = make(topology, mixing).on(workers).weights()
    mu, mu_i = (max(1 - float(w), 1e-9) for w in (np.linalg.eigvalsh(W)[0], W.diagonal().min()))
    gain, unsent = mu / mu_i * (1.5 if isinstance(compressor, TopK) else 1), 1 - compressor.share(max([1, *segments]))
    return largest_consensus_step(topology, compressor, workers, mixing, segments) * (1 + (gain - 1) * unsent)


def suggest_consensus_step(
    topology: Any, compressor: Compressor, workers: int, mixing: str = "uniform", segments: Sequence[int] = (10_000,)
) -> float:
    """Return two thirds of the consensus step size up to which compressed gossip converges, at most 1.

    The result is rounded to three digits, because eigenvalues differ in their last bits between machines.

    Args:
        topology: the communication graph, see :func:`lightning_slowmo.topology.make`; undirected.
        compressor: compressor of the messages.
        workers: number of workers.
        mixing: how the topology's graph is weighted.
        segments: lengths of the model's tensors, which compressors sparsify separately.

    Raises:
        ValueError: if the topology cannot connect so many workers by one symmetric matrix.

    Example:
        >>> from lightning_slowmo.compression import Identity, Sign
        >>> suggest_consensus_step("ring", Identity(), workers=8)
        1.0
        >>> suggest_consensus_step("ring", Sign("l1"), workers=8)
        0.464
    """
    return min(1.0, float(f"{2 / 3 * largest_consensus_step(topology, compressor, workers, mixing, segments):.3g}"))


@dataclass(frozen=True)
class SQuARM(Algorithm):
    """Gossip compressed differences, when they exceed a threshold.

    Singh, Data, George, Diggavi, "SQuARM-SGD: Communication-Efficient Momentum SGD for Decentralized Optimization",
    2020, https://arxiv.org/abs/2005.07041. Every ``sync_every`` steps, with x_i the parameters of worker i after local
    steps of any optimizer, h_j the estimate of worker j's model, and eta the learning rate::

        q_i = C(x_i - h_i) if |x_i - h_i|² > c_t eta² else 0, and nothing is sent
        h_j = h_j + q_j                                          for the neighbours j and i itself
        x_i = x_i + gamma sum_j w_ij (h_j - h_i)

    Without momentum in the optimizer this is SPARQ-SGD (https://arxiv.org/abs/1910.14280), and without the trigger as
    well it is CHOCO-SGD (https://arxiv.org/abs/1902.00340), up to the order of gossip and gradient.

    The defaults are the preset ``"squarm_sgd"``. A resume takes ``sync_every``, ``compressor`` and ``trigger`` from its
    checkpoint if they are omitted.

    Args:
        topology: the communication graph, see :func:`lightning_slowmo.topology.make`: symmetric, and the same at every
            step.
        sync_every: optimizer steps between syncs, the paper's H; or a schedule, as for
            :class:`~lightning_slowmo.LocalSGD`.
        compressor: compressor of the messages; it must be contractive. Fractions apply per tensor. The paper's
            ``SignTopK(0.01)`` mixes the workers only in runs of tens of thousands of steps.
        consensus_step: consensus step size gamma; None takes :func:`suggest_consensus_step`. A value that diverges
            causes a warning before training.
        trigger: the condition under which a message is sent; ``Threshold()`` always sends.
        initial_estimate: ``"model"``: estimates start at the initial model. ``"zero"``: they start at zero, as in
            CHOCO-SGD's listing; the first messages then carry the model itself.
        mixing: how the topology's graph is weighted.
        seed: seed of the compressor's randomness.

    Raises:
        ValueError: if an argument is out of its range. :meth:`bind` raises it if the topology does not fit, or if the
            compressor is not contractive.

    Example::

        Trainer(strategy=SlowMoStrategy(SQuARM("ring", sync_every=1, trigger=Threshold())))
    """

    _kept_if_omitted = "sync_every", "compressor", "trigger"

    topology: Any = "ring"
    sync_every: int | Schedule = 2
    compressor: Compressor = field(default_factory=lambda: SignTopK(1.0))
    consensus_step: float | None = None
    trigger: Threshold = field(default_factory=lambda: Threshold(initial=2.5, growth=1.5, every=100))
    initial_estimate: InitialEstimate = "model"
    mixing: str = "uniform"
    seed: int = 0

    def __post_init__(self) -> None:
        check_sync_every(self.sync_every)
        check_compressor(self.compressor)
        check_choice("initial_estimate", self.initial_estimate, get_args(InitialEstimate))
        freeze(self)
        check_number("consensus_step", self.consensus_step or 0)
        check("trigger", self.trigger, isinstance(self.trigger, Threshold), "a Threshold")

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the message counts: one concurrent message per neighbour."""
        return to_peers(self.topology, self.mixing, workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        lengths = [local_tensor(p).numel() for group in trainable(optimizer) for p in group]
        setting = (self.topology, self.compressor, workers.size, self.mixing, lengths)
        largest, gamma = diverging_consensus_step(*setting), suggest_consensus_step(*setting)
        if not largest:
            raise ValueError(
                f"{self.compressor} is not contractive, so the estimates of a worker's model do not converge. Use a "
                "contractive compressor, such as Sign() or QSGD(bits=4, norm='max', bucket=512)."
            )
        if self.consensus_step is not None and self.consensus_step >= largest and workers.rank == 0:
            warnings.warn(
                f"consensus_step={self.consensus_step:.3g} is in the region that diverges: with {self.compressor}, "
                f"gossip on {self.topology!r} between {workers.size} workers drives them apart, or keeps them apart, "
                f"from about {largest:.3g} on. Use consensus_step={gamma:.3g}, or None to select it.",
                stacklevel=2,
            )
        gamma = gamma if self.consensus_step is None else self.consensus_step
        return CompressedGossip(optimizer, workers, self, gamma, cold_syncs=self.initial_estimate == "zero")
