"""Train your own model with several algorithms on this machine, and say which one to use.

``slowmo-compare my_project.train:make --monitor val_loss --bandwidth 100mbit`` calls your function ``make``, which
returns a LightningModule and its data. :func:`compare` does the same from Python.
"""

from __future__ import annotations

import argparse
import sys
import time
import warnings
from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from statistics import fmean, stdev
from typing import Any, Literal

import lightning as L

from lightning_slowmo import quantities
from lightning_slowmo.algorithms.all_reduce import AllReduce
from lightning_slowmo.algorithms.base import Algorithm
from lightning_slowmo.checks import check_integer
from lightning_slowmo.communication.cost_model import HIDDEN, RECOMMENDED, seconds
from lightning_slowmo.communication.workers import SyncError
from lightning_slowmo.presets import configuration
from lightning_slowmo.strategies.simulated import SimulatedStrategy

AS_GOOD = 0.01
"""The largest loss that counts as none, as a share of ``ddp``'s value."""

T95 = (12.71, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)
"""Student's t for intervals of 95 %, from two seeds on; for more than ten the last one, which is a little too wide."""


@dataclass(frozen=True)
class Result:
    """What the trainings with an algorithm came to.

    Attributes:
        curve: the monitored value by optimizer step; the mean of all seeds.
        megabytes: that a worker sent.
        minutes: that a training takes on the link.
        values: the monitored value at the end, by seed.
    """

    curve: Mapping[int, float]
    megabytes: float
    minutes: float
    values: Sequence[float] = ()

    @property
    def value(self) -> float:
        """The monitored value at the end."""
        return self.curve[max(self.curve)]


@dataclass(frozen=True)
class Comparison:
    """What :func:`compare` returns; as text, a table and a line that says what to use.

    Attributes:
        monitor: name of the value that was compared.
        mode: whether less of it is better, or more.
        results: by name, ``ddp`` first.
    """

    monitor: str
    mode: str
    results: Mapping[str, Result]

    def loss(self, name: str) -> tuple[float, float]:
        """By which share of its value an algorithm ends worse than ``ddp``, seed by seed: the mean, ± 95 %."""
        sign, pairs = 1 if self.mode == "min" else -1, (self.results[name], self.results["ddp"])
        ends = [result.values or [result.value] for result in pairs]
        losses = [sign * (own - ddp) / (abs(ddp) or 1) for own, ddp in zip(*ends, strict=True)]
        n = len(losses)
        return fmean(losses), T95[min(n, 10) - 2] * stdev(losses) / n**0.5 if n > 1 else 0.0

    @property
    def best(self) -> str:
        """The fastest that is as good as ``ddp``; if none has shown to be, the fastest that may be; else ``ddp``."""
        as_good, may_be = self._faster
        return [*as_good, *may_be, "ddp"][0]

    @property
    def _faster(self) -> tuple[list[str], list[str]]:
        """Those that save a tenth of the time or more, the fastest first: as good as ``ddp``, and perhaps as good."""
        # The recommended one counts as a tenth faster, so that times which differ by less do not decide.
        order = {name: each.minutes * (0.9 if name == RECOMMENDED else 1) for name, each in self.results.items()}
        faster = [n for n in order if 1.1 * self.results[n].minutes < self.results["ddp"].minutes]
        losses = {name: self.loss(name) for name in sorted(faster, key=lambda name: order[name])}
        as_good = [name for name, (mean, error) in losses.items() if mean + error <= AS_GOOD]
        return as_good, [n for n, (mean, error) in losses.items() if n not in as_good and error and mean <= error]

    def __str__(self) -> str:
        """Return the table and the advice."""
        lines = [f"{'':16}{self.monitor:>14}{'worse, %':>16}{'MB sent':>12}{'minutes':>12}"]
        for name, result in self.results.items():
            mean, error = (100 * part for part in self.loss(name))
            loss = "" if name == "ddp" else f"{mean:.2f} ± {error:.2f}" if error else f"{mean:.2f}"
            lines.append(f"{name:16}{result.value:14.4g}{loss:>16}{result.megabytes:12.4g}{result.minutes:12.3g}")
        ddp, (as_good, may_be), more = self.results["ddp"], self._faster, "compare with more --steps or --seeds"
        faster = ddp.minutes / self.results[self.best].minutes
        if as_good:
            advice = f"Use {self.best}: as good as ddp, and {faster:.1f} times as fast on this link."
        elif may_be:
            advice = (
                f"Begin with {self.best}: {faster:.1f} times as fast as ddp on this link. Whether it is as good is "
            )
            advice += f"open after {max(ddp.curve)} steps and {len(ddp.values)} seeds: {more}."
        else:
            advice = "Stay with ddp: no other was as good and saved a tenth of the time."
        if as_good and may_be and self.results[may_be[0]].minutes < self.results[self.best].minutes:
            advice += f" {may_be[0]} is faster, and may be as good: {more}."
        chance = " One seed was trained, so this may be chance." if len(ddp.values) == 1 else ""
        return "\n".join([*lines, "", advice + chance])

    def plot(self, path: str) -> None:
        """Draw the monitored value over the time on the link; needs matplotlib."""
        from matplotlib.figure import Figure

        figure = Figure(figsize=(7, 4), layout="constrained")
        axes = figure.subplots()
        for name, result in self.results.items():
            minutes = [step * result.minutes / max(result.curve) for step in result.curve]
            axes.plot(minutes, [*result.curve.values()], label=name)
        axes.set(xlabel="minutes on the link", ylabel=self.monitor, xscale="log")
        axes.legend()
        figure.savefig(path)


class Watch(L.Callback):
    """Keeps the monitored value of each validation, and the seconds of training batches after the first validation."""

    def __init__(self, monitor: str) -> None:
        self.monitor, self.curve = monitor, dict[int, float]()
        self.seconds: dict[bool, list[float]] = {False: [], True: []}  # of batches without a sync, and with one

    def on_train_batch_start(self, *_: Any) -> None:
        """Start the clock."""
        self.began = time.perf_counter()

    def on_train_batch_end(self, trainer: L.Trainer, *_: Any) -> None:
        """Stop the clock."""
        self.seconds[trainer.strategy._synced].append(time.perf_counter() - self.began)  # type: ignore[attr-defined]

    @property
    def step(self) -> float:
        """Seconds of a step of all workers, as on a quiet machine: of each kind of step the fastest quarter counts."""
        kinds = [sorted(times) for times in self.seconds.values() if times]
        return sum(len(times) * times[len(times) // 4] for times in kinds) / sum(map(len, kinds))

    def on_validation_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Keep the value.

        Raises:
            ValueError: if it was not logged; lists what was.
        """
        logged = trainer.callback_metrics
        if self.monitor not in logged:
            raise ValueError(f"monitor={self.monitor!r} is not logged in validation. There are: {', '.join(logged)}.")
        if not self.curve:  # the first steps warm up
            self.seconds = {False: [], True: []}
        self.curve[trainer.global_step] = float(logged[self.monitor])


def compare(
    module: L.LightningModule,
    data: Any,
    algorithms: str | Iterable[str] | Mapping[str, Algorithm] = ("lean", "slowmo", "qprsgd"),
    *,
    monitor: str = "val_loss",
    mode: Literal["min", "max"] = "min",
    steps: int = 500,
    workers: int = 8,
    bandwidth: float | str = 1e8,
    latency: float | str = 2e-4,
    step_seconds: float | str | None = None,
    seeds: int = 3,
    seed: int = 0,
    **trainer: Any,
) -> Comparison:
    """Train copies of a model with ``ddp`` and other algorithms. All workers take turns on this machine.

    Args:
        module: your model; it stays as it is.
        data: a LightningDataModule, or a training and a validation loader. Each worker gets whole batches of it.
        algorithms: names of presets, or configurations by names of your choice.
        monitor: a value that the module logs in validation.
        mode: whether less of it is better, or more.
        steps: optimizer steps of each training, rounded up to tens; it is validated ten times.
        workers: how many.
        bandwidth: of each worker's link, in bits a second, or as text such as ``"100mbit"``.
        latency: of a short message, in seconds or as ``"0.2ms"``.
        step_seconds: of one worker alone on your hardware, or as ``"170ms"``; None for what a step takes here.
        seeds: how often each algorithm is trained, with other batches each time.
        seed: the first seed.
        **trainer: further arguments of the Trainer, such as ``gradient_clip_val=1.0``.

    Raises:
        ValueError: if an algorithm is unknown, ``monitor`` is not logged, or a worker has no batch.

    Example::

        print(compare(Classifier(), (train_loader, val_loader), monitor="val_accuracy", mode="max", bandwidth=1e9))
    """
    if isinstance(module, type):
        raise ValueError(f"module must be a LightningModule, not a class: write {module.__name__}().")
    if mode not in ("min", "max"):
        raise ValueError(f"mode must be 'min' or 'max', got {mode!r}.")
    for name, number in {"steps": steps, "workers": workers, "seeds": seeds}.items():
        check_integer(name, number)
    if not isinstance(algorithms, Mapping):
        names = [algorithms] if isinstance(algorithms, str | Algorithm) else list(algorithms)
        if own := [each for each in names if isinstance(each, Algorithm)]:
            raise ValueError(f"Give each configuration a name of your choice: algorithms={{'mine': {own[0]!r}}}.")
        algorithms = {name: configuration(name) for name in names if name != "ddp"}
    rate = quantities.bandwidth(bandwidth) if isinstance(bandwidth, str) else bandwidth
    delay = quantities.latency(latency) if isinstance(latency, str) else latency
    alone = quantities.duration(step_seconds) if isinstance(step_seconds, str) else step_seconds
    every, results, ddp_seconds = -(-steps // 10), dict[str, Result](), 0.0
    options = {"max_steps": 10 * every, "val_check_interval": every, "check_val_every_n_epoch": None}
    quiet = ("logger", "enable_checkpointing", "enable_model_summary")
    options |= {"num_sanity_val_steps": 0, **dict.fromkeys(quiet, False)}
    for name, algorithm in {"ddp": AllReduce(), **algorithms}.items():
        curves = []
        try:
            for number in range(seed, seed + seeds):
                L.seed_everything(number, workers=True, verbose=False)
                watch, strategy, copy = Watch(monitor), SimulatedStrategy(algorithm, workers), deepcopy(module)
                fit = L.Trainer(strategy=strategy, devices=1, callbacks=[watch], **{**options, **trainer})
                fit.fit(copy, *(data if isinstance(data, Sequence) else [data]))
                if not watch.curve:
                    wanted = "a validation loader" if fit.global_step else f"a batch for each of the {workers} workers"
                    raise ValueError(f"The data must have {wanted}: give a training and a validation loader.")
                curves.append(watch.curve)
        except SyncError as error:
            if name == "ddp":
                raise
            warnings.warn(f"{name} is left out. {error}", stacklevel=2)
            continue
        total, made = strategy.engine.total, fit.global_step
        ddp_seconds = ddp_seconds or watch.step
        slower = max(1, watch.step / ddp_seconds)  # by compression and outer steps
        computing = slower * (alone or ddp_seconds / workers)
        hidden = HIDDEN["ddp"] if name == "ddp" else algorithm.overlap_steps
        how = algorithm.messages(workers)[0], made / max(total.count, 1), hidden
        link = sum(p.numel() for p in copy.parameters()), workers, rate, delay
        minutes = made * seconds(computing, total.bytes_sent / made, *how, *link) / 60
        curve = {step: fmean(each[step] for each in curves) for step in watch.curve}
        results[name] = Result(curve, total.bytes_sent / 1e6, minutes, [each[max(each)] for each in curves])
    return Comparison(monitor, mode, results)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command, with the arguments of the process by default."""
    parser = argparse.ArgumentParser("slowmo-compare", description="Compare algorithms on your own model and data.")
    add = parser.add_argument
    add("function", metavar="MODULE:FUNCTION", help="returns your LightningModule and its data")
    add("--algorithms", type=lambda text: text.split(","), help="presets beside ddp, such as lean,slowmo")
    add("--monitor", help="a value that the module logs in validation; val_loss by default")
    add("--mode", choices=("min", "max"), help="whether less of it is better, or more; min by default")
    add("--steps", type=int, help="optimizer steps of each training; 500 by default")
    add("--workers", type=int, help="how many; 8 by default")
    add("--bandwidth", type=quantities.bandwidth, help="of each worker's link; 100mbit by default")
    add("--latency", type=quantities.latency, help="the round trip that ping shows; 0.2ms by default")
    add("--step-ms", dest="step_seconds", type=quantities.duration, help="of one worker alone on your hardware")
    add("--seeds", type=int, help="how often each algorithm is trained; 3 by default")
    add("--seed", type=int, help="the first seed; 0 by default")
    add("--plot", help="a file for a plot, such as compare.png")
    given = {name: value for name, value in vars(parser.parse_args(arguments)).items() if value is not None}
    plot = given.pop("plot", None)
    if plot:
        import matplotlib  # noqa: F401  (if it is missing, say so before the trainings)
    name = given.pop("function")
    try:
        made = quantities.function(name)()
    except quantities.Unreadable as error:
        parser.error(str(error))
    if not isinstance(made, Sequence) or len(made) != 2:
        parser.error(f"{name} must return your LightningModule and its data, got {type(made).__name__}")
    comparison = compare(*made, **given, enable_progress_bar=sys.stdout.isatty())
    print(comparison)
    if plot:
        comparison.plot(plot)


if __name__ == "__main__":
    main()
