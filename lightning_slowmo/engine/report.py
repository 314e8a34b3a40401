"""What syncs have sent, how long they took, and how far workers were apart."""

from __future__ import annotations

from dataclasses import dataclass
from functools import reduce
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.algorithms.base import Running
from lightning_slowmo.communication.buckets import local_tensor, trainable


class Measured:
    """A number of a report, which may still be on a GPU: it is read when somebody asks for it."""

    def __set_name__(self, _: type, name: str) -> None:
        self.name = name

    def __get__(self, report: Any, _: type) -> float:
        return float(vars(report)[self.name]) if report else 0.0

    def __set__(self, report: Any, value: float | Tensor) -> None:
        vars(report)[self.name] = value


@dataclass(frozen=True)
class SyncReport:
    """What one sync did, or the totals of several.

    Attributes:
        bytes_sent: bytes that this worker has sent.
        bytes_received: bytes that it has received.
        seconds: time spent in the sync, waiting included.
        drift: distance of this worker from the mean before the sync, relative to the norm of the mean; on a sample.
        skipped: messages that a trigger held back.
        count: number of syncs.
        largest_drift: of the syncs that were added up.
    """

    bytes_sent: int = 0
    bytes_received: int = 0
    seconds: float = 0.0
    drift: float = Measured()  # type: ignore[assignment]
    skipped: int = 0
    count: int = 1
    largest_drift: float = Measured()  # type: ignore[assignment]

    def __add__(self, later: SyncReport) -> SyncReport:
        """Add up; the drift is that of the later sync."""
        drifts = [vars(report)[name] for report in (self, later) for name in ("drift", "largest_drift")]
        return SyncReport(
            self.bytes_sent + later.bytes_sent,
            self.bytes_received + later.bytes_received,
            self.seconds + later.seconds,
            drifts[2],
            self.skipped + later.skipped,
            self.count + later.count,
            reduce(larger, drifts),
        )

    def metrics(self) -> dict[str, float]:
        """Return the report under the names that are logged."""
        return {f"sync/{name}": float(value) for name, value in vars(self).items() if name != "largest_drift"}


def larger(a: float | Tensor, b: float | Tensor) -> float | Tensor:
    """Return the larger number, on the GPU if one of them is there."""
    if not isinstance(a, Tensor):
        return b.clamp(min=a) if isinstance(b, Tensor) else max(a, b)
    return torch.maximum(a, b) if isinstance(b, Tensor) else a.clamp(min=b)


def relative_drift(own: Tensor, mean: Tensor) -> Any:
    """How far a worker is from the mean, relative to its norm."""
    drift = (own - mean).norm() / mean.norm().clamp(min=1e-30)
    return drift if drift.is_cuda else float(drift)


def sample(runtime: Running) -> Tensor:
    """Some elements of some parameters, from which the drift is computed."""
    parameters = [p for group in trainable(runtime.optimizer) for p in group if p.numel()]
    chosen = [torch.atleast_1d(local_tensor(p)) for p in parameters[:: len(parameters) // 32 + 1]]
    rows = [x[:: len(x) // 8 + 1].flatten() for x in chosen]  # to flatten all of x would copy channels_last tensors
    device = chosen[0].device if chosen else None
    return torch.cat([torch.zeros(1, device=device), *(row[:: row.numel() // 64 + 1].to(device) for row in rows)])


def some(runtime: Running) -> Tensor:
    """24 numbers of a sample, on the CPU, which workers can tell one another."""
    own = sample(runtime).double().cpu()
    own = own[:: len(own) // 24 + 1]
    return torch.nn.functional.pad(own, (0, 24 - len(own)))
