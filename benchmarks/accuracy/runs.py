"""The training runs of :mod:`benchmarks.accuracy.side_by_side`, cached on disk, and the learning-rate search."""

import time
from dataclasses import dataclass, replace
from functools import cache, cached_property
from math import isfinite, nan
from pathlib import Path
from statistics import median

from benchmarks.accuracy.problems import Problem
from benchmarks.accuracy.rows import Table, inner_of
from benchmarks.accuracy.stacked import train
from benchmarks.result_rows import append_row
from lightning_slowmo import AllReduce, Quantized
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS
from lightning_slowmo.quantized.spans import spans_of
from recipes.storage.record import Record
from recipes.training.job import versions
from recipes.tune import beyond

MOST_RATES = 8


@dataclass(frozen=True)
class Runs:
    """The runs of a task.

    Attributes:
        task: the name of the task.
        table: the task's problem and strategies.
        data: the path of the data.
        out: the output folder of all runs.
        tuning: the seeds of the learning-rate search; without any, the table's base rate is used.
        command: the command line to record with each run.
    """

    task: str
    table: Table
    data: str
    out: Path
    tuning: tuple[int, ...] = (101,)
    command: str | None = None

    @cached_property
    def problem(self) -> Problem:
        """The task's data and model."""
        return self.table.problem(self.data)

    def with_workers(self, workers: int) -> Runs:
        """Return the runs of the same task with this many workers, each with the same batch size."""
        if workers == self.table.training.workers:
            return self
        table = replace(self.table, training=replace(self.table.training, workers=workers))
        return replace(self, task=f"{self.task}, {workers} workers", table=table)

    def run(self, name: str, rate: float, seed: int, held_out: bool = False) -> Record:
        """Return the record of a run; train it unless a result with the same settings is cached."""
        row, training, measure = self.table.rows[name], self.table.training, self.problem.measure
        algorithm = row.algorithm
        settings = {
            "optimizer": row.inner,
            "optimizer.lr": rate,
            "strategy.algorithm": repr(algorithm),
            "trainer.workers": training.workers,
            "trainer.max_steps": training.steps,
            "data.batch": training.batch,
        }
        kind = "search" if held_out else "runs"
        folder = self.out / kind / self.task / f"{name.replace('/', '_')} at {rate:g}, seed {seed}"
        try:
            record = Record.read(folder)
            if record.settings == settings:
                return record
        except FileNotFoundError:
            pass
        as_one_worker = algorithm == AllReduce()  # equivalent up to rounding, and three times faster
        if as_one_worker:
            training = replace(training, workers=1, batch=training.workers * training.batch)
        start = time.process_time()
        inner = inner_of(row.inner, self.problem)
        outcome = train(self.problem, training, algorithm, inner, rate, seed, held_out)
        seconds = time.process_time() - start
        steps, examples = settings["trainer.max_steps"], len(self.problem.data(held_out)[0][0])
        parameters, n = sum(value.numel() for value in self.problem.initial(seed)), self.table.training.workers
        ring_all_reduce_mb = steps * 2 * (n - 1) / n * 4 * parameters / 1e6
        record = Record(
            experiment=None,
            label=name,
            algorithm=repr(algorithm),
            data=self.task,
            model=type(self.problem).__name__,
            overrides=[f"optimizer={row.inner}", f"optimizer.lr={rate:g}"],
            seed=seed,
            metric=measure.name.replace("test/", "val/") if held_out else measure.name,
            mode="min" if measure.lower else "max",
            value=outcome.rating if isfinite(outcome.rating) else nan,
            steps=steps,
            epochs=training.steps * training.batch * training.workers // examples,
            workers=n,
            seconds=round(seconds, 3),
            ms_per_step=round(1000 * seconds / steps, 3),
            mb_sent=ring_all_reduce_mb if as_one_worker else outcome.mb,
            parameters=parameters,
            versions=_versions(),
            settings=settings,
            command=self.command,
        )
        record.write(folder)
        run = {"task": self.task.partition(",")[0], "workers": n, "steps": steps, "held_out": held_out}
        run |= {"strategy": name, "lr": rate, "value": record.value, "mb_sent": record.mb_sent}
        if outcome.drifts:
            run |= {"median_drift": median(outcome.drifts), "largest_drift": max(outcome.drifts)}
        if outcome.exact_rating is not None:
            run["value_with_exact_end"] = outcome.exact_rating
        if isinstance(algorithm, Quantized) and algorithm.bits == TILE_BITS:
            run["in_tiles"] = share_in_tiles(self.problem)
        append_row(self.out / "tasks.jsonl", run, seed)
        result = f"{record.value:.{measure.digits}f}, {record.mb_sent:.4g} MB"
        print(f"{kind}/{self.task}/{folder.name}: {result}", flush=True)
        return record

    def score(self, name: str, rate: float) -> float:
        """Return the validation score of a learning rate: higher is better, and minus infinity if a run diverged."""
        values = [self.run(name, rate, seed, True).value for seed in self.tuning]
        return self.problem.measure.merit(sum(values) / len(values))

    def base_rate(self, name: str) -> float:
        """Return the learning rate at the centre of a row's search."""
        return self.table.rates[self.table.rows[name].inner]

    def search(self, name: str) -> dict[float, float]:
        """Return scores by learning rate. Start with three rates, and extend the grid while the best is at its edge."""
        centre = self.base_rate(name)
        scores = {rate: self.score(name, rate) for rate in (centre / 2, centre, 2 * centre)}
        while len(scores) < MOST_RATES and (rate := beyond(scores)) is not None:
            scores[rate] = self.score(name, rate)
        return scores

    def rate(self, name: str) -> float:
        """Return the best learning rate for a row, or ``ddp``'s if the row shares it."""
        name = self.table.tuned_row(name)
        if not self.tuning:
            return self.base_rate(name)
        scores = self.search(name)
        return max(scores, key=lambda rate: scores[rate])


def share_in_tiles(problem: Problem) -> float:
    """Return the share of a problem's trained elements that are sent in 2 bits. Embedding tables have none."""
    values, tables = problem.initial(0), getattr(problem, "tables", ())
    spans = [span for i, value in enumerate(values) for span in spans_of(value.contiguous(), 0, 0, i not in tables)]
    return sum(span.length for span in spans if span.is_tiled) / sum(span.length for span in spans)


_versions = cache(versions)
