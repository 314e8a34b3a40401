"""Where the two-phase all-reduces of an overlapped sync run: on a background thread, or on a GPU's side stream."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Protocol

import torch
from torch import Tensor

from lightning_slowmo.communication.background import BackgroundTransfer
from lightning_slowmo.communication.compressed_all_reduce import FirstPhase
from lightning_slowmo.communication.side_stream import SideStreamTransfer
from lightning_slowmo.communication.workers import Workers


class Transfer(Protocol):
    """The all-reduces of one sync, which run concurrently with training.

    Attributes:
        seconds: time from the first launch until the last result was decoded; None if that has not been observed.
    """

    seconds: float | None

    def add(self, first_phase: FirstPhase) -> Callable[[], Tensor]:
        """Add an all-reduce, and return a function that waits for its result. Call that once, after :meth:`start`."""

    def start(self) -> None:
        """Collective: launch the all-reduces that :meth:`add` has not launched."""


def new_transfer(workers: Workers, devices: Collection[torch.device]) -> Transfer | None:
    """Return a transfer for parameters on these devices, or None if the training thread must run the all-reduces.

    GPUs get no thread, because their NCCL groups must all be used from the same one.
    """
    if workers.group is None:  # a single worker, or simulated ones
        return None
    if all(device.type == "cpu" for device in devices):
        return BackgroundTransfer(workers) if workers.lanes else None
    device, *others = devices
    return SideStreamTransfer(workers, device) if device.type == "cuda" and not others else None
