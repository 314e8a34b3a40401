"""BMUF: an outer loop with classical momentum."""

from collections.abc import Collection
from dataclasses import dataclass
from functools import partial

from torch import Tensor
from torch.optim import SGD, Optimizer

from lightning_slowmo.checks import check_integer, check_number, check_rate
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.inner_state import InnerBuffers, check_buffers
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.schedules import Schedule, check_sync_every


@dataclass(frozen=True)
class BMUF(Algorithm):
    """Block momentum over local steps. At a constant learning rate the classical form equals SlowMo.

    Chen, Huo, "Scalable Training of Deep Learning Machines by Incremental Block Training with Intra-Block Parallel
    Optimization and Blockwise Model-Update Filtering", ICASSP 2016. With G the workers' average minus the global
    parameters W, D = eta D + zeta G and W = W + D: the outer optimizer is SGD with momentum eta and learning rate zeta.

    Args:
        sync_every: optimizer steps in a block, or a schedule.
        block_momentum: eta, in [0, 1); None is the paper's 1 - 1/n for n workers.
        block_lr: zeta.
        nesterov: Nesterov block momentum instead of the classical one.
        warmup_steps: optimizer steps at the start during which blocks are averaged without momentum.
        inner_buffers: what happens to the inner optimizer's state after a block, as for :class:`SlowMo`.
        overlap: steps of the next block during which the all-reduce is in flight, as for :class:`LocalSGD`.
        fragments: parts of the parameters that end their blocks in turn, as for :class:`LocalSGD`.

    Raises:
        ValueError: if an argument is out of its range.
    """

    elementwise = True

    sync_every: int | Schedule = 50
    block_momentum: float | None = None
    block_lr: float = 1.0
    nesterov: bool = False
    warmup_steps: int = 0
    inner_buffers: InnerBuffers = "auto"
    overlap: int = 0
    fragments: int = 1

    def __post_init__(self) -> None:
        check_sync_every(self.sync_every, self.overlap, self.fragments)
        if self.block_momentum is not None:
            check_number("block_momentum", self.block_momentum, below=1)
        check_rate("block_lr", self.block_lr)
        check_integer("warmup_steps", self.warmup_steps, least=0)
        check_buffers(self.inner_buffers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        return BlockMomentum(self, optimizer, workers)


class BlockMomentum(OuterLoop):
    """The runtime of BMUF. Its default eta follows the number of workers, which changes in elastic training."""

    counters = (*OuterLoop.counters, "n")

    def __init__(self, config: BMUF, optimizer: Optimizer, workers: Workers) -> None:
        eta = 0.5 if config.block_momentum is None else config.block_momentum  # None: set before each outer step
        outer = partial(SGD, lr=config.block_lr, momentum=eta, nesterov=config.nesterov and eta > 0, foreach=True)
        super().__init__(
            optimizer,
            workers,
            config.sync_every,
            outer,
            inner_buffers=config.inner_buffers,
            overlap=config.overlap,
            fragments=config.fragments,
            warmup_steps=config.warmup_steps,
            shardable=True,
        )
        self.default_eta, self.n = config.block_momentum is None, workers.size

    def _reset_inner_state(self, parameters: Collection[Tensor]) -> None:
        self.n = self.workers.size
        super()._reset_inner_state(parameters)

    def _outer_momentum(self, step: int) -> float | None:
        return 1 - 1 / self.n if self.default_eta else None
