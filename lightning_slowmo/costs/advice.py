"""Chooses the setting that would speed up a run, from the cost model and the run's own measurements."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from lightning_slowmo.costs.model import (
    AT_FIRST,
    EXCHANGES,
    HOOKS,
    IN_BACKGROUND,
    KEPT,
    PEAK,
    RECOMMENDED,
    TRAFFIC,
    costs_on,
    plan,
)

NEGLIGIBLE = 0.1
"""A share of the time, or a gain, below which a run gives no advice."""

FEWER_BYTES = 0.8
"""The share of a run's bytes that an advised setting sends at most. No advice can then lead back to the run's."""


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
        payloads: for each preset that may be advised, the bytes in which it would send this model once.
    """

    name: str
    params: int
    workers: int
    device: Literal["cpu", "gpu"]
    elementwise: bool
    sharded: bool
    steps: int
    payloads: Mapping[str, float]

    @property
    def is_early(self) -> bool:
        """Whether ``lean`` has yet to reach its longest period."""
        return self.steps < AT_FIRST[RECOMMENDED][1]


class Measured(NamedTuple):
    """One step of a run.

    Attributes:
        computing: the seconds for which the slowest process computes, also for its syncs.
        seconds: the duration of the step.
        sent: the bytes that a worker sends.
        bandwidth: the bits per second that the link has reached. Round trips have lowered that, and are not added.
    """

    computing: float
    seconds: float
    sent: float
    bandwidth: float


class _Choice(NamedTuple):
    """A preset in its first stage or in its last, what a user writes for it, and what it costs."""

    name: str
    at_first: bool
    code: str = ""
    price: str = ""


def advice(setting: Setting, step: Measured) -> str:
    """Return a sentence with the most accurate other setting within a tenth of the fastest; empty if there is no need.

    Example:
        >>> payloads = {"quantized": 72e6, "quantized_2bit": 40e6, "lean": 52e6}
        >>> run = Setting("quantized", 135_000_000, 2, "gpu", True, False, 30, payloads)
        >>> advice(run, Measured(computing=1.0, seconds=6.2, sent=72e6, bandwidth=1e8))
        'With strategy="lean", it would be an estimated 6.2 times as fast, for 2.4 GB more memory and perhaps some loss'
    """
    waits_for_link = step.seconds - step.computing > NEGLIGIBLE * step.seconds
    if waits_for_link and (faster := _faster_setting(setting, step)):
        return faster
    if _estimate(setting, step, _Choice("ddp", at_first=False)) <= step.seconds * (1 + NEGLIGIBLE / 2):
        return f"Plain {'FSDP2' if setting.sharded else 'DDP'} would be as fast"
    if waits_for_link:
        return "No other strategy is advised, but a larger batch or gradient accumulation would hide more of the link"
    return ""


def _faster_setting(setting: Setting, step: Measured) -> str:
    sent = step.sent
    if setting.name in setting.payloads:  # a short run's start and end add to its measured bytes
        sent = min(sent, _bytes_per_step(setting, _Choice(setting.name, setting.is_early)))
    choices = [each for each in _choices(setting) if _bytes_per_step(setting, each) <= FEWER_BYTES * sent]
    estimates = {each: _estimate(setting, step, each) for each in choices}
    for choice, seconds in estimates.items():
        if seconds <= min(step.seconds / (1 + NEGLIGIBLE), min(estimates.values()) * (1 + NEGLIGIBLE)):
            gain = step.seconds / seconds
            return f"With {choice.code}, it would be an estimated {gain:.1f} times as fast, for {choice.price}"
    return ""


def _choices(setting: Setting) -> Iterator[_Choice]:
    """Yield the other settings that a run could take, the most accurate first."""
    own_peak = PEAK.get(setting.name, PEAK["ddp"] + KEPT.get(setting.name, 0))
    memory = 4 * setting.params * (PEAK[RECOMMENDED] - own_peak)
    prices = {
        "quantized": "about DDP's loss and memory",
        "quantized_2bit": "no more memory and perhaps 1 to 2 % of the loss",
        RECOMMENDED: f"{_size(memory)} more memory and perhaps some loss",
    }
    suffix = "_fsdp" if setting.sharded else ""
    for name in prices if setting.elementwise else HOOKS[:1]:
        if name != setting.name:
            yield _Choice(name, setting.is_early, f'strategy="{name}{suffix}"', prices[name])
    if setting.name == RECOMMENDED and setting.is_early:
        code = f"sync_every={TRAFFIC[RECOMMENDED][0]}"
        yield _Choice(RECOMMENDED, False, code, "no more memory and probably some loss")


def _size(count: float) -> str:
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"


def _bytes_per_step(setting: Setting, choice: _Choice) -> float:
    every, exchange, per_parameter = TRAFFIC[choice.name]
    if choice.at_first and choice.name in AT_FIRST:
        every = AT_FIRST[choice.name][0]
    _, messages = EXCHANGES[exchange](setting.workers)
    return messages * setting.payloads.get(choice.name, per_parameter * setting.params) / every


def _estimate(setting: Setting, step: Measured, choice: _Choice) -> float:
    """Return the seconds of a step under another setting: its modelled step, scaled as the run's own has to be.

    The model may err in how much of its transfers the run hides, as it does with gradient accumulation. So a setting
    that overlaps in another way is not scaled, and keeps only the wait that the run's bytes cannot explain.
    """
    costs = costs_on(setting.device, setting.params, step=step.computing)

    def modelled(choice: _Choice, computing: float, sent: float) -> float:
        run = setting.params, computing, setting.workers, step.bandwidth, 0.0
        rows = plan(*run, counted={choice.name: sent}, at_first=choice.at_first, costs=costs, names=[choice.name])
        return rows[choice.name]["step"]

    sent = _bytes_per_step(setting, choice)
    if setting.name not in TRAFFIC:
        return modelled(choice, step.computing, sent)
    own = _Choice(setting.name, setting.is_early)
    own_syncs = modelled(own, step.computing, 0.0) - step.computing
    base = max(step.computing - own_syncs, step.computing / 2)  # the syncs' cost is an estimate
    if (choice.name in IN_BACKGROUND) != (own.name in IN_BACKGROUND):
        unexplained = step.seconds - step.computing - 8 * step.sent / step.bandwidth
        return modelled(choice, base, sent) + max(unexplained, 0.0)
    scale = step.seconds / modelled(own, base, step.sent)
    return max(scale * modelled(choice, base, sent), modelled(choice, base, 0.0))
