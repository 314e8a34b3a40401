"""Finds each method's best settings, and the length of training with which it reaches DDP's result."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

from recipes.report.intervals import half_interval
from recipes.tune import beyond

DOUBLINGS = 2
"""How often the length of training is doubled or halved at most."""

Scores = Mapping[int, Sequence[float]]
"""Each seed's final score, for which higher is better, by the length of the run."""


def tune(
    score: Callable[[str, float], float], variants: Iterable[str], lr: float, trials: int
) -> dict[tuple[str, float], float]:
    """Return the scores of exactly ``trials`` settings: each variant at ``lr``, then other rates for the best one."""
    scores = {(variant, lr): score(variant, lr) for variant in [*variants][:trials]}
    best, _ = max(scores, key=scores.__getitem__)
    while len(scores) < trials:
        lr = _next_rate({rate: value for (variant, rate), value in scores.items() if variant == best})
        scores[best, lr] = score(best, lr)
    return scores


def _next_rate(scores: Mapping[float, float]) -> float:
    """Extend the grid while the best rate is at its edge, and otherwise bisect the wider gap beside that rate."""
    if rate := beyond(scores):
        return rate
    best = max(scores, key=scores.__getitem__)
    gaps = [pair for pair in pairwise(sorted(scores)) if best in pair]
    low, high = max(gaps, key=lambda gap: gap[1] / gap[0])
    return math.sqrt(low * high)


def bracket(mean_score: Callable[[int], float], batches: int, target: float) -> list[int]:
    """Return the lengths that were tried: from ``batches``, halve or double until the score crosses the target."""
    lengths, ahead = [batches], mean_score(batches) >= target
    for _ in range(DOUBLINGS):
        lengths.append(lengths[-1] // 2 if ahead else 2 * lengths[-1])
        if (mean_score(lengths[-1]) >= target) != ahead:
            break
    return sorted(lengths)


class Needed(NamedTuple):
    """The batches that reach a target.

    Attributes:
        batches: the estimate, or a bound.
        bound: ``">"`` if the longest run misses the target, ``"≤"`` if the shortest reaches it, and otherwise empty.
        factor: the 95 % interval is from ``batches / factor`` to ``batches * factor``.
    """

    batches: float
    bound: str = ""
    factor: float = 1.0


def needed(scores: Scores, targets: Sequence[float]) -> Needed:
    """Interpolate the mean score over the logarithm of the length, and return where it crosses the mean target.

    The interval is that of the seeds' differences to their own targets there, divided by the slope.
    """
    leads = {
        length: [score - target for score, target in zip(scores[length], targets, strict=True)]
        for length in sorted(scores)
    }
    if fmean(leads[min(leads)]) >= 0:
        return Needed(min(leads), "≤" if any(leads[min(leads)]) else "")
    for short, long in pairwise(leads):
        behind, ahead = fmean(leads[short]), fmean(leads[long])
        if ahead < 0:
            continue
        if not math.isfinite(behind):  # the shorter run has diverged
            return Needed(long, "≤")
        weight = behind / (behind - ahead)
        half = half_interval([a + weight * (b - a) for a, b in zip(leads[short], leads[long], strict=True)]) or 0.0
        return Needed(short * (long / short) ** weight, "", (long / short) ** min(half / (ahead - behind), 10))
    return Needed(max(leads), ">")
