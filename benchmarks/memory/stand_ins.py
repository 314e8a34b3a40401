"""Runs one worker of many under a Trainer. Its peers are stand-ins, whose messages have the right sizes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import lightning.pytorch
import torch
from lightning.pytorch.plugins import CheckpointIO
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch import Tensor
from torch.utils._pytree import tree_map_only

from benchmarks.compute.launches import SilentWorkers
from lightning_slowmo.strategies.base import EngineStrategy


class AmongStandIns(SilentWorkers):
    """The first worker. It receives zeros, and its trained parameters differ from those of its peers."""

    def all_gather(self, message: Tensor) -> Callable[[], Tensor]:
        if message.dtype is torch.int64:  # checksums
            return lambda: torch.arange(self.size)[:, None].expand(-1, len(message))
        return super().all_gather(message)

    def _start(self, operation: Any, group: Any, tensors: Sequence[Tensor]) -> Callable[[], None]:
        if tensors[0] is not tensors[-1]:
            tensors[0].zero_()
        return lambda: None


class OneWorker(EngineStrategy, SingleDeviceStrategy):
    """This package's strategy, for one of ``size`` workers."""

    package = lightning.pytorch

    def __init__(self, device: torch.device, algorithm: Any, size: int, **options: Any) -> None:
        super().__init__(device)
        self.size = size
        self._configure(algorithm, log_syncs=False, **options)

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        self.make_engine(trainer, AmongStandIns(None, 0, self.size))


class OneRankOfDDP(SingleDeviceStrategy):
    """Training alone, with the gradient buckets that DDP adds for any number of ranks."""

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        self.buckets = [torch.zeros_like(p) for p in self.model.parameters() if p.requires_grad]

    def teardown(self) -> None:
        super().teardown()
        self.buckets = []


class InHostMemory(CheckpointIO):
    """Keeps the checkpoints of the emulated GPU, whose tensors have no values to write."""

    def __init__(self) -> None:
        self.files: dict[str, Any] = {}

    def save_checkpoint(self, checkpoint: dict[str, Any], path: Any, storage_options: Any = None) -> None:
        self.files[Path(path).name] = tree_map_only(Tensor, Tensor.cpu, checkpoint)

    def load_checkpoint(self, path: Any, map_location: Any = None, weights_only: bool | None = None) -> dict[str, Any]:
        return self.files.pop(Path(path).name)

    def remove_checkpoint(self, path: Any) -> None:
        del self.files[Path(path).name]
