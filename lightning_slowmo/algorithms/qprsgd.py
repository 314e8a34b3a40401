"""QPRSGD: local steps with a quantized average, by ring all-reduce, two-shot all-reduce or gossip."""

import math
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

from torch.optim import Optimizer

from lightning_slowmo.algorithms.gossip import to_peers
from lightning_slowmo.algorithms.squarm import CompressedGossip
from lightning_slowmo.checks import check_choice
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import QSGD, Compressor, check_compressor
from lightning_slowmo.costs.model import EXCHANGES
from lightning_slowmo.runtime.all_reduce.compressed import CompressedMean, Message
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.error_feedback import warn_of_divergence
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.schedules import Schedule, check_sync_every
from lightning_slowmo.topology import freeze

Transport = Literal["ring", "two_shot", "gossip"]
"""The communication pattern: ring all-reduce, reduce-scatter and all-gather, or gossip with neighbours."""


@dataclass(frozen=True)
class QPRSGD(Algorithm):
    """Average compressed messages every ``sync_every`` steps; the inner optimizer's state stays local.

    Wu, He, Yang, Wang, Qu, Guo, Zhuang, "On the Convergence of Quantized Parallel Restarted SGD for Central Server Free
    Distributed Training", 2020, https://arxiv.org/abs/2004.09125. With y_i the parameters of worker i after local steps
    from the global parameters x, Q an unbiased quantizer, and h_j the neighbours' estimate of worker j's model::

        ring, two-shot    x = x + mean_i Q(y_i - x)
        gossip            x_i = sum_j w_ij h_j,    h_j = h_j + Q(y_j - h_j)

    Args:
        sync_every: optimizer steps between averages, the paper's K; or a schedule, see
            :class:`~lightning_slowmo.LocalSGD`.
        compressor: compressor of the messages; must be unbiased without ``error_feedback``. By default 4 bits relative
            to the largest magnitude of 512: 87 % less than float32, at a relative squared error of 4 %.
        transport: ``"ring"``, ``"two_shot"`` or ``"gossip"``.
        topology: the communication graph for gossip, see :func:`lightning_slowmo.topology.make`; doubly stochastic, and
            the same at every step unless ``message="model"``.
        mixing: how its graph is weighted.
        message: ``"difference"`` from the receivers' estimate (which vanishes as training converges), or ``"model"``.
        error_feedback: whether the compression error of both all-reduce phases is added to the next message; needs
            ``transport="two_shot"`` and ``message="difference"``.
        seed: seed of the compressor's randomness.

    Raises:
        ValueError: if an argument is out of its range, or the arguments are incompatible.

    Example::

        Trainer(strategy=SlowMoStrategy(QPRSGD(sync_every=12, compressor=QSGD(bits=3, norm="max", bucket=512))))
    """

    _works_on_shards = True

    sync_every: int | Schedule = 12
    compressor: Compressor = field(default_factory=lambda: QSGD(bits=4, norm="max", bucket=512))
    transport: Transport = "ring"
    topology: Any = "ring"
    mixing: str = "uniform"
    message: Message = "difference"
    error_feedback: bool = False
    seed: int = 0

    def __post_init__(self) -> None:
        check_sync_every(self.sync_every)
        check_compressor(self.compressor)
        check_choice("transport", self.transport, get_args(Transport))
        check_choice("message", self.message, get_args(Message))
        freeze(self)
        if self.error_feedback and (self.transport, self.message) != ("two_shot", "difference"):
            raise ValueError("error_feedback needs transport='two_shot' and message='difference'.")
        if not (self.error_feedback or self.compressor.unbiased):
            raise ValueError(
                f"{self.compressor} is biased, so its errors would accumulate. Use an unbiased compressor such as "
                "QSGD(bits=4, norm='max', bucket=512), or error_feedback=True with transport='two_shot'."
            )

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the message counts of the all-reduce, or one message per neighbour for gossip."""
        if self.transport == "ring":
            return EXCHANGES["all-reduce"](workers)
        gossips = self.transport == "gossip"
        return to_peers(self.topology, self.mixing, workers) if gossips else super().messages(workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        if self.error_feedback:
            warn_of_divergence(self.compressor, optimizer)
        if self.transport != "gossip":
            average = CompressedMean(self.compressor, self.transport, self.message, self.error_feedback, self.seed)
            return OuterLoop(optimizer, workers, self.sync_every, average=average)
        cold_syncs = math.inf if self.message == "model" else 0
        runtime = CompressedGossip(optimizer, workers, self, None, cold_syncs)
        if not runtime.W.doubly_stochastic:
            raise ValueError(f"The mixing weights of {self.topology!r} are not doubly stochastic.")
        if self.message == "difference" and runtime.W.period != 1:
            raise ValueError(
                f"Differences need the same neighbours at every sync, which {self.topology!r} does not give. Use a "
                "static topology such as 'ring', or message='model'."
            )
        return runtime
