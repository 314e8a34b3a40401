"""Runs one worker of many under a Trainer. Its peers are stand-ins, whose messages have the right sizes."""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import lightning.pytorch
import torch
from lightning.pytorch.plugins import CheckpointIO
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch import Tensor
from torch.utils._pytree import tree_map_only

from benchmarks.compute.launches import SilentWorkers
from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.communication.transfer import side_stream
from lightning_slowmo.presets import configuration
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from lightning_slowmo.quantized.bucket_all_reduce import piece_numel
from lightning_slowmo.quantized.spans import cut
from lightning_slowmo.strategies.base import EngineStrategy
from lightning_slowmo.strategies.options import Options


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
        self._configure(configuration(algorithm), Options(log_syncs=False, **options))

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


class OneRankOfQuantized(OneRankOfDDP):
    """DDP's buckets, and the quantized all-reduce of each on a side stream, for one of ``size`` workers."""

    def __init__(self, device: torch.device, size: int) -> None:
        super().__init__(device)
        self.size = size

    def post_backward(self, closure_loss: Tensor) -> None:
        parameters = [p for p in self.model.parameters() if p.requires_grad]
        all_reduce, piece = QuantizedAllReduce(Quantized(), parameters), piece_numel(parameters)
        words, on_gpu = all_reduce.draw(0, 0, self.root_device), self.root_device.type == "cuda"
        with torch.cuda.stream(side_stream(self.root_device)) if on_gpu else nullcontext():
            for p, bucket in zip(parameters, self.buckets, strict=True):
                for spans in cut(all_reduce.spans([p]), piece):
                    all_reduce.average(bucket.view(-1), spans, words, SilentPeers(1), SilentPeers(self.size))


@dataclass
class SilentPeers:
    """The peers of the first process in a quantized all-reduce, which send zeros."""

    size: int
    rank: int = 0

    def all_to_all(self, rows: Tensor) -> Tensor:
        return rows.new_zeros(rows.shape)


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
