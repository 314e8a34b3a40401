"""A property-based comparison with real DDP on two processes.

With SGD, ``LocalSGD(sync_every=1)`` is mathematically DDP, so any model must end with the same parameters and buffers.
``slowmo`` and ``lean`` train the same models and then idle, with zero gradients: their workers must converge, and
reinitialized weights must stay in place. Bystanders, which no gradient reaches, must end as rank 0's own code has made
them, and a stream must start as often as under DDP. Without idling, masks and bounds must hold wherever the model
leaves the loop, and a frozen layer must stay where it was frozen. ``make oracle`` runs hundreds of draws::

    python -m tests.oracle.test_against_ddp --seed 0 --count 2000
"""

import argparse
import logging
import re
import sys
import tempfile
import warnings
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from tqdm import tqdm

import lightning_slowmo
from lightning_slowmo import LocalSGD, SlowMoStrategy
from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from tests.harness import LIMIT, run_trainers
from tests.on_workers import timeout
from tests.oracle.draws import HOOKS, Draw, Edits, KeepsCopy, Model, Recorder, draw
from tests.strategies.models import traces, trainer

INTENDED_DIFFERENCES = {
    "batch-norm statistics": "averaged, where DDP keeps rank 0's; not compared",
    "a submodule's ignore list": "holds, where DDP reads only the outermost one; DDP gets the names there",
    "gradient clipping": "clips each worker's gradient, not the mean; not drawn",
    "a parameter that only some workers use": "the others skip its momentum and weight decay; drawn without these",
    "a buffer that a hook between two steps sets differently on each rank": (
        "is broadcast at the next sync, not at the next forward pass; drawn only before the first batch"
    ),
    "buffers under manual optimization": (
        "are broadcast at each sync, but by Lightning's DDP only once; drawn without updates from the batch"
    ),
    "buffers with broadcast_buffers=False after a resume": "are each worker's own, where DDP loads rank 0's; not drawn",
    "uneven loaders and streams": "are padded up to the longest, where DDP hangs; DDP gets the padding by hand",
    "buffers while rank 0 is idle": "follow the other rank; with buffers, only rank 1's stream is drawn shorter",
    "counters in buffers of an idle rank": "stand still, and catch up at a sync unless they are local; not compared",
    "parameters without gradients": "end as rank 0's on all ranks, where DDP leaves each its own; compared with those",
}
"""Every way in which ``LocalSGD(sync_every=1)`` over SGD is meant to differ from DDP, and how the test treats it."""

BATCH_NORM_STATISTICS = ("norm.running_mean", "norm.running_var")
PACKAGE = Path(lightning_slowmo.__file__).parent
EXPECTED_WARNINGS = re.compile("The workers have .* training batches|The parameters at .* are outside the model")
PRESETS = ("slowmo", "lean")
QUICK = 8
"""Draws in ``make test-integration``."""


def fit(features: Draw, strategy: Any, folder: str, steps: int, idle_from: int | None = None) -> Model:
    """Train for two epochs; with the feature "resume", the second one in a new model and Trainer."""
    checkpoint, expected, seen = None, {}, {}
    for epochs in (1, 2) if "resume" in features else (2,):
        chosen = strategy(**({"broadcast_buffers": False} if "local buffers" in features else {}))
        model = Model(features, dist.get_rank(), steps, not isinstance(chosen, SlowMoStrategy), idle_from)
        settings = {"accumulate_grad_batches": model.accumulation, "limit_val_batches": int("validation" in features)}
        if "logger" in features:
            settings |= {"logger": Recorder(), "log_every_n_steps": features["logger"]}
        callbacks = [Edits(), *[KeepsCopy()] * ("kept copy" in features)]
        fitting = trainer(2, chosen, max_epochs=epochs, callbacks=callbacks, **settings)
        model.expected, model.seen = expected, seen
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


def replicated(features: Draw, model: Model, names: list[str]) -> list[str]:
    """Return those of the names whose tensors all workers must agree on."""
    local = dict(model.named_buffers()) if "local buffers" in features else {}
    return [name for name in names if name not in local]


def takes_idle_steps(features: Draw) -> bool:
    return features.keys() >= {"stream", "uneven"}


def check_logs(features: Draw, model: Model) -> list[str]:
    """Require that the syncs are logged only where the loss is and at the end, and that their sums are the totals."""
    if "logger" not in features:
        return []
    calls, report = model.trainer.logger.calls, model.trainer.strategy.report
    steps = [step for step, metrics in calls if "sync/count" in metrics][:-1]
    allowed = Counter(step for step, metrics in calls if "loss" in metrics)
    problems = [f"syncs are logged at steps {steps}, the loss at {[*allowed]}"] * bool(Counter(steps) - allowed)
    sent = sum(metrics.get("sync/bytes_sent", 0) for _, metrics in calls)
    return problems + [f"{sent} bytes are logged, and {report.bytes_sent} sent"] * (sent != report.bytes_sent)


def compare_with_ddp(features: Draw, folder: str) -> list[str]:
    ddp = fit(features, partial(DDPStrategy, find_unused_parameters=True), folder, steps=2)
    local = fit(features, partial(SlowMoStrategy, LocalSGD(sync_every=1), timeout=timeout()), folder, steps=2)
    (expected, first), (_, second) = gathered((ddp.tensors(), local.tensors()))
    apart = replicated(features, local, differing(first, second, 0.0))
    problems = [f"{name} ends differently on the workers" for name in apart]
    if "local buffers" in features:  # each rank has its own, batch-norm statistics included
        own = {name: ddp.tensors()[name] for name in expected.keys() - replicated(features, ddp, [*expected])}
        names = differing(expected | own, local.tensors(), 1e-12)
        names = [name for name in names if name != "average.n_averaged" or not takes_idle_steps(features)]
    else:
        names = [name for name in differing(expected, first, 1e-12) if name not in BATCH_NORM_STATISTICS]
    problems += [f"{name} differs from DDP's" for name in names]
    touched = differing(ddp.local_parameters(), local.local_parameters(), 1e-12)
    problems += [f"the local {name} differs from DDP's" for name in touched]
    problems += [f"with DDP, {problem}" for problem in ddp.problems]
    if local.stream.passes != ddp.stream.passes:
        problems.append(f"the stream has started {local.stream.passes} times, and {ddp.stream.passes} with DDP")
    for seen in zip(ddp.read, local.read, strict=True):
        problems += [f"a hook reads another {name} than with DDP" for name in differing(*seen, 1e-12)]
    if "pickled" in features:
        extra = (local.traces - ddp.traces) | (traces(local) - traces(ddp))
        problems += [f"the model has a trace: {trace}" for trace in extra]
    return [*problems, *local.problems, *check_logs(features, local)]


def check_convergence(features: Draw, folder: str, preset: str) -> list[str]:
    strategy = partial(SlowMoStrategy, preset, sync_every=3, timeout=timeout())
    model = fit(features, strategy, folder, steps=8, idle_from=4)
    (idle, end, own), (other_idle, other_end, _) = gathered((model.latest, model.tensors(), model.expected))
    local = (*BATCH_NORM_STATISTICS, "average.", "codes")  # they are equal only in the averaged model
    local += ("norm.num_batches_tracked",) * takes_idle_steps(features)  # it lags until the next sync
    apart = [name for name in differing(idle, other_idle, 1e-9) if not name.startswith(local)]
    problems = [
        f"{name} stays apart by {(idle[name] - other_idle[name]).abs().max():.1e}"
        for name in replicated(features, model, apart)
    ]
    unequal = replicated(features, model, differing(end, other_end, 0.0))
    problems += [f"{name} ends differently on the workers" for name in unequal]
    problems += [f"{name} is not what rank 0's own code has made it" for name in differing(own, end, 1e-9)]
    if "reinitialize" in features and (end["head.weight"] - 3 * torch.eye(4)).abs().max() > 0.15:
        problems.append("head.weight does not stay where it was reinitialized")
    return [*problems, *model.problems, *check_logs(features, model)]


def check_constraints(features: Draw, folder: str, preset: str) -> list[str]:
    """Train to the end, so that the workers and their global parameters differ whenever the model is averaged."""
    if not features.keys() & {"mask", "bounds", "freezing"}:
        return []
    model = fit(features, partial(SlowMoStrategy, preset, sync_every=3, timeout=timeout()), folder, steps=7)
    problems = [f"at the end, {text}" for text in model.broken_constraints(*HOOKS)]
    hook, _ = features.get("freezing", (None, None))
    if not (hook == "on_train_batch_end" and "resume" in features):  # lean's first fit then ends with a rounded mean
        first, second = gathered(model.seen)
        means = {name: (first[name] + second[name]) / 2 for name in first}
        problems += [f"{name} has moved since it was frozen" for name in differing(means, model.tensors(), 1e-12)]
    return [*problems, *model.problems]


def check_preset(features: Draw, folder: str, preset: str) -> list[str]:
    return [*check_convergence(features, folder, preset), *check_constraints(features, folder, preset)]


def problems_of(features: Draw, folder: str, preset: str | None) -> list[str]:
    """Collective: run one check, and return what is wrong on any rank, including this package's warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            found = check_preset(features, folder, preset) if preset else compare_with_ddp(features, folder)
        except (RuntimeError, ValueError) as error:
            found = [f"{type(error).__name__}: {error}"]
    caught = [w for w in caught if w.category is not FutureWarning]  # torch's, which name the caller
    ours = (w for w in caught if w.category is DivergenceWarning or Path(w.filename).is_relative_to(PACKAGE))
    warned = [str(warning.message) for warning in ours if not EXPECTED_WARNINGS.match(str(warning.message))]
    if preset and "resume" in features:  # rightly reported: these workers resume equal, and have zero gradients
        warned = [text for text in warned if not text.startswith("All workers have taken the same steps")]
    return sorted(set().union(*gathered(found + warned)))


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
