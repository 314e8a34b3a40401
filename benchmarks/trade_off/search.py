"""Finds each method's best settings, with the same number of trials for all."""

import math
from collections.abc import Callable, Iterable, Mapping
from itertools import pairwise

from recipes.tune import beyond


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
