"""Trains the recipes' ``medium_cnn`` on emulated hosts, and notes the time and the accuracy of each validation."""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch import Tensor, nn
from torch.utils.data import DataLoader

from benchmarks.hosts import images
from benchmarks.hosts.contenders import Row, ours
from benchmarks.hosts.network import Network, interface_bytes
from benchmarks.hosts.training import Hosts, Learner, loader_of
from benchmarks.trade_off import methods
from benchmarks.trade_off.methods import ALONE, DEFAULT, PERIOD, Method
from benchmarks.trade_off.tasks import HELD_OUT
from lightning_slowmo import QuantizedStrategy, SlowMo, SlowMoStrategy
from lightning_slowmo.colours import COLOURS
from recipes.images.batches import Batch, Batches, CropAndFlip, TensorBatches
from recipes.images.module import views
from recipes.images.networks import small_cnn
from recipes.training.schedules import cosine

METHODS = methods.METHODS | {
    "quantized": Method({DEFAULT: Row(QuantizedStrategy)}, COLOURS["quantized"]),
    "lean, every 2": Method({DEFAULT: Row(partial(SlowMoStrategy, "lean", sync_every=2))}, "#7FCEB9"),
    "slowmo, streaming": Method({DEFAULT: ours(SlowMo(overlap=2, fragments=4), PERIOD)}, "#EAAE80"),
}
METHODS[ALONE] = replace(METHODS[ALONE], variants={DEFAULT: Row(SingleDeviceStrategy)})  # not even to validate

WARM_UP = 1 / 6
"""The part of a run in which the learning rate rises."""

TOTAL_WEIGHT_DECAY = 6e-3
"""The weight decay times the epochs. A short trial would otherwise favour a higher rate, only to decay as much."""


@dataclass(frozen=True)
class Run:
    """The settings of one run.

    Attributes:
        method: a key of :data:`METHODS`.
        variant: the name of the method's settings.
        lr: the peak learning rate.
        epochs: the length of the run, which its schedule spans.
        batch: the batch size per host.
        width: the channels of the network's first stage.
        rate: the bandwidth of each link, in bits per second.
        seed: the seed of the initial weights, the batches and their augmentation.
        held_out: whether a tenth of the training images replaces the test images.
    """

    method: str
    variant: str
    lr: float
    epochs: int
    batch: int
    width: int
    rate: float
    seed: int
    held_out: bool = False


class Point(NamedTuple):
    """The state of a run at the end of a validation.

    Attributes:
        seconds: the time since its processes were launched.
        steps: the optimizer steps so far.
        lr: the learning rate of the next step.
        loss: the mean training loss since the previous validation.
        accuracy: the accuracy in percent.
        mb_sent: the MB that a host's interface has sent.
    """

    seconds: float
    steps: int
    lr: float
    loss: float
    accuracy: float
    mb_sent: float


class Racer(Learner):
    """Trains with Nesterov momentum and a cosine schedule on shifted and flipped images.

    Args:
        run: the settings.
        rank: this host's rank.
        start: the reading of ``time.monotonic`` at the launch. All emulated hosts have the same clock.

    Attributes:
        points: one for each validation of this host's share of the images.
        average_views: whether to average the logits over shifted and mirrored images, as ``medium_cnn``'s test does.
    """

    def __init__(self, run: Run, rank: int, start: float) -> None:
        torch.manual_seed(run.seed)
        super().__init__(small_cnn(images.CLASSES, run.width, 3, "GELU", 0.2).to(memory_format=torch.channels_last))
        self.lr, self.start, self.sent_before = run.lr, start, interface_bytes()[0]
        self.weight_decay = TOTAL_WEIGHT_DECAY / run.epochs
        self.augment = CropAndFlip(2, True, torch.Generator().manual_seed(1000 * run.seed + rank))
        self.points: list[Point] = []
        self.average_views = False
        self.losses: list[float] = []
        self.hits: list[bool] = []

    def forward(self, inputs: Tensor) -> Tensor:
        return self.network(inputs.contiguous(memory_format=torch.channels_last))

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        pixels, labels = batch
        loss = nn.functional.cross_entropy(self(images.prepare(self.augment(pixels))), labels, label_smoothing=0.1)
        self.losses.append(loss.item())
        return loss

    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        inputs, labels = batch
        logits = sum(map(self, views(inputs))) if self.average_views else self(inputs)
        self.hits += (logits.argmax(1) == labels).tolist()

    def on_validation_end(self) -> None:
        seconds, mb_sent = time.monotonic() - self.start, (interface_bytes()[0] - self.sent_before) / 1e6
        lr = self.trainer.optimizers[0].param_groups[0]["lr"]
        self.points.append(Point(seconds, self.global_step, lr, fmean(self.losses), 100 * fmean(self.hits), mb_sent))
        self.losses, self.hits = [], []

    def on_train_batch_end(self, *_: Any) -> None:
        if self.global_step == self.trainer.max_steps:
            self.trainer.limit_val_batches = 0  # the last validation is of the model that fit() leaves

    def configure_optimizers(self) -> Any:
        matrices = {"params": [p for p in self.parameters() if p.dim() > 1], "weight_decay": self.weight_decay}
        vectors = {"params": [p for p in self.parameters() if p.dim() <= 1]}
        optimizer = torch.optim.SGD([matrices, vectors], self.lr, momentum=0.9, nesterov=True)
        steps = self.trainer.max_steps
        scheduler = cosine(optimizer, total_steps=steps, steps_per_epoch=steps, warmup_epochs=WARM_UP)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


def train(run: Run, network: Network, data: Path) -> list[Point]:
    """Train on the images that a task has saved in ``data``, and return a point for each epoch."""
    network.set_rate(run.rate)
    hosts, folder = Hosts(network.hosts, network, own_cores=True), data / HELD_OUT if run.held_out else data
    hosts.run(_do_nothing, limit=600)  # the first processes would wait for the fork server's imports
    of_hosts = hosts.run(_train_on_host, run, folder, time.monotonic(), limit=600 + 3600 * run.epochs)
    return [_of_all_hosts(points) for points in zip(*of_hosts, strict=True)]


def _do_nothing(hosts: Hosts, rank: int) -> None:
    pass


def _of_all_hosts(points: Sequence[Point]) -> Point:
    """Return the time of the last host, and the means over the hosts."""
    seconds, steps, *others = zip(*points, strict=True)
    return Point(max(seconds), steps[0], *map(fmean, others))


def _train_on_host(hosts: Hosts, rank: int, run: Run, data: Path, start: float) -> list[Point]:
    method, racer = METHODS[run.method], Racer(run, rank, start)
    pixels, labels = torch.load(data / "train.pt", mmap=True)
    sampler = Batches(len(labels), run.batch, rank, hosts.count, shuffle=True, seed=run.seed)
    loader = DataLoader(TensorBatches(pixels, labels), batch_size=None, sampler=sampler)
    validation = loader_of(images.TestShare(data, rank, hosts.count, most=10_000))
    steps = run.epochs * math.ceil(len(sampler) / method.accumulate)
    row = method.variants[run.variant]
    hosts.fit(racer, loader, row, steps, validation=validation, accumulate_grad_batches=method.accumulate)
    racer.eval()
    racer.average_views = not run.held_out
    with torch.no_grad():
        for index, batch in enumerate(validation):
            racer.validation_step(batch, index)
    racer.on_validation_end()
    return racer.points
