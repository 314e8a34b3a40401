"""What a fit tells the user about its syncs: metrics, a closing line, and warnings about the set-up."""

import logging
from collections.abc import Sequence

from lightning_utilities.core.rank_zero import rank_zero_warn
from torch.nn import Module

from lightning_slowmo.communication.byte_counts import all_reduce_bytes
from lightning_slowmo.engine.engine import Engine, SyncReport
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.schedules import shortest
from lightning_slowmo.strategies.lightning.typed_bases import Trainer
lazy from lightning_slowmo.strategies.base import EngineStrategy

NOT_SUMMED = "sync/count", "sync/drift", "sync/drift_cosine", "sync/link_rate"
"""The metrics whose latest value is logged."""


class SyncLog:
    """Logs the syncs of one fit, as the first worker in this process sees them.

    Attributes:
        blocking_steps: the steps since the last sync that ran a blocking collective.
    """

    def __init__(self, strategy: EngineStrategy, trainer: Trainer) -> None:
        self._strategy, self._trainer = strategy, trainer
        self._engine: Engine = strategy.engine
        self._logged, self._warned = self._engine.total, False
        self.blocking_steps: set[int] = set()
        self._has_new_gradients = False
        self._ddp_all_reduces = 0
        if not strategy.options.log_syncs:
            self._engine._keep_times_quiet()

    def after_backward(self) -> None:
        """Note that there are gradients which DDP would all-reduce before the next step."""
        self._has_new_gradients |= not self._strategy.active_worker

    def after_step(self) -> None:
        """Count that all-reduce, once for all optimizers that share a backward pass."""
        self._ddp_all_reduces += self._has_new_gradients
        self._has_new_gradients = False

    def warn_if_nothing_syncs(self) -> None:
        """Warn if there is only one worker, or the run is too short for a sync."""
        trainer, period = self._trainer, shortest(getattr(self._strategy.algorithm, "sync_every", 1))
        steps = trainer.estimated_stepping_batches
        if trainer.fast_dev_run:
            return
        if self._engine.workers.size == 1 and not self._strategy.elastic:
            self._warn_of_single_worker()
        elif 0 < steps < period:
            rank_zero_warn(
                f"This fit has {steps} steps and sync_every is {period}: the workers average their models once, at the "
                "end. Train for longer, or with a smaller sync_every."
            )

    def _warn_of_single_worker(self) -> None:
        parts = [part for runtime in self._engine.runtimes for part in runtime.all_parts()]
        name, sentences = type(self._strategy.algorithm).__name__, ["This fit has one worker, so nothing is averaged."]
        if any(part.passive and part.sgd_share == 1 for part in parts):
            sentences.append(f"{name} then trains exactly as DDP does.")
        elif any(getattr(part, "outer", None) and not part.passive for part in parts):
            sentences.append(f"{name} keeps its outer step, so the result is not DDP's.")
        if self._strategy.workers.node is None:
            sentences.append(
                "Trainer(devices=2) starts two on a machine, and Trainer(num_nodes=2) is for two machines."
            )
        else:
            sentences.append("All processes form this worker: for more, add a machine with Trainer(num_nodes=2).")
        rank_zero_warn(" ".join(sentences))

    def log_syncs(self, final: bool) -> None:
        """Log the sums since the last entry: after every ``log_every_n_steps`` steps with a sync, and after the fit."""
        trainer, total, logged = self._trainer, self._engine.total, self._logged
        step, every = trainer.fit_loop.epoch_loop._batches_that_stepped - final, trainer.log_every_n_steps
        due = every and (step + 1) % every == 0 and not trainer.fit_loop._should_accumulate()
        news = step >= 0 and total != logged if final else due and total.count > logged.count
        if self._strategy.options.log_syncs and every and news:
            metrics, self._logged = sync_metrics(self._engine, logged), total
            for logger in trainer.loggers:
                logger.log_metrics(metrics=metrics, step=step)

    def log_summary(self, steps: list[int], seconds: float) -> None:
        """Log the communication volume and time of a fit, given the step counts at its start and its duration."""
        if not (self._strategy.options.log_syncs and self._strategy.workers.size > 1 and self._strategy.is_global_zero):
            return
        runtimes = self._engine.runtimes
        taken = [runtime.steps - before for runtime, before in zip(runtimes, steps, strict=True)]
        count = max([self._ddp_all_reduces, *taken])  # a module may call backward() without the strategy
        ddp = count * all_reduce_bytes(gradient_bytes(self._trainer.lightning_module), self._engine.workers.size)
        logging.getLogger(self._strategy.package.__name__).info(describe_syncs(self._engine, ddp, seconds))

    def warn_of_blocking_steps(self, runtime: Runtime) -> None:
        """Warn once if most steps of a period ran a blocking collective."""
        if len(self.blocking_steps) * 2 > max(runtime.period, 3) and runtime.period > 1 and not self._warned:
            rank_zero_warn(
                f"In {len(self.blocking_steps)} of {runtime.period} steps between two syncs, workers waited for one "
                "another in an all-reduce of a metric, or of a callback such as SpikeDetection. Keep metrics of "
                "steps local, with SlowMoStrategy(local_metrics=True) or self.log(..., sync_dist=False)."
            )
            self._warned = True
        self.blocking_steps.clear()


def sync_metrics(engine: Engine, logged: SyncReport) -> dict[str, float]:
    """Return the metrics of an engine's syncs since it had these totals."""
    of_runtimes = {name: value for runtime in engine.runtimes for name, value in runtime.metrics().items()}
    return _metrics_since(engine.total, logged) | of_runtimes


def hook_metrics(total: SyncReport, logged: SyncReport) -> dict[str, float]:
    """Return the metrics of the quantized all-reduce, whose workers neither drift nor skip messages."""
    left_out = "sync/drift", "sync/skipped"
    return {name: value for name, value in _metrics_since(total, logged).items() if name not in left_out}


def _metrics_since(total: SyncReport, logged: SyncReport) -> dict[str, float]:
    before = {name: value for name, value in logged.metrics().items() if name not in NOT_SUMMED}
    metrics = {name: value - before.get(name, 0.0) for name, value in total.metrics().items()}
    is_stale = metrics.get("sync/computing_seconds") == 0  # the times of these steps have yet to arrive
    return {name: value for name, value in metrics.items() if not (is_stale and "seconds" in name and value == 0)}


def describe_syncs(engine: Engine, ddp_bytes: float, seconds: float) -> str:
    """Return the line of :func:`describe` for an engine, followed by what its runtimes have to add."""
    fragments = max((getattr(runtime, "fragments", 1) for runtime in engine.runtimes), default=1)
    lines = [describe(engine.total, ddp_bytes, seconds, fragments), *(each.summary() for each in engine.runtimes)]
    return "\n".join(filter(None, lines))


def gradient_bytes(module: Module) -> int:
    """Return the size of the gradients in DDP's all-reduce, which includes those that no optimizer uses."""
    ignored = getattr(module, "_ddp_params_and_buffers_to_ignore", ())
    return sum(p.nbytes for name, p in module.named_parameters() if p.requires_grad and name not in ignored)


def describe_volume(sent: float, ddp_bytes: float) -> str:
    """Compare the bytes that a worker has sent with those that DDP would have sent."""

    def megabytes(count: float) -> str:
        return f"{count / 1e6:.1f}" if count >= 1e6 or not count else f"{count / 1e6:.3g}"

    return f"{megabytes(sent)} MB sent per worker (DDP would have sent {megabytes(ddp_bytes)})"


def _describe_link(workers: Sequence[Sequence[int]]) -> str:
    """Say on which link the quantized all-reduce counts its bytes, given the ranks of each worker.

    Example:
        >>> _describe_link([range(8), range(8, 15)])
        'counted on the link from a node of 8 processes to the other node'
    """
    own, others = len(workers[0]), len(workers) - 1
    if all(len(ranks) == 1 for ranks in workers):
        source, singular, plural = "one process", "process", "processes"
    else:
        source, singular, plural = f"a node of {own} process{'' if own == 1 else 'es'}", "node", "nodes"
    if others == 1:
        return f"counted on the link from {source} to the other {singular}"
    return (
        f"counted on the link from {source} to the {others} other {plural}. "
        "If several of them share a slow link, it carries more: give those the same node="
    )


def describe(total: SyncReport, ddp_bytes: float, seconds: float, fragments: int = 1) -> str:
    """Summarize the syncs of a fit in one line.

    Args:
        total: the totals of one worker's syncs.
        ddp_bytes: the bytes that DDP would have sent in the same steps.
        seconds: the duration of the fit.
        fragments: the number of parts of the model that take turns to sync, at the end of the fit.

    Example:
        >>> describe(SyncReport(21_800_000, 21_800_000, 0.12, 0.01, count=24, largest_drift=0.034), 261_800_000, 4.0)
        '24 syncs, 21.8 MB sent per worker (DDP would have sent 261.8), 3 % of the time in syncs, largest drift 0.034'
    """
    sent = describe_volume(total.bytes_sent, ddp_bytes)
    if not total.count:
        return f"0 syncs, {sent}: the fit ended before its first sync, so train for longer or lower sync_every"
    each = f" (each of one fragment, at the end 1/{fragments} of the model)" if fragments > 1 else ""
    share = ""
    if total.computing_seconds is None:  # otherwise a line of its own has the parts
        share = f"{min(100, 100 * (total.seconds or 0) / seconds):.0f} % of the time in syncs, "
    syncs = "1 sync" if total.count == 1 else f"{total.count} syncs"
    return f"{syncs}{each}, {sent}, {share}largest drift {total.largest_drift:.2g}"
