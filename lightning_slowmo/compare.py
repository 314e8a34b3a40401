"""Train a model with several algorithms on simulated workers, and recommend one.

``slowmo-compare my_project.train:make --monitor val_loss --bandwidth 100mbit`` calls the function ``make``, which
returns a LightningModule and its data. :func:`compare` does the same from Python.
"""

import sys
import time
import warnings
from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, stdev
from typing import Any, Literal

import lightning as L
from tabulate import tabulate

from lightning_slowmo.algorithms.all_reduce import AllReduce
from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.checks import check_integer
from lightning_slowmo.colours import COLOURS
from lightning_slowmo.commands.compare_options import make_parser
from lightning_slowmo.commands.plot_labels import literal
from lightning_slowmo.commands.progress_bar import RunsProgress, quiet_lightning
from lightning_slowmo.communication.workers import SyncError
from lightning_slowmo.costs import quantities
from lightning_slowmo.costs.model import RECOMMENDED, hidden_by_ddp, hook_buckets, seconds
from lightning_slowmo.presets import configuration
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.strategies.simulated import SimulatedStrategy

AS_GOOD = 0.01
"""The largest degradation that counts as none, as a fraction of ``ddp``'s value."""

T95 = (12.71, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)
"""Student's t for 95 % intervals with 2 to 10 seeds. More seeds use the last value, which is slightly conservative."""


@dataclass(frozen=True)
class Result:
    """The result of one algorithm.

    Attributes:
        curve: the monitored value by optimizer step, averaged over seeds.
        megabytes: the communication volume per worker.
        minutes: the estimated duration of a run on the link.
        values: the final monitored value of each seed.
    """

    curve: Mapping[int, float]
    megabytes: float
    minutes: float
    values: Sequence[float] = ()

    @property
    def value(self) -> float:
        """The final monitored value, averaged over seeds."""
        return self.curve[max(self.curve)]


@dataclass(frozen=True)
class Comparison:
    """The result of :func:`compare`. ``str()`` gives a table and a recommendation.

    Attributes:
        monitor: the name of the compared metric.
        mode: ``"min"`` if lower values are better, ``"max"`` if higher ones are.
        results: the result of each algorithm by name, ``ddp`` first.
        link: the workers and the link for which the minutes are estimated.
    """

    monitor: str
    mode: str
    results: Mapping[str, Result]
    link: str = ""

    def loss(self, name: str) -> tuple[float, float]:
        """Return the relative degradation vs. ``ddp``, paired by seed: its mean and 95 % interval half-width."""
        sign, pairs = 1 if self.mode == "min" else -1, (self.results[name], self.results["ddp"])
        ends = [result.values or [result.value] for result in pairs]
        losses = [sign * (own - ddp) / (abs(ddp) or 1) for own, ddp in zip(*ends, strict=True)]
        n = len(losses)
        return fmean(losses), T95[min(n, 10) - 2] * stdev(losses) / n**0.5 if n > 1 else 0.0

    @property
    def best(self) -> str:
        """The fastest algorithm that is as good as ``ddp``, else the fastest that may be, else ``ddp``."""
        as_good, may_be = self._faster
        return [*as_good, *may_be, "ddp"][0]

    @property
    def _faster(self) -> tuple[list[str], list[str]]:
        """The algorithms that save at least a tenth of the time, fastest first: as good as ``ddp``, and undecided."""
        # The default recommendation counts as a tenth faster, so that smaller differences in time do not decide.
        order = {name: each.minutes * (0.9 if name == RECOMMENDED else 1) for name, each in self.results.items()}
        faster = [n for n in order if 1.1 * self.results[n].minutes < self.results["ddp"].minutes]
        losses = {name: self.loss(name) for name in sorted(faster, key=lambda name: order[name])}
        as_good = [name for name, (mean, error) in losses.items() if mean + error <= AS_GOOD]
        return as_good, [n for n, (mean, error) in losses.items() if n not in as_good and error and mean <= error]

    def __str__(self) -> str:
        """Return the table and the advice."""
        rows = []
        for name, result in self.results.items():
            mean, error = (100 * part for part in self.loss(name))
            loss = "" if name == "ddp" else f"{mean:.2f} ± {error:.2f}" if error else f"{mean:.2f}"
            rows.append([name, f"{result.value:.4g}", loss, f"{result.megabytes:.4g}", f"{result.minutes:.3g}"])
        head = "", self.monitor, "worse, %", "MB sent", "minutes"
        table = tabulate(rows, head, "plain", disable_numparse=True, stralign="right", colalign=["left"])
        ddp, (as_good, may_be), more = self.results["ddp"], self._faster, "compare with more --steps or --seeds"
        faster = ddp.minutes / self.results[self.best].minutes
        if as_good:
            advice = f"Use {self.best}: as good as ddp, and {faster:.1f} times as fast on this link."
        elif may_be:
            advice = (
                f"Begin with {self.best}: {faster:.1f} times as fast as ddp on this link. Whether it is as good is "
                f"undecided after {max(ddp.curve)} steps and {len(ddp.values)} seeds: {more}."
            )
        else:
            advice = "Stay with ddp: no other algorithm was as good and saved a tenth of the time."
        if as_good and may_be and self.results[may_be[0]].minutes < self.results[self.best].minutes:
            advice += f" {may_be[0]} is faster, and may be as good: {more}."
        chance = " Only one seed was trained, so this may be chance." if len(ddp.values) == 1 else ""
        link = f"Minutes are estimated for {self.link}.\n" if self.link else ""
        return f"{table}\n\n{link}{advice}{chance}"

    def plot(self, path: str) -> None:
        """Plot the monitored value against the estimated time on the link; needs matplotlib."""
        from matplotlib.figure import Figure

        figure = Figure(figsize=(7, 4), layout="constrained")
        axes = figure.subplots()
        for name, result in self.results.items():
            minutes = [step * result.minutes / max(result.curve) for step in result.curve]
            axes.plot(minutes, [*result.curve.values()], color=COLOURS.get(name), label=literal(name))
        axes.set(xlabel="minutes on the link", ylabel=literal(self.monitor), xscale="log")
        axes.legend()
        figure.savefig(path)


class Watch(L.Callback):
    """Records the monitored value at each validation, and the step times after the first validation."""

    def __init__(self, monitor: str) -> None:
        self.monitor, self.curve = monitor, dict[int, float]()
        self.seconds: dict[bool, list[float]] = {False: [], True: []}  # by whether the step had a sync

    def on_train_start(self, trainer: L.Trainer, *_: Any) -> None:
        """Start the clock ahead of the strategy's own callback, which applies the outer step."""
        first = L.pytorch.callbacks.LambdaCallback(on_train_batch_start=self._start_clock)
        trainer.callbacks = [first, *trainer.callbacks]  # type: ignore[attr-defined]

    def _start_clock(self, *_: Any) -> None:
        self.began = time.perf_counter()

    def on_train_batch_end(self, trainer: L.Trainer, *_: Any) -> None:
        """Stop the clock."""
        self.seconds[trainer.strategy._synced].append(time.perf_counter() - self.began)  # type: ignore[attr-defined]

    @property
    def step(self) -> float:
        """Seconds per step of all workers. Uses the lower quartile of each kind of step, to discount other load."""
        kinds = [sorted(times) for times in self.seconds.values() if times]
        return sum(len(times) * times[len(times) // 4] for times in kinds) / sum(map(len, kinds))

    def on_validation_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Record the monitored value.

        Raises:
            ValueError: if it was not logged; the message lists the logged metrics.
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
    algorithms: str | Iterable[str] | Mapping[str, Algorithm] = ("quantized", "lean", "slowmo", "qprsgd"),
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
    """Train copies of a model with ``ddp`` and other algorithms, on workers that are simulated in this process.

    Args:
        module: the model, which is not modified.
        data: a LightningDataModule, or a training and a validation loader. Each worker gets whole batches.
        algorithms: names of presets, or a mapping from names of your choice to configurations.
        monitor: a metric that the module logs in validation.
        mode: ``"min"`` if lower values are better, ``"max"`` if higher ones are.
        steps: the optimizer steps per run, rounded up to a multiple of ten; each run is validated ten times.
        workers: the number of simulated workers.
        bandwidth: the bandwidth of each worker's link, in bits per second or as text such as ``"100mbit"``.
        latency: the latency of a short message, in seconds or as text such as ``"0.2ms"``.
        step_seconds: the step time of a single worker on the target hardware, in seconds or as text such as
            ``"170ms"``; None uses the time measured here.
        seeds: the number of runs per algorithm, each with a different data order.
        seed: the first seed.
        **trainer: further arguments of the Trainer, such as ``gradient_clip_val=1.0``. ``enable_progress_bar=False``
            hides the progress display, which shows the current run and the time left for all runs.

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
    candidates, shown = {"ddp": AllReduce(), **algorithms}, trainer.pop("enable_progress_bar", True)
    options = {"max_steps": 10 * every, "val_check_interval": every, "check_val_every_n_epoch": None}
    quiet = ("logger", "enable_checkpointing", "enable_model_summary", "enable_progress_bar")
    options |= {"num_sanity_val_steps": 0, **dict.fromkeys(quiet, False)}
    with quiet_lightning(), RunsProgress(len(candidates) * seeds, 10 * every, disable=not shown) as progress:
        for index, (name, algorithm) in enumerate(candidates.items()):
            curves = []
            try:
                for run, number in enumerate(range(seed, seed + seeds), index * seeds):
                    progress.start_run(run, f"{name}, seed {number}")
                    L.seed_everything(number, workers=True, verbose=False)
                    watch, strategy, copy = Watch(monitor), SimulatedStrategy(algorithm, workers), deepcopy(module)
                    fit = L.Trainer(strategy=strategy, devices=1, callbacks=[watch, progress], **{**options, **trainer})
                    fit.fit(copy, *(data if isinstance(data, Sequence) else [data]))
                    _check_validated(watch, fit.global_step, workers)
                    curves.append(watch.curve)
            except SyncError as error:
                if name == "ddp":
                    raise
                warnings.warn(f"{name} failed and is skipped. {error}", stacklevel=2)
                continue
            total, made = strategy.engine.total, fit.global_step
            ddp_seconds = ddp_seconds or watch.step
            slower = max(1, watch.step / ddp_seconds)  # due to compression and outer steps
            computing = slower * (alone or ddp_seconds / workers)
            params = sum(p.numel() for p in copy.parameters())
            hidden = hidden_by_ddp(params) if name == "ddp" else algorithm.overlap_steps
            how = algorithm.messages(workers)[0], made / max(total.count, 1), hidden
            link = params, workers, rate, delay
            waves = hook_buckets(params) if isinstance(algorithm, Quantized) else None
            minutes = made * seconds(computing, total.bytes_sent / made, *how, *link, waves=waves) / 60
            curve = {step: fmean(each[step] for each in curves) for step in watch.curve}
            results[name] = Result(curve, total.bytes_sent / 1e6, minutes, [each[max(each)] for each in curves])
    return Comparison(monitor, mode, results, f"{workers} workers at {rate / 1e6:g} Mbit/s and {1e3 * delay:g} ms")


def _check_validated(watch: Watch, steps: int, workers: int) -> None:
    """Raise a ValueError that names the cause if a run has ended without a validation."""
    if not watch.curve:
        wanted = "a validation loader" if steps else f"a batch for each of the {workers} workers"
        raise ValueError(f"The data must have {wanted}: pass a training and a validation loader.")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command; ``arguments`` default to ``sys.argv``."""
    parser = make_parser()
    given = {name: value for name, value in vars(parser.parse_args(arguments)).items() if value is not None}
    plot = given.pop("plot", None)
    if plot:
        import matplotlib  # noqa: F401  (fail before training if it is missing)

        if not Path(plot).parent.is_dir():
            parser.error(f"--plot {plot}: create the folder {Path(plot).parent} first.")
    name = given.pop("function")
    L.seed_everything(given["seed"], verbose=False)  # for the initial weights, and a random split of the data
    try:
        factory = quantities.function(name)
        made = factory()
    except quantities.Unreadable as error:
        parser.error(str(error))
    if not isinstance(made, Sequence) or len(made) != 2:
        parser.error(f"{name} must return your LightningModule and its data, got {type(made).__name__}")
    seeds = range(given["seed"], given["seed"] + given["seeds"])
    print(f"Seeds of each algorithm: {', '.join(map(str, seeds))}", file=sys.stderr)
    comparison = compare(*made, **given)
    print(comparison)
    if plot:
        comparison.plot(plot)


if __name__ == "__main__":
    main()
