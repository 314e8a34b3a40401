"""A property-based comparison with real DDP on two processes.

With SGD, ``LocalSGD(sync_every=1)`` is mathematically DDP, so any model must end with the same parameters and buffers.
``slowmo`` and ``lean`` train the same models and then idle, with zero gradients: their workers must converge, and
reinitialized weights must stay in place. ``make faults`` runs thousands of draws::

    python -m tests.oracle.test_against_ddp --seed 0 --count 2000
"""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
import warnings
from collections import Counter
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from tqdm import tqdm

from lightning_slowmo import LocalSGD, SlowMoStrategy
from lightning_slowmo.engine.guard import DivergenceWarning
from tests.harness import LIMIT, run_trainers
from tests.oracle.draws import Draw, Edits, Model, draw
from tests.strategies.models import trainer

INTENDED_DIFFERENCES = {
    "batch-norm statistics": "averaged, where DDP keeps rank 0's; not compared",
    "gradient clipping": "clips each worker's gradient, not the mean; not drawn",
    "a parameter that only some workers use": "the others skip its momentum and weight decay; drawn without these",
    "a buffer that a hook between two steps sets differently on each rank": (
        "is broadcast at the next sync, not at the next forward pass; drawn only before the first batch"
    ),
    "buffers under manual optimization": (
        "are broadcast at each sync, but by Lightning's DDP only once; drawn without updates from the batch"
    ),
    "uneven loaders": "are truncated to the shortest, where DDP hangs; DDP gets the truncated ones",
}
"""Every way in which ``LocalSGD(sync_every=1)`` over SGD is meant to differ from DDP, and how the test treats it."""

BATCH_NORM_STATISTICS = ("norm.running_mean", "norm.running_var")
PRESETS = ("slowmo", "lean")
QUICK = 8
"""Draws in ``make test``."""


def fit(features: Draw, strategy: Any, folder: str, steps: int, idle_from: int | None = None) -> Model:
    """Train for two epochs; with the feature "resume", the second one in a new model and Trainer."""
    checkpoint = None
    for epochs in (1, 2) if "resume" in features else (2,):
        chosen = strategy()
        model = Model(features, dist.get_rank(), steps, not isinstance(chosen, SlowMoStrategy), idle_from)
        settings = {"accumulate_grad_batches": model.accumulation, "limit_val_batches": int("validation" in features)}
        fitting = trainer(2, chosen, max_epochs=epochs, callbacks=[Edits()], **settings)
        fitting.fit(model, ckpt_path=checkpoint)
        if epochs == 1:
            fitting.save_checkpoint(checkpoint := f"{folder}/model.ckpt")
    return model


def gathered(value: Any) -> list[Any]:
    values = [None, None]
    dist.all_gather_object(values, value)
    return values


def differing(first: dict[str, Tensor], second: dict[str, Tensor], tolerance: float) -> list[str]:
    return [name for name, tensor in first.items() if not torch.allclose(tensor, second[name], 0, tolerance)]


def compare_with_ddp(features: Draw, folder: str) -> list[str]:
    ddp = fit(features, lambda: DDPStrategy(find_unused_parameters=True), folder, steps=2)
    local = fit(features, lambda: SlowMoStrategy(LocalSGD(sync_every=1), timeout=20), folder, steps=2)
    (expected, first), (_, second) = gathered((ddp.tensors(), local.tensors()))
    problems = [f"{name} ends differently on the workers" for name in differing(first, second, 0.0)]
    names = [name for name in differing(expected, first, 1e-12) if name not in BATCH_NORM_STATISTICS]
    return problems + [f"{name} differs from DDP's" for name in names]


def check_convergence(features: Draw, folder: str, preset: str) -> list[str]:
    model = fit(features, lambda: SlowMoStrategy(preset, sync_every=3, timeout=20), folder, steps=8, idle_from=4)
    (idle, end), (other_idle, other_end) = gathered((model.latest, model.tensors()))
    apart = [name for name in differing(idle, other_idle, 1e-9) if name not in BATCH_NORM_STATISTICS]
    problems = [f"{name} stays apart by {(idle[name] - other_idle[name]).abs().max():.1e}" for name in apart]
    problems += [f"{name} ends differently on the workers" for name in differing(end, other_end, 0.0)]
    if "reinitialize" in features and (end["head.weight"] - 3 * torch.eye(4)).abs().max() > 0.15:
        problems.append("head.weight does not stay where it was reinitialized")
    return problems


def problems_of(features: Draw, folder: str, preset: str | None) -> list[str]:
    """Collective: run one check, and return what is wrong on any rank, including the guard's warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            found = check_convergence(features, folder, preset) if preset else compare_with_ddp(features, folder)
        except (RuntimeError, ValueError) as error:
            found = [f"{type(error).__name__}: {error}"]
    warned = [str(warning.message) for warning in caught if warning.category is DivergenceWarning]
    early_swap = features.get("swap", ("",))[0] == "on_train_batch_end"  # rightly reported: it precedes the outer step
    found += [text for text in warned if not (early_swap and text.startswith("body.weight was reset"))]
    return sorted(set().union(*gathered(found)))


def search(rank: int, seeds: range, folder: str, every: int, shrink: bool) -> list[tuple[int, str, Draw, list[str]]]:
    """Return the failing draws. Each is compared with DDP, and one in ``every`` also trains with a preset."""
    dist.init_process_group("gloo")
    logging.disable(logging.INFO)
    failures = []
    for seed in tqdm(seeds, unit="draw", disable=bool(rank) or len(seeds) <= QUICK):
        for preset in (None, PRESETS[seed // every % 2]) if seed % every == 0 else (None,):
            features = draw(seed)
            problems = problems_of(features, folder, preset)
            for name in list(features) if problems and shrink else ():
                fewer = {key: value for key, value in features.items() if key != name}
                if remaining := problems_of(fewer, folder, preset):
                    features, problems = fewer, remaining
            if problems:
                failures.append((seed, preset or "local_sgd", features, problems))
    return failures


@pytest.mark.processes
def test_random_models_train_as_with_ddp(tmp_path):
    assert run_trainers(2, search, range(QUICK), str(tmp_path), 2, False)[0] == []


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=0, help="seed of the first draw")
    parser.add_argument("--count", type=int, default=2000, help="number of draws")
    parser.add_argument("--every", type=int, default=1, help="train one in this many draws with slowmo or lean, too")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + options.count)
    with tempfile.TemporaryDirectory() as folder:
        failures = run_trainers(2, search, seeds, folder, options.every, True, limit=LIMIT + 30 * options.count)[0]
    for seed, preset, features, problems in failures:
        print(f"seed {seed}, {preset}, shrunk to {features}: {'; '.join(problems)}")
    kinds = Counter(" + ".join(features) for _, _, features, _ in failures)
    print(f"{options.count} draws, {len(failures)} failures {dict(kinds) or ''}")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
