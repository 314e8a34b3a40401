"""Metrics of syncs: communication volume, time, and the drift between workers."""

from dataclasses import dataclass
from functools import reduce
from math import dist, hypot
from typing import Any

import torch
from torch import Tensor


class LazyFloat:
    """A dataclass field that may hold a GPU tensor, which is converted to a float only when the field is read.

    This keeps simulated workers on a GPU from synchronizing with the host at each sync.
    """

    def __set_name__(self, _: type, name: str) -> None:
        self.name = name

    def __get__(self, report: Any, _: type) -> float:
        return float(vars(report)[self.name]) if report else 0.0

    def __set__(self, report: Any, value: float | Tensor) -> None:
        vars(report)[self.name] = value


@dataclass(frozen=True)
class SyncReport:
    """The metrics of one sync, or the totals of several.

    Attributes:
        bytes_sent: bytes that this worker has sent.
        bytes_received: bytes that this worker has received.
        seconds: time spent in the sync, including waiting for other workers, but not for queued training kernels.
            Under the quantized strategies it is the time of waiting, and None until that has been measured.
        drift: distance of this worker from the average before the sync, relative to the average's norm, estimated on a
            sample of the parameters. A gossip round has no average, and reports how far it has moved this worker.
        skipped: number of messages that an event trigger has suppressed.
        count: number of syncs.
        largest_drift: the maximum drift over these syncs.
        payload_bytes: the part of ``bytes_sent`` that is the algorithm's own messages, without control messages,
            buffers, the broadcast at the start, and the averages for validation and checkpoints.
        drift_cosine: how far the workers' offsets from the average keep their direction: near 0 with shuffled data, and
            up to 1 if their data differ. It is the largest of all optimizers, and None until it has been measured.
        computing_seconds: the time since the first step in which this process has not waited for others. This and the
            next three are None where they are not measured: for a single sync, and for simulated or elastic workers.
            The three times leave out validations and checkpoints. A wait that cannot be timed counts as computing.
        rank_wait_seconds: the time for which it has waited because another rank has computed longer.
        link_wait_seconds: the rest of its waits.
        link_rate: the bits per second that this worker has sent while transfers were in flight; None if the steps
            hardly wait for them.
    """

    bytes_sent: int = 0
    bytes_received: int = 0
    seconds: float | None = None
    drift: float = LazyFloat()  # type: ignore[assignment]
    skipped: int = 0
    count: int = 1
    largest_drift: float = LazyFloat()  # type: ignore[assignment]
    payload_bytes: int = 0
    drift_cosine: float | None = None
    computing_seconds: float | None = None
    rank_wait_seconds: float | None = None
    link_wait_seconds: float | None = None
    link_rate: float | None = None

    def __add__(self, later: SyncReport) -> SyncReport:
        """Return the totals of two reports, with the later report's drift and rate."""
        drifts = [vars(report)[name] for report in (self, later) for name in ("drift", "largest_drift")]
        return SyncReport(
            self.bytes_sent + later.bytes_sent,
            self.bytes_received + later.bytes_received,
            _sum(self.seconds, later.seconds),
            drifts[2],
            self.skipped + later.skipped,
            self.count + later.count,
            reduce(_maximum, drifts),
            self.payload_bytes + later.payload_bytes,
            later.drift_cosine,
            _sum(self.computing_seconds, later.computing_seconds),
            _sum(self.rank_wait_seconds, later.rank_wait_seconds),
            _sum(self.link_wait_seconds, later.link_wait_seconds),
            later.link_rate or self.link_rate,
        )

    def metrics(self) -> dict[str, float]:
        """Return the report as ``sync/...`` metrics for a logger."""
        known = {name: value for name, value in vars(self).items() if value is not None}
        return {f"sync/{name}": float(value) for name, value in known.items() if name != "largest_drift"}


def _sum(a: float | None, b: float | None) -> float | None:
    return a if b is None else b + (a or 0.0)


def _maximum(a: float | Tensor, b: float | Tensor) -> float | Tensor:
    """Return the larger number without reading a tensor from the GPU."""
    if not isinstance(a, Tensor):
        return b.clamp(min=a) if isinstance(b, Tensor) else max(a, b)
    return torch.maximum(a, b) if isinstance(b, Tensor) else a.clamp(min=b)


def relative_drift(local: Any, mean: Any) -> Any:
    """Return the distance between local values and their average, relative to the average's norm.

    They are tensors or numpy arrays. The result is a tensor if they are on a GPU, and otherwise a float.
    """
    if not isinstance(local, Tensor):
        return dist(local.tolist(), mean.tolist()) / max(hypot(*mean.tolist()), 1e-30)
    drift = (local - mean).norm() / mean.norm().clamp(min=1e-30)
    return drift if drift.is_cuda else float(drift)
