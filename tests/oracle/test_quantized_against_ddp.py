"""A property-based comparison of ``quantized`` with real DDP on two processes.

The oracle's models have no matrix of a whole group, so they must train exactly as with ``ddp``. Then they get larger
tensors of further kinds, and must have the bits of DDP with the numpy reference as its hook.
``make oracle`` runs more draws::

    python -m tests.oracle.test_quantized_against_ddp --seed 0 --count 200
"""

import argparse
import logging
import random
import sys
import tempfile
import warnings
from functools import partial

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.plugins.precision import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from tqdm import tqdm

from lightning_slowmo import QuantizedStrategy
from tests.harness import LIMIT, run_trainers
from tests.oracle.draws import WIDTH, Edits, Model, draw
from tests.strategies.models import trainer
from tests.strategies.quantized_fits import ReferenceDDP

KINDS = "channels-last", "sparse", "bfloat16", "complex", "unused matrix", "compile", "scaler", "bucket view", "8 bits"

QUICK = 9
"""Draws in ``make test-integration``. Draw i has at least the kind i."""


class WideModel(Model):
    """The oracle's model, with a branch whose tensors are quantized."""

    def __init__(self, features, rank, **options):
        super().__init__(features, rank, **options)
        dtype = torch.bfloat16 if "bfloat16" in features else torch.float32
        self.up, self.down = nn.Linear(WIDTH, 72, dtype=dtype), nn.Linear(72, WIDTH, dtype=dtype)
        self.convolution = nn.Conv2d(8, 8, 3, padding=1, dtype=dtype)
        if "channels-last" in features:
            self.convolution.to(memory_format=torch.channels_last)
        self.rows = nn.Embedding(40, 72, sparse="sparse" in features)
        self.phases = nn.Parameter(torch.randn(3, 72, dtype=torch.complex64 if "complex" in features else None))
        self.rare = nn.Linear(72, 72, dtype=dtype)

    def loss(self, batch):
        dtype, device = self.up.weight.dtype, batch.device
        rows = self.rows(torch.arange(5, device=device) + 3 * self.rank)
        mixed = torch.compile(mix, backend="aot_eager") if "compile" in self.features else mix
        x = mixed(self.up, self.convolution, batch.to(dtype)[:5]) + (rows[: len(batch)] + self.phases.abs().mean(0))
        if "unused matrix" not in self.features or (self.rank + self.step) % 3 == 0:
            x = self.rare(x.to(dtype))
        return super().loss(batch) + self.down(x.to(dtype).tanh()).double().square().mean()


def mix(up, convolution, x):
    return convolution(up(x).view(-1, 8, 3, 3)).flatten(1)


def draw_wide(seed):
    rng = random.Random(f"wide {seed}")
    features = draw(seed) | {kind: True for kind in KINDS if rng.random() < 0.25 or kind == KINDS[seed % len(KINDS)]}
    conflicts = {"sparse": ["momentum"], "scaler": ["own optimizer", "complex", "bfloat16"]}  # also with DDP
    for kind, others in conflicts.items():
        features = {name: value for name, value in features.items() if kind not in features or name not in others}
    return features


def fit(kind, features, strategy, folder):
    """Train for two epochs, and return the parameters and buffers; with the feature "resume", in two fits."""
    checkpoint, options = None, {"find_unused_parameters": True, "gradient_as_bucket_view": "bucket view" in features}
    options |= {"broadcast_buffers": False} if "local buffers" in features else {}
    for epochs in (1, 2) if "resume" in features else (2,):
        model = kind(features, dist.get_rank(), steps=2, for_ddp=True)
        settings = {"accumulate_grad_batches": model.accumulation, "limit_val_batches": int("validation" in features)}
        if "scaler" in features:
            settings["plugins"] = [MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=4.0))]
        fitting = trainer(2, strategy(**options), max_epochs=epochs, callbacks=[Edits()], **settings)
        fitting.fit(model, ckpt_path=checkpoint)
        if epochs == 1:
            fitting.save_checkpoint(checkpoint := f"{folder}/model.ckpt")
    return {name: t.detach().clone() for name, t in (*model.named_parameters(), *model.named_buffers())}


def differences(kind, features, expected, found, folder):
    expected, found = (fit(kind, features, strategy, folder) for strategy in (expected, found))
    return [name for name in expected if not torch.equal(expected[name], found[name])]


def search(rank, seeds, folder):
    """Return the failing draws, each with the tensors that differ."""
    dist.init_process_group("gloo")
    logging.disable(logging.INFO)
    warnings.simplefilter("ignore")
    failures = []
    for seed in tqdm(seeds, unit="draw", disable=bool(rank) or len(seeds) <= QUICK):
        narrow = {name: value for name, value in draw(seed).items() if name != "max_norm"}  # its table fills a group
        wide = draw_wide(seed)
        bits = 8 if "8 bits" in wide else 4
        quantized = partial(QuantizedStrategy, bits, error_feedback=False)  # also under an optimizer of its own
        comparisons = (
            (Model, narrow, DDPStrategy, QuantizedStrategy),
            (WideModel, wide, partial(ReferenceDDP, bits), partial(quantized, bucket_cap_mb=0.001)),
        )
        for comparison in comparisons:
            if names := differences(*comparison, folder):
                failures.append((seed, comparison[1], names))
    return failures


@pytest.mark.processes
def test_random_models_train_as_with_ddp_and_the_reference(tmp_path):
    assert run_trainers(2, search, range(QUICK), str(tmp_path)) == [[], []]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=0, help="seed of the first draw")
    parser.add_argument("--count", type=int, default=200, help="number of draws")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + options.count)
    with tempfile.TemporaryDirectory() as folder:
        first, second = run_trainers(2, search, seeds, folder, limit=LIMIT + 30 * options.count)
    for seed, features, names in first + second:
        print(f"seed {seed}, {features}: {', '.join(names)} differ")
    print(f"{options.count} draws, {len(first + second)} failures")
    sys.exit(bool(first + second))


if __name__ == "__main__":
    main()
