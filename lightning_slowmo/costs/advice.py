"""Chooses the setting that would speed up a run, from the cost model and the run's own measurements."""

from dataclasses import dataclass
from functools import partial
from typing import Literal

from lightning_slowmo.costs.model import AT_FIRST, HOOKS, RECOMMENDED, TRAFFIC, costs_on, plan

NEGLIGIBLE = 0.1
"""A share of the time, or a gain, below which a run gives no advice."""


@dataclass(frozen=True)
class Setting:
    """What the cost model needs to know of a run.

    Attributes:
        name: its row in the model, if it has one.
        params: the number of trained parameters.
        workers: the number of workers.
        device: the kind of device that computes.
        elementwise: whether all optimizers are known to be elementwise, as 2 bits and ``lean`` need.
        sharded: whether the model is sharded within each worker.
        steps: the optimizer steps so far, on which the period of ``lean`` depends.
    """

    name: str
    params: int
    workers: int
    device: Literal["cpu", "gpu"]
    elementwise: bool
    sharded: bool
    steps: int


def advice(setting: Setting, computing: float, step: float, bandwidth: float) -> str:
    """Return a sentence with the most accurate other setting within a tenth of the fastest; empty if there is no need.

    Args:
        setting: the run.
        computing: the seconds per step for which its slowest process computes, also for its syncs. A setting with
            costlier syncs adds the difference. One with cheaper syncs is not assumed to compute less.
        step: the seconds of a step.
        bandwidth: the bits per second that its link has reached. Round trips have lowered that, and are not added.

    Example:
        >>> advice(Setting("quantized", 135_000_000, 2, "gpu", True, False, 30), 1.0, 6.0, 1e8)
        'With strategy="lean", it would be an estimated 6.0 times as fast'
    """
    name, params = setting.name, setting.params
    costs, at_first = costs_on(setting.device, params, step=computing), setting.steps < AT_FIRST[RECOMMENDED][1]

    def estimate(other: str, at_first: bool = at_first) -> float:
        planned = partial(plan, params, at_first=at_first, costs=costs, bits=4 if setting.elementwise else 8)
        on_free_link = planned(computing, setting.workers, 1e18, 0.0)
        included = min(on_free_link[each]["step"] for each in (name, other)) - computing if name in TRAFFIC else 0.0
        return planned(computing - included, setting.workers, bandwidth, 0.0)[other]["step"]

    if estimate("ddp") <= step * (1 + NEGLIGIBLE / 2):
        return f"Plain {'FSDP2' if setting.sharded else 'DDP'} would be as fast"
    if step - computing <= NEGLIGIBLE * step:
        return ""
    others = [each for each in ([*HOOKS, RECOMMENDED] if setting.elementwise else HOOKS[:1]) if each != name]
    steps = {f'strategy="{each}{"_fsdp" * setting.sharded}"': estimate(each) for each in others}
    if name == RECOMMENDED and at_first:
        steps[f"sync_every={TRAFFIC[name][0]}, which can cost accuracy"] = estimate(name, at_first=False)
    for text, seconds in steps.items():
        if seconds <= min(step / (1 + NEGLIGIBLE), min(steps.values()) * (1 + NEGLIGIBLE)):
            return f"With {text}, it would be an estimated {step / seconds:.1f} times as fast"
    return "No other strategy is advised, but a larger batch or gradient accumulation would hide more of the link"
