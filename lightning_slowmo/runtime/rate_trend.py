"""Tells from an optimizer's learning rates, step by step, whether they are rising. No scheduler needs to be known."""

import math
from dataclasses import dataclass, field
from itertools import zip_longest

from torch.optim import Optimizer

from lightning_slowmo.runtime.base import learning_rates


@dataclass
class RateTrend:
    """The recent course of the learning rates. All attributes are plain numbers, or lists of them.

    A warm-up may rise in stairs, such as once per epoch. So rates count as rising until one falls, or until they have
    been constant for half as long again as the last stair. Before their first change, they count as rising while a
    scheduler holds one below the group's ``initial_lr``.

    Attributes:
        rates: the rate of each parameter group at the last step.
        peaks: the highest rate of each parameter group so far.
        constant_for: the number of steps that have had these rates.
        patience: the number of steps for which these rates count as rising; None before their first change.
        rising: whether the rates were rising at the last step.
    """

    rates: list[float] = field(default_factory=list)
    peaks: list[float] = field(default_factory=list)
    constant_for: int = 0
    patience: int | None = None
    rising: bool = True

    def observe(self, optimizer: Optimizer) -> None:
        """Record the rates of the step that the optimizer has just taken."""
        before, self.rates = self.rates, learning_rates(optimizer)
        self.peaks = [max(pair) for pair in zip_longest(self.peaks, self.rates, fillvalue=0.0)]
        changes = [now - then for now, then in zip(self.rates, before, strict=False)]
        if any(changes):
            self.patience = math.ceil(1.5 * self.constant_for) if max(changes) > 0 else 0
            self.constant_for = 0
        self.constant_for += 1
        if self.patience is None:
            held_down = any(group["lr"] < group.get("initial_lr", 0) for group in optimizer.param_groups)
            self.rising = held_down or not before  # one step shows no trend
        else:
            self.rising = self.constant_for <= self.patience
