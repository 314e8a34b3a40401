"""What the hooks of DDP and of FSDP2 report of their time."""

from abc import abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property
from weakref import WeakMethod

import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor

from lightning_slowmo.communication.sharding import is_sharded
from lightning_slowmo.costs.advice import Setting
from lightning_slowmo.costs.model import HOOKS
from lightning_slowmo.quantized.bucket_all_reduce import BucketAllReduce
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS
from lightning_slowmo.quantized.precision import is_elementwise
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
        self._timed = all_reduce
        if all_reduce:
            all_reduce.measure(self._time_split)

    @property
    def _report(self) -> SyncReport:
        report = self._time_split.added_to(self._volume)
        if report.rank_wait_seconds is None or report.link_wait_seconds is None:
            return report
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

    def _setting(self) -> Setting:
        assert self._timed
        return Setting(
            HOOKS[self._config.bits == TILE_BITS],
            sum(p.numel() for p in self._averaged),
            len(self._timed.workers),
            "cpu" if self._timed.device.type == "cpu" else "gpu",
            is_elementwise(self._optimizers.kinds),
            is_sharded(self._averaged),
            steps=0,  # another strategy would start anew
        )


def report_of(hooks: Sequence[TimedHook]) -> SyncReport:
    """Return the totals of the hooks of several models, which share their time. Each sees only its own waits."""
    reports = [hook._report for hook in hooks]
    total = sum(reports, SyncReport(count=0))
    durations = [each.computing_seconds + (each.seconds or 0.0) for each in reports if each.computing_seconds]
    return replace(total, computing_seconds=max(durations) - (total.seconds or 0.0)) if durations else total
