"""Local SGD: an outer loop without an outer optimizer."""

from dataclasses import dataclass

from torch.optim import Optimizer

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.schedules import Schedule, check_sync_every


@dataclass(frozen=True)
class LocalSGD(Algorithm):
    """Average the parameters every ``sync_every`` steps; the inner optimizer's state stays local.

    Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019, https://arxiv.org/abs/1805.09767.

    Args:
        sync_every: optimizer steps between averages, or a schedule: :class:`~lightning_slowmo.PostLocal`,
            :class:`~lightning_slowmo.QSR` or :class:`~lightning_slowmo.Stages`.
        overlap: number of steps that overlap with the all-reduce, at most until the next one starts; 0 waits for it. It
            costs the memory of two copies of the averaged parameters.
        fragments: number of parameter fragments; one of them is averaged every ``sync_every / fragments`` steps.

    Raises:
        ValueError: if an argument is out of its range.

    Example::

        Trainer(strategy=SlowMoStrategy(LocalSGD(sync_every=8, overlap=2)))
    """

    elementwise = True

    sync_every: int | Schedule = 12
    overlap: int = 0
    fragments: int = 1

    def __post_init__(self) -> None:
        check_sync_every(self.sync_every, self.overlap, self.fragments)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        return OuterLoop(optimizer, workers, self.sync_every, overlap=self.overlap, fragments=self.fragments)
