"""QPRSGD: the mean of compressed differences, along a ring, in two shots or by gossip."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any, Literal

from torch.optim import Optimizer

from lightning_slowmo.algorithms.base import Algorithm, Running
from lightning_slowmo.algorithms.gossip import to_peers
from lightning_slowmo.algorithms.outer_loop import OuterLoop
from lightning_slowmo.algorithms.schedules import Schedule
from lightning_slowmo.algorithms.squarm import CompressedGossip, _check
from lightning_slowmo.communication.compressed_all_reduce import CompressedMean, Message
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import QSGD, Compressor

Transport = Literal["ring", "two_shot", "gossip"]
"""How messages travel: along a ring, to the owner of each chunk and back, or to neighbours."""


@dataclass(frozen=True)
class QPRSGD(Algorithm):
    """Average compressed messages every ``sync_every`` steps; optimizers' own buffers stay as they are.

    Wu, He, Yang, Wang, Qu, Guo, Zhuang, "On the Convergence of Quantized Parallel Restarted SGD for Central Server Free
    Distributed Training", 2020, https://arxiv.org/abs/2004.09125. With y_i the parameters of worker i after local steps
    from the common point x, Q an unbiased quantizer, and h_j what everybody knows of worker j::

        ring, two-shot    x = x + mean_i Q(y_i - x)
        gossip            x_i = sum_j w_ij h_j,    h_j = h_j + Q(y_j - h_j)

    Args:
        sync_every: optimizer steps between averages, the paper's K; or a schedule, see
            :class:`~lightning_slowmo.LocalSGD`.
        compressor: how messages are compressed; unbiased, unless ``error_feedback``. By default 4 bits relative to the
            largest magnitude of 512: 87 % less than float32, at an error of 4 % of the square.
        transport: ``"ring"``, ``"two_shot"`` or ``"gossip"``.
        topology: who sends to whom with gossip, see :func:`lightning_slowmo.topology.make`; doubly stochastic, and the
            same at every step unless ``message="model"``.
        mixing: how its graph is weighted.
        message: ``"difference"`` to what receivers know already (which vanishes as training converges), or ``"model"``.
        error_feedback: whether what a message leaves out is added to the next one, on workers and on owners of chunks;
            for two-shot differences.
        seed: of the compressors' randomness.

    Raises:
        ValueError: if an argument is out of its range, or they are at odds with one another.

    Example::

        Trainer(strategy=SlowMoStrategy(QPRSGD(sync_every=12, compressor=QSGD(bits=3, norm="max", bucket=512))))
    """

    sync_every: int | Schedule = 12
    compressor: Compressor = field(default_factory=lambda: QSGD(bits=4, norm="max", bucket=512))
    transport: Transport = "ring"
    topology: Any = "ring"
    mixing: str = "uniform"
    message: Message = "difference"
    error_feedback: bool = False
    seed: int = 0

    def __post_init__(self) -> None:
        _check(self, transport=Transport, message=Message)
        if self.error_feedback and (self.transport, self.message) != ("two_shot", "difference"):
            raise ValueError("error_feedback needs transport='two_shot' and message='difference'.")
        if not (self.error_feedback or self.compressor.unbiased):
            raise ValueError(
                f"{self.compressor} is biased, and what it loses would be lost for good. Use an unbiased one such as "
                "QSGD(bits=4, norm='max', bucket=512), or error_feedback=True with transport='two_shot'."
            )

    def messages(self, workers: int) -> tuple[float, float]:
        """Those of a mean, or one for each neighbour."""
        gossips = self.transport == "gossip"
        return to_peers(self.topology, self.mixing, workers) if gossips else super().messages(workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Running:
        """Make what runs on one optimizer."""
        if self.transport != "gossip":
            average = CompressedMean(self.compressor, self.transport, self.message, self.error_feedback, self.seed)
            return OuterLoop(optimizer, workers, self.sync_every, average=average)
        runtime = CompressedGossip(optimizer, workers, self, None, blank=math.inf if self.message == "model" else 0)
        if not runtime.W.doubly_stochastic:
            raise ValueError(f"The mixing weights of {self.topology!r} are not doubly stochastic.")
        if self.message == "difference" and runtime.W.period != 1:
            raise ValueError(
                f"Differences need the same neighbours at every sync, which {self.topology!r} does not give. Use a "
                "static topology such as 'ring', or message='model'."
            )
        return runtime
