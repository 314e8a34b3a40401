"""The progress rule's state, which each owner keeps for its own blocks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.algorithms.lean.progress import ProgressRule
from lightning_slowmo.communication.buckets import repeated
from lightning_slowmo.runtime.compressed_all_reduce import no_longer_owned

PROGRESS_KEYS = PREVIOUS_MEAN, PAUSE_LEFT = "previous mean", "pause"
"""State keys of the rule's m' and pause for the blocks that a worker owns, by their first element."""


class ProgressState:
    """Applies the rule to the blocks that this worker owns in one bucket.

    Args:
        rule: the rule at this sync; None leaves the outer steps as they are.
        like: a tensor with the dtype and device of the pseudo-gradients.
    """

    def __init__(self, rule: ProgressRule | None, like: Tensor) -> None:
        self._rule, self._like = rule, like
        self._previous_means: list[Tensor] = []
        self._pauses: list[Tensor] = []

    def collect(self, state: dict[str, Any], elements: range, owned: Mapping[int, int]) -> None:
        """Look up or create the state of a parameter's blocks, and drop that of blocks that have another owner now.

        Args:
            state: the parameter's slow state.
            elements: those of its elements that are about to be sent.
            owned: the length of each block of them that this worker owns, by its first element.
        """
        for at in no_longer_owned(state.get(PREVIOUS_MEAN, {}), elements, owned):
            del state[PREVIOUS_MEAN][at], state[PAUSE_LEFT][at]
        if self._rule is None:
            return
        for at, length in owned.items():
            previous_means, pauses = (state.setdefault(key, {}) for key in PROGRESS_KEYS)
            if at not in previous_means:
                previous_means[at] = self._like.new_zeros(length)
                pauses[at] = self._like.new_full([1], self._rule.first_pause)
            self._previous_means.append(previous_means[at])
            self._pauses.append(pauses[at])

    def lengthen(self, step: Tensor, mean: Tensor, norms: Tensor) -> Tensor:
        """Multiply the outer steps by their gains, in place. The arguments are those of :meth:`ProgressRule.gains`."""
        if self._rule is None or not self._pauses:
            return step
        lengths, pauses = [*map(len, self._previous_means)], torch.cat(self._pauses)
        gains = self._rule.gains(step, mean, torch.cat(self._previous_means), pauses, norms, lengths)
        step.mul_(repeated(gains, lengths))
        torch._foreach_copy_(self._previous_means + self._pauses, [*mean.split(lengths), *pauses.split(1)])
        return step
