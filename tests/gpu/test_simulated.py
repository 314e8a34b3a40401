"""Simulated workers on a GPU against the CPU, and training steps that are captured as CUDA graphs."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_slowmo import Quantized, SimulatedStrategy, SlowMo
from recipes.images import ImageClassifier
from recipes.images.captured import MOST_STREAMS, CapturedObjective
from recipes.images.data import InMemoryImages
from recipes.images.networks import small_cnn
from recipes.training.schedules import constant
from tests.algorithms.presets import configured
from tests.gpu.on_one_card import REAL, on_both_gpus
from tests.strategies.models import distance, numbers, trainer
from tests.strategies.simulated_fits import CASES, fit, loader

WORKERS = 3
TOLERANCE = 1e-9
NAMES = (
    "slowmo",
    "slowmo_sgp",
    "allreduce",
    "dpsgd",
    "bmuf",
    "accumulation",
    "manual",
    "validation in between",
    "clipping",
)
QUICK = "slowmo_sgp", "clipping", "manual", "validation in between"

only_on_a_real_gpu = pytest.mark.parametrize("gpu", [REAL])  # the emulated one captures no graphs


@on_both_gpus
@pytest.mark.parametrize(
    "case", [pytest.param(name, marks=[] if name in QUICK else pytest.mark.slow) for name in NAMES]
)
def test_a_gpu_trains_as_the_cpu_does(gpu, case):
    def run(accelerator):
        strategy = partial(SimulatedStrategy, workers=WORKERS)
        return fit(case, strategy, 1, range(WORKERS), accelerator=accelerator, max_epochs=1)

    runs = [run("cpu")]
    with gpu.present():
        runs.append(run(gpu.accelerator))
    assert distance(runs[0][0], runs[1][0]) < TOLERANCE
    assert runs[0][1] == pytest.approx(runs[1][1], abs=100 * TOLERANCE)
    assert runs[0][2] == runs[1][2]


@on_both_gpus
def test_every_worker_has_a_loss_scale_of_its_own(gpu):
    _, module, _ = CASES["slowmo"]()
    strategy = SimulatedStrategy(configured("slowmo"), WORKERS)
    with gpu.present():
        fitted = trainer(1, strategy, accelerator=gpu.accelerator, max_steps=12, **gpu.float16())
        fitted.fit(module, loader(range(WORKERS)))
    assert fitted.global_step == 12
    assert all(parameter.isfinite().all() for parameter in module.parameters())


class Pictures(InMemoryImages):
    """Noise, of two sizes of batches in training and evaluation."""

    def read(self):
        generator = torch.Generator().manual_seed(0)
        images = torch.randint(256, (240, 3, 8, 8), dtype=torch.uint8, generator=generator)
        labels = torch.randint(10, (240,), generator=generator)
        return {"train_images": images, "train_labels": labels, "test_images": images[:50], "test_labels": labels[:50]}

    def on_after_batch_transfer(self, batch, dataloader_idx):
        images, labels = super().on_after_batch_transfer(batch, dataloader_idx)
        return images.double(), labels


def classify(accelerator, capture, strategy="auto", **options):
    """A fit of a small network in float64, with validation in the middle."""
    torch.manual_seed(0)
    sgd = partial(torch.optim.SGD, lr=0.05, momentum=0.9)
    module = ImageClassifier(small_cnn(width=4), sgd, constant, channels_last=True, capture=capture)
    options = {"precision": "64-true", "max_epochs": 2, "log_every_n_steps": 1} | options
    fitted = trainer(1, strategy, accelerator=accelerator, **options)
    fitted.fit(module, datamodule=Pictures(10, crop=1, flip=True))
    return module, float(fitted.callback_metrics["val/loss"])


@only_on_a_real_gpu
@pytest.mark.parametrize("options", [{}, {"accumulate_grad_batches": 2, "gradient_clip_val": 0.5}])
@pytest.mark.parametrize("workers", [1, 3, MOST_STREAMS + 2])
def test_a_captured_step_trains_as_one_on_the_cpu_does(gpu, workers, options):
    strategies = [SimulatedStrategy(SlowMo(sync_every=3), workers) if workers > 1 else "auto" for _ in range(2)]
    plain = classify("cpu", False, strategies[0], **options)
    captured = classify("gpu", True, strategies[1], **options)
    assert distance(numbers(plain[0]), numbers(captured[0])) < TOLERANCE
    assert plain[1] == pytest.approx(captured[1], abs=100 * TOLERANCE)


@only_on_a_real_gpu
def test_quantized_workers_take_tritons_kernels_and_keep_the_plain_ones_bits(gpu, monkeypatch):
    def run(kernels):
        monkeypatch.setenv("SLOWMO_KERNELS", kernels)
        torch.manual_seed(0)
        network = nn.Sequential(nn.Flatten(), nn.Linear(192, 64), nn.ReLU(), nn.Linear(64, 10))
        module = ImageClassifier(network, partial(torch.optim.SGD, lr=0.05), constant)
        strategy = SimulatedStrategy(Quantized(), WORKERS)
        fitted = trainer(1, strategy, accelerator="gpu", precision="32-true", max_steps=4, limit_val_batches=0)
        fitted.fit(module, DataLoader(TensorDataset(torch.randn(96, 3, 8, 8), torch.randint(10, (96,))), 8))
        pieces = [piece for engine in strategy.engines for piece in engine.runtimes[0]._all_reduce._pieces.values()]
        return [*module.parameters()], {type(piece).__name__ for piece in pieces}

    (plain, plain_kinds), (fused, fused_kinds) = run("plain"), run("triton")
    assert (plain_kinds, fused_kinds) == ({"Piece"}, {"TritonPiece"})
    assert all(map(torch.equal, plain, fused, strict=True))


@only_on_a_real_gpu
def test_a_captured_step_refuses_float16(gpu):
    network = small_cnn(width=4).cuda()
    objective = CapturedObjective(lambda images, labels: nn.functional.cross_entropy(network(images), labels), network)
    batch = torch.randn(4, 3, 8, 8, device="cuda"), torch.zeros(4, dtype=torch.long, device="cuda")
    with pytest.raises(ValueError, match="does not scale losses"), torch.autocast("cuda", torch.float16):
        objective(*batch)
