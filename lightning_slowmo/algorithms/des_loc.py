"""DES-LOC: local Adam whose parameters and moments are averaged at different periods."""

from dataclasses import dataclass

from torch.optim import Adam, Optimizer

from lightning_slowmo.checks import check_integer
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.inner_state import average_state, groups_with_aliases
from lightning_slowmo.runtime.outer_loop import OuterLoop


@dataclass(frozen=True)
class DESLOC(Algorithm):
    """Average parameters x, first moments u and second moments v of Adam at three periods.

    Iacob et al., "DES-LOC: Desynced Low Communication Adaptive Optimizers for Training Foundation Models", 2025,
    https://arxiv.org/abs/2505.22549. Moments change slowly, and need not be averaged as often as parameters::

        after every K_x steps x = mean_i x_i;    every K_u steps u = mean_i u_i;    every K_v steps v = mean_i v_i

    Args:
        sync_every: K_x, in optimizer steps.
        first_every: K_u; None is three times ``sync_every``, as the paper recommends.
        second_every: K_v; None is six times ``sync_every``.

    Raises:
        ValueError: if an argument is out of its range. :meth:`bind` raises it unless the optimizer is Adam or AdamW
            without amsgrad.

    Example::

        Trainer(strategy=SlowMoStrategy(DESLOC(sync_every=64)))
    """

    elementwise = True

    sync_every: int = 64
    first_every: int | None = None
    second_every: int | None = None

    def __post_init__(self) -> None:
        check_integer("sync_every", self.sync_every)
        check_integer("first_every", 1 if self.first_every is None else self.first_every)
        check_integer("second_every", 1 if self.second_every is None else self.second_every)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        if not isinstance(optimizer, Adam):  # AdamW is one
            raise ValueError(f"DESLOC needs torch.optim.Adam or AdamW, got {type(optimizer).__name__}.")
        if any(group["amsgrad"] for group in optimizer.param_groups):
            raise ValueError("DESLOC averages Adam's two moments, and does not support amsgrad=True.")
        return Desynced(self, optimizer, workers)


class Desynced(OuterLoop):
    """The runtime of DES-LOC.

    Attributes:
        periods: K_u and K_v, by the names of the moments in the optimizer's state.
        averaged: the step after which each moment was averaged last.
    """

    counters = (*OuterLoop.counters, "averaged")

    def __init__(self, config: DESLOC, optimizer: Optimizer, workers: Workers) -> None:
        super().__init__(optimizer, workers, config.sync_every)
        self.periods = {
            "exp_avg": config.first_every or 3 * config.sync_every,
            "exp_avg_sq": config.second_every or 6 * config.sync_every,
        }
        self.averaged = dict.fromkeys(self.periods, 0)

    def _moments(self) -> list[str]:
        """Return the names of the moments that are due."""
        return [name for name, last in self.averaged.items() if self.steps - last >= self.periods[name]]

    def due(self) -> bool:
        """Return whether the parameters or a moment are due."""
        return super().due() or bool(self._moments())

    average_as_base = Runtime.average_as_base  # a sync may average only the moments

    def sync(self) -> None:
        """Collective: average the moments and parameters that are due."""
        for name in self._moments():
            average_state(self.workers, self.optimizer, groups_with_aliases(self, self.trained_parameters()), name)
            self.averaged[name] = self.steps
        if super().due():
            super().sync()
