"""Processor time of one sync, in units of the time that copying the model takes.

    python -m benchmarks.sync_compute lean slowmo
    python -m benchmarks.sync_compute lean --workers 4 --profile

The model has the shapes of a GPT of 12 million parameters. Workers are simulated in this process, on one core, and the
time is per worker. A single worker owns all rows, so it is the worst case for algorithms that orthogonalize.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from statistics import median
from typing import Any

import torch

from benchmarks.sizes import MODELS
from lightning_slowmo import Engine, Workers, together
from lightning_slowmo.plan import written


def seconds(function: Callable[[], Any]) -> float:
    """Return the processor time of a call."""
    start = time.process_time()
    function()
    return time.process_time() - start


def measure(text: str, size: int, repeats: int) -> tuple[float, float]:
    """Return the median processor seconds of one worker's sync, and of one copy of the model."""
    algorithm: Any = written(text)
    algorithm = replace(algorithm, sync_every=1, overlap=min(algorithm.overlap_steps, 1), fragments=1)
    shapes, workers = MODELS["gpt2_tenth"], Workers.simulated(size)
    models = [[torch.nn.Parameter(torch.zeros(shape)) for shape in shapes] for _ in workers]
    optimizers = [torch.optim.SGD(model, lr=1e-3) for model in models]
    engines = together(workers, lambda worker: Engine(algorithm, [optimizers[worker.rank]], worker))
    for p in (p for model in models for p in model):
        p.grad = torch.randn_like(p)
    source = torch.cat([p.detach().flatten() for p in models[0]])
    target, syncs, copies = torch.zeros_like(source), [], []
    for _ in range(2 + repeats):
        together(workers, lambda worker: engines[worker.rank].after_backward())
        for optimizer in optimizers:
            optimizer.step()
        syncs.append(seconds(lambda: together(workers, lambda worker: engines[worker.rank].after_step())) / size)
        copies.append(seconds(lambda: target.copy_(source)))
    return median(syncs[2:]), median(copies[2:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("algorithms", nargs="+", help="presets or configurations with an outer loop")
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--profile", action="store_true", help="also print the time of each operator")
    given = parser.parse_args()
    torch.set_num_threads(1)
    for text in given.algorithms:
        with torch.profiler.profile() if given.profile else nullcontext() as profile:
            sync, copy = measure(text, given.workers, given.repeats)
        print(f"{text}: {1e3 * sync:.0f} ms, or {sync / copy:.0f} copies of {1e3 * copy:.1f} ms")
        if profile:
            print(profile.key_averages().table(sort_by="self_cpu_time_total", row_limit=20))


if __name__ == "__main__":
    main()
