"""The progress rule's state, which each owner keeps for its own blocks."""

from __future__ import annotations

from torch import Tensor

from lightning_slowmo.algorithms.lean.progress import ProgressRule
from lightning_slowmo.communication.buckets import repeated
from lightning_slowmo.runtime.all_reduce.owned_ranges import OwnedRanges, State
from lightning_slowmo.runtime.offload import write_back

PROGRESS_KEYS = PREVIOUS_MEAN, PAUSE_LEFT = "previous mean", "pause"
"""State keys of the rule's m' and pause for the blocks that a worker owns, by their first element."""


class ProgressState:
    """Applies the rule to the blocks that this worker owns in one bucket.

    Args:
        rule: the rule at this sync; None leaves the outer steps as they are.
        state: the runtime's slow state, from which that of blocks that have another owner now is dropped.
        blocks: the blocks.
        like: a tensor with the dtype and device of the state.
    """

    def __init__(self, rule: ProgressRule | None, state: State, blocks: OwnedRanges, like: Tensor) -> None:
        self._rule, self._lengths = rule, blocks.lengths
        for p, at in blocks.given_up(state, PREVIOUS_MEAN):
            del state[p][PREVIOUS_MEAN][at], state[p][PAUSE_LEFT][at]
        if rule is not None:
            self._previous_mean = blocks.pack(state, PREVIOUS_MEAN, like)
            self._pauses = blocks.pack(state, PAUSE_LEFT, like, rule.first_pause, per_element=False)

    def lengthen(self, step: Tensor, mean: Tensor, norms: Tensor) -> Tensor:
        """Multiply the outer steps by their gains, in place. The arguments are those of :meth:`ProgressRule.gains`."""
        if self._rule is None or not self._lengths:
            return step
        pauses = self._pauses.to(step.device)
        gains = self._rule.gains(step, mean, self._previous_mean.to(step.device), pauses, norms, self._lengths)
        self._previous_mean.copy_(mean)
        write_back(self._pauses, pauses)
        return step.mul_(repeated(gains, self._lengths))
