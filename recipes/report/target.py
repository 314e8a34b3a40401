"""The steps, bytes and estimated time that runs take until a metric reaches a target."""

from dataclasses import dataclass, field, replace
from math import isfinite

from recipes.report import search
from recipes.report.predicted import Network
from recipes.report.runs import PAYLOAD, Group, Problem, Run
from recipes.storage.record import mode_of


@dataclass(frozen=True)
class Cost:
    """What a run has spent at the first logged step at which it reached a target.

    Attributes:
        steps: optimizer steps.
        payload_mb: megabytes of the algorithm's own messages per worker; None if they were not logged.
        seconds: estimated training time on the link; None if there is no estimate.
    """

    steps: int
    payload_mb: float | None
    seconds: float | None


@dataclass(frozen=True)
class Target:
    """A value of a logged metric.

    Attributes:
        metric: the metric's name.
        value: the value to reach.
        mode: ``"max"`` if higher is better, ``"min"`` if lower is.
        network: the link for which time is estimated.
    """

    metric: str
    value: float
    mode: str
    network: Network
    _known: dict[Group, list[Cost]] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __str__(self) -> str:
        """Return the condition, such as ``val/accuracy ≥ 95``."""
        return f"{self.metric} {'≥' if self.mode == 'max' else '≤'} {self.value:.4g}"

    def costs(self, group: Group) -> list[Cost]:
        """Return the costs of a group's runs that reach the target."""
        if group not in self._known:  # each format of a report asks again
            self._known[group] = self._costs(group)
        return [*self._known[group]]

    def _costs(self, group: Group) -> list[Cost]:
        sign, found = 1 if self.mode == "max" else -1, []
        for run in group.runs:
            reached = [step for step, value in _values(run, self.metric).items() if sign * value >= sign * self.value]
            if reached:
                step = min(reached)
                until_then = replace(run, history={each: row for each, row in run.history.items() if each <= step})
                seconds = self.network.elapsed(group, until_then).get(step)
                found.append(Cost(step + 1, run.history[step].get(PAYLOAD), seconds))  # loggers count from 0
        return found


def choose_target(problem: Problem, metric: str, value: float | None, network: Network) -> Target | None:
    """Return the target for a problem's table; None if no run has logged the metric, or there is nothing to compare.

    Args:
        problem: the groups.
        metric: the metric of the training curves.
        value: the value to reach; None for the best value that all runs reach, or in a search its leading rows.
        network: the link for which time is estimated.
    """
    mode = mode_of(metric) or problem.record.mode
    best, worst = (max, min) if mode == "max" else (min, max)
    groups = [group for group in problem.groups if any(_values(run, metric) for run in group.runs)]
    if search.is_search(problem):
        groups = search.leading(groups)
    curves = [values for group in groups for run in group.runs if (values := _values(run, metric))]
    if not curves or (value is None and len(problem.groups) == 1):
        return None
    return Target(metric, worst(best(each.values()) for each in curves) if value is None else value, mode, network)


def _values(run: Run, metric: str) -> dict[int, float]:
    """Return the finite values of a metric during training, by step."""
    rows = ((step, row) for step, row in run.history.items() if step < run.record.steps)
    return {step: row[metric] for step, row in rows if isfinite(row.get(metric, float("nan")))}
