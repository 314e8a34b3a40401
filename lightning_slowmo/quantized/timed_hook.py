"""What the hooks of DDP and of FSDP2 report of their time."""

from abc import abstractmethod
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from weakref import WeakMethod

import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor

from lightning_slowmo.costs.advice import Setting
from lightning_slowmo.quantized.bucket_all_reduce import BucketAllReduce
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS
from lightning_slowmo.quantized.run_setting import setting_of
from lightning_slowmo.quantized.saved_state import ResumableHook
from lightning_slowmo.runtime.report import SyncReport
from lightning_slowmo.runtime.time_split import TimeSplit


class TimedHook(ResumableHook):
    """A hook of which one all-reduce times the backward passes.

    Attributes:
        _volume: the all-reduces and the bytes so far.
        _timed: the all-reduce that is timed.
    """

    _volume: SyncReport
    _timed: BucketAllReduce | None = None

    @cached_property
    def _time_split(self) -> TimeSplit:
        setting = WeakMethod(self._setting)  # the split runs only within this hook, which must end with its model
        return TimeSplit(lambda: setting()(), logs=dist.get_rank() == 0)  # type: ignore[misc]

    def _measure(self, all_reduce: BucketAllReduce | None) -> None:
        """Collective: time the passes with this all-reduce from now on."""
        if self._timed and self._timed.timer:
            self._timed.timer.close()
        self._timed = all_reduce
        if all_reduce:
            all_reduce.measure(self._time_split)

    @property
    def _report(self) -> SyncReport:
        report = self._time_split.added_to(self._volume)
        if report.rank_wait_seconds is None or report.link_wait_seconds is None:
            return replace(report, seconds=None)
        return replace(report, seconds=report.rank_wait_seconds + report.link_wait_seconds)

    def _explain_time(self) -> None:
        """Log where the time has gone, at the end of training."""
        if self._timed and self._timed.timer:
            self._timed.timer.read()
            self._time_split.explain()
            if self._time_split.logs and not self._volume.count:
                rank_zero_warn(
                    "The quantized all-reduce has never run. If you have trained, the ranks' models now differ: call "
                    "the model through its DDP or FSDP2 wrapper, and outside no_sync() in the last batch of a step."
                )

    @abstractmethod
    def _close(self) -> None:
        """Release the threads and the memory."""

    @property
    @abstractmethod
    def _averaged(self) -> Collection[Tensor]:
        """The parameters whose gradients are all-reduced."""

    @property
    @abstractmethod
    def _touched(self) -> Mapping[Tensor, float]:
        """For each embedding table, the share of its groups that a pass sends."""

    def _setting(self) -> Setting:
        assert self._timed
        name = "quantized_2bit" if self._config.bits == TILE_BITS else "quantized"
        workers = len(self._timed.workers)
        return setting_of(name, [*self._averaged], workers, self._optimizers.kinds, self._touched, self._masks.masked)


def report_of(hooks: Sequence[TimedHook]) -> SyncReport:
    """Return the totals of the hooks of several models, which share their time. Each sees only its own waits."""
    reports = [hook._report for hook in hooks]
    total = sum(reports, SyncReport(count=0))
    durations = [each.computing_seconds + (each.seconds or 0.0) for each in reports if each.computing_seconds]
    return replace(total, computing_seconds=max(durations) - (total.seconds or 0.0)) if durations else total
