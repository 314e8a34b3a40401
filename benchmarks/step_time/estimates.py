"""What ``slowmo-plan --device cpu`` estimates for a run."""

from functools import cache

from benchmarks.step_time.models import MODELS
from benchmarks.step_time.timing import END_TO_END, WARM_UP_SHARE, Run
from lightning_slowmo.costs.model import Cost, costs_on, plan

LOOPBACK, LATENCY = 1e10, 2e-4
"""The bandwidth that a free link is taken to have, and the command's default latency."""


@cache
def parameter_count(model: str) -> int:
    """Return the number of a model's parameters."""
    return sum(p.numel() for p in MODELS[model].network().parameters())


def estimate(run: Run, alone: float) -> float | None:
    """Return the seconds per step, given those of training alone; None for a row that the command does not know."""
    if run.model not in MODELS:
        return None
    sharing = run.hosts / run.cores
    per_core = costs_on("cpu", parameter_count(run.model), step=alone / sharing)
    costs = {name: Cost(sharing * each.per_sync, sharing * each.per_parameter) for name, each in per_core.items()}
    link = run.hosts, run.rate or LOOPBACK, LATENCY
    rows = plan(parameter_count(run.model), alone, *link, at_first=run.row == "lean_at_first", costs=costs)
    seconds = {name: row["step"] for name, row in rows.items()}
    if run.row == END_TO_END:
        return WARM_UP_SHARE * seconds["allreduce"] + (1 - WARM_UP_SHARE) * seconds["apmsqueeze"]
    return seconds.get(run.row.removesuffix("_at_first"))
