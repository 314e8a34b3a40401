"""Schedules for the sync interval ``sync_every``, and for the outer momentum."""

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np

from lightning_slowmo.checks import check_integer, check_number
from lightning_slowmo.costs.period_tuner import SHORTEST

NEVER = 2**53
"""The length of a period that lasts until the end of training."""


def steps_to_values(name: str, given: Any, example: str) -> dict[int, Any]:
    """Return a mapping from steps to values, sorted by step and hashable."""
    try:
        pairs = given.items() if isinstance(given, Mapping) else given
        points = Points(sorted((step, value) for step, value in pairs))
    except TypeError, ValueError:
        points = Points()
    if not points:
        raise ValueError(f"{name} must be a mapping such as {example}, got {given!r}.")
    for step in points:
        check_integer(f"a step of {name}", step, least=0)
    return points


class Points(dict[int, Any]):
    """A hashable mapping, for a field of a frozen dataclass. It must not be mutated."""

    __slots__ = ()  # LightningCLI's parser would copy the empty __dict__ instead of the items

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(tuple(self.items()))


class Schedule(ABC):
    """The number of optimizer steps between two syncs, as a function of training progress."""

    @abstractmethod
    def period(self, step: int, rate: float, epoch: int = 0) -> int:
        """Return the length of a period that starts now.

        Args:
            step: optimizer steps so far.
            rate: learning rate of the period's first step, the largest of all parameter groups.
            epoch: index of the current epoch, from 0.
        """

    @property
    @abstractmethod
    def shortest(self) -> int:
        """The length of the shortest period."""

    @property
    def lengths(self) -> Collection[int]:
        """The lengths of all periods, if they are known in advance; otherwise the shortest."""
        return (self.shortest,)

    @property
    def longest(self) -> int:
        """The largest of :attr:`lengths`."""
        return max(self.lengths)


@dataclass(frozen=True)
class Constant(Schedule):
    """The schedule of an integer ``sync_every``."""

    steps: int

    def period(self, step: int, rate: float, epoch: int = 0) -> int:
        """Return ``steps``."""
        return self.steps

    @property
    def shortest(self) -> int:
        """``steps``."""
        return self.steps


@dataclass(frozen=True)
class PostLocal(Schedule):
    """Post-local SGD: average the gradients at every step at first, then take local steps.

    Lin et al., "Don't Use Large Mini-Batches, Use Local SGD", ICLR 2020, https://arxiv.org/abs/1808.07217. After
    ``start`` steps the algorithm starts from the current parameters.

    Args:
        start: optimizer steps with averaged gradients.
        every: optimizer steps between syncs afterwards.

    Raises:
        ValueError: if an argument is out of its range.

    Example::

        LocalSGD(sync_every=PostLocal(start=2000, every=12))
    """

    start: int
    every: int = 12

    def __post_init__(self) -> None:
        check_integer("start", self.start, least=0)
        check_integer("every", self.every)

    def period(self, step: int, rate: float, epoch: int = 0) -> int:
        """Return 1 while gradients are averaged, then ``every``."""
        return 1 if step < self.start else self.every

    @property
    def shortest(self) -> int:
        """``every``."""
        return self.every


@dataclass(frozen=True)
class QSR(Schedule):
    """Quadratic synchronization rule: H = max(base, floor((coefficient / rate)²)), so syncs get rare as rates fall.

    Gu et al., "A Quadratic Synchronization Rule for Distributed Deep Learning", ICLR 2024,
    https://arxiv.org/abs/2310.14423. At a learning rate of 0 the period lasts until training ends.

    Args:
        base: the smallest H, in optimizer steps.
        coefficient: the paper's alpha, in units of the learning rate. H exceeds ``base`` once the rate is below
            ``coefficient / sqrt(base + 1)``; 0 gives a constant H.
        warmup_steps: optimizer steps at the start in which periods have ``warmup_every`` steps.
        warmup_every: H in the warm-up; None is ``base``.

    Raises:
        ValueError: if an argument is out of its range.

    Example::

        SlowMo(sync_every=QSR(base=4, coefficient=0.0175, warmup_steps=10_000))    # for peak rates of about 0.008
    """

    base: int = 4
    coefficient: float = 0.0175
    warmup_steps: int = 0
    warmup_every: int | None = None

    def __post_init__(self) -> None:
        check_integer("base", self.base)
        check_number("coefficient", self.coefficient)
        check_integer("warmup_steps", self.warmup_steps, least=0)
        if self.warmup_every is not None:
            check_integer("warmup_every", self.warmup_every)

    def period(self, step: int, rate: float, epoch: int = 0) -> int:
        """Return H."""
        if step < self.warmup_steps:
            return self.warmup_every or self.base
        ratio = self.coefficient / rate if rate else math.inf if self.coefficient else 0.0
        return max(self.base, int(min(ratio * ratio, NEVER)))

    @property
    def shortest(self) -> int:
        """``base``, or H of the warm-up if that is less."""
        return min(self.base, self.warmup_every or self.base) if self.warmup_steps else self.base


@dataclass(frozen=True)
class Stages(Schedule):
    """A piecewise constant period, by optimizer step or by epoch.

    Args:
        stages: the step or epoch with which each stage begins, one of them 0, and the optimizer steps between syncs in
            it. A period has the length of the stage in which it begins.
        by: ``"step"`` or ``"epoch"``.

    Raises:
        ValueError: if an argument is out of its range.

    Example::

        SlowMo(sync_every=Stages({0: 1, 1000: 4, 5000: 12}))
    """

    stages: Mapping[int, int]
    by: Literal["step", "epoch"] = "step"

    def __post_init__(self) -> None:
        stages = steps_to_values("stages", self.stages, "{0: 1, 1000: 4}")
        for start, every in stages.items():
            check_integer(f"sync_every of the stage that begins at {start}", every)
        if 0 not in stages:
            raise ValueError(f"stages must begin at 0, such as {{0: 1, 1000: 4}}, got {self.stages!r}.")
        if self.by not in ("step", "epoch"):
            raise ValueError(f"by must be 'step' or 'epoch', got {self.by!r}.")
        object.__setattr__(self, "stages", stages)

    def period(self, step: int, rate: float, epoch: int = 0) -> int:
        """Return the period of the current stage."""
        now = epoch if self.by == "epoch" else step
        return [every for start, every in self.stages.items() if start <= now][-1]

    @property
    def shortest(self) -> int:
        """The period of the shortest stage."""
        return min(self.lengths)

    @property
    def lengths(self) -> Collection[int]:
        """The period of each stage."""
        return self.stages.values()


@dataclass(frozen=True)
class Ramp:
    """A momentum that is interpolated linearly between points, and constant before the first and after the last.

    Pier (Fan, Zhang, 2025, https://arxiv.org/abs/2511.17849) warms up and decays DiLoCo's outer momentum in this way.

    Args:
        points: a mapping from optimizer steps to the momentum at that step, in [0, 1).

    Raises:
        ValueError: if there is no point, or one is out of its range.

    Example::

        DiLoCo(outer_momentum=Ramp({0: 0.0, 1000: 0.9, 9000: 0.9, 10_000: 0.5}))    # warm-up, then a decay at the end
    """

    points: Mapping[int, float]

    def __post_init__(self) -> None:
        points = steps_to_values("points", self.points, "{0: 0.0, 1000: 0.9}")
        for step, momentum in points.items():
            check_number(f"the momentum at step {step}", momentum, below=1)
        object.__setattr__(self, "points", points)

    def at(self, step: int) -> float:
        """Return the momentum after an optimizer step, counted from 1."""
        return float(np.interp(step, list(self.points), list(self.points.values())))


def check_momentum(name: str, value: Any) -> None:
    """Raise ValueError unless a value is a number in [0, 1), or a :class:`Ramp`."""
    if not isinstance(value, Ramp):
        check_number(name, value, below=1)


def as_schedule(sync_every: int | Schedule) -> Schedule:
    """Return ``sync_every`` as a schedule."""
    return sync_every if isinstance(sync_every, Schedule) else Constant(sync_every)


def shortest(sync_every: int | Schedule | Literal["auto"]) -> int:
    """Return the smallest number of steps between two syncs; for a measured period, a lower bound."""
    return 1 if sync_every == "auto" else as_schedule(sync_every).shortest


def fragment_count(sync_every: int | Schedule, fragments: int | None) -> int:
    """Return ``fragments``; for None, the number at which one fragment is sent as often as in the shortest stage."""
    if fragments is None and isinstance(sync_every, Stages):
        return sync_every.longest // math.gcd(*sync_every.lengths)
    return 1 if fragments is None else fragments


def with_constant_period(algorithm: Any, first: bool = False) -> Any:
    """Return a configuration with its schedule replaced by the longest period, or by the shortest if ``first``."""
    periods = getattr(algorithm, "sync_every", None)
    if periods == "auto":  # its shortest period
        return replace(algorithm, sync_every=SHORTEST)
    if not isinstance(periods, Schedule):
        return algorithm
    every, changes = periods.shortest if first else periods.longest, {}
    derived = getattr(algorithm, "streamed", False) and algorithm.fragments is None
    if not derived and (fragments := fragment_count(periods, getattr(algorithm, "fragments", 1))) > 1:
        changes["fragments"] = every * fragments // periods.longest  # keeps the interval between two all-reduces
    return replace(algorithm, sync_every=every, **changes)


MOST_FRAGMENTS = 2**16
"""The limit on ``fragments``: an outer loop keeps a list of them."""


def check_sync_every(value: Any, overlap: int = 0, fragments: int = 1) -> None:
    """Raise ValueError unless ``sync_every`` is a period or a schedule that supports ``overlap`` and ``fragments``."""
    if not isinstance(value, Schedule) and (isinstance(value, bool) or not isinstance(value, int) or value < 1):
        raise ValueError(
            "sync_every must be an integer of at least 1, or a schedule: PostLocal(start=2000, every=12), "
            f"QSR(base=4, coefficient=0.0175) or Stages({{0: 1, 1000: 4}}), got {value!r}."
        )
    check_integer("overlap", overlap, least=0)
    check_integer("fragments", fragments)
    if fragments > MOST_FRAGMENTS:
        raise ValueError(f"fragments must be at most {MOST_FRAGMENTS}, got {fragments}.")
    schedule = as_schedule(value)
    between = schedule.shortest
    if fragments > 1:
        if isinstance(value, QSR):
            raise ValueError(
                f"fragments must be 1 with sync_every={value!r}: fragments need periods that are known in advance."
            )
        most, lengths = schedule.longest, schedule.lengths
        between = most // fragments
        if most % fragments or any(length % between for length in lengths):
            shared = math.gcd(*lengths)
            numbers = range(2, min(most, MOST_FRAGMENTS) + 1)
            allowed = [number for number in numbers if most % number == 0 and shared % (most // number) == 0]
            raise ValueError(
                f"fragments must divide sync_every, which is {most}"
                f"{', and the quotient must divide every period' if len(lengths) > 1 else ''}. Valid are {allowed}, "
                f"got {fragments}."
            )
    if overlap > between:
        raise ValueError(f"overlap must be at most the {between} steps between two syncs, got {overlap}.")


def momentum_warmup(momentum: float, every: int | Schedule) -> Ramp:
    """Return an outer momentum that warms up linearly over 100 syncs.

    Full outer momentum early in training hurts on top of inner momentum, unless the latter is reset at each sync.
    """
    start = every.start if isinstance(every, PostLocal) else 0
    return Ramp({start: 0.0, start + 100 * shortest(every): momentum})


def split_ramp(momentum: float | Ramp) -> tuple[float, Ramp | None]:
    """Return a momentum with which to construct the outer optimizer, and its schedule if it has one."""
    return (0.5, momentum) if isinstance(momentum, Ramp) else (momentum, None)
