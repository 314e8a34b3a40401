"""Processor time of one step of many simulated workers, against another version of this package.

    python -m benchmarks.simulated_step --against 69998cb
    python -m benchmarks.simulated_step choco_sgd --profile

The model is a softmax regression of MNIST's size with batches of 5, so the time is almost all overhead. --against takes
a git revision (69998cb is version 0.6). Both versions run in processes of their own and alternate, so that other load
on the machine affects them alike.
"""

from __future__ import annotations

import argparse
import cProfile
import io
import multiprocessing
import pstats
import subprocess
import sys
import tarfile
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median

import lightning as L
import torch
from torch.utils.data import DataLoader
from tqdm import tqdm

ROOT = Path(__file__).parents[1]

WARM_UP = 5
"""Steps that are not timed."""


class Softmax(L.LightningModule):
    """A softmax regression that records the processor time at the start of each batch."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(784, 10)
        self.clock: list[float] = []

    def training_step(self, batch: tuple[torch.Tensor, torch.Tensor], batch_idx: int) -> torch.Tensor:
        if batch_idx == len(self.clock):  # the first worker
            self.clock.append(time.process_time())
        return torch.nn.functional.cross_entropy(self.layer(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01)


def measure(preset: str, workers: int, steps: int) -> float:
    """Return the mean processor seconds of a step of all workers."""
    from lightning_slowmo import SimulatedStrategy  # only now: the process has selected its version
    from lightning_slowmo.progress_bar import quiet_lightning

    torch.set_num_threads(1)
    torch.manual_seed(0)
    batches = [(torch.rand(5, 784), torch.randint(10, (5,))) for _ in range(workers * (WARM_UP + steps + 1))]
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    module = Softmax()
    with quiet_lightning():
        strategy = SimulatedStrategy(preset, workers)
        trainer = L.Trainer(strategy=strategy, accelerator="cpu", devices=1, max_epochs=1, **quiet)
        trainer.fit(module, DataLoader(batches, batch_size=None))
    return sum(later - earlier for earlier, later in pairwise(module.clock[WARM_UP:])) / steps


def select_version(folder: str) -> None:
    """Make this process import the package from a folder."""
    sys.path.insert(0, folder)


def unpack(revision: str, folder: str) -> None:
    """Write the package of a git revision into a folder."""
    command = ["git", "archive", revision, "lightning_slowmo"]
    archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True, timeout=60).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("presets", nargs="*", default=["dpsgd", "choco_sgd", "sparq_sgd"])
    parser.add_argument("--against", metavar="REVISION", help="git revision to compare with")
    parser.add_argument("--workers", type=int, default=60)
    parser.add_argument("--steps", type=int, default=20, help="timed steps of a run; a multiple of the sync interval")
    parser.add_argument("--repeats", type=int, default=3, help="runs of each version, of which the median is shown")
    parser.add_argument("--profile", action="store_true", help="print the functions that take the most time instead")
    given = parser.parse_args()
    if given.profile:
        measure(given.presets[0], 2, 1)  # imports
        with cProfile.Profile() as profile:
            for preset in given.presets:
                measure(preset, given.workers, given.steps)
        pstats.Stats(profile).sort_stats("tottime").print_stats(40)
        return
    with ExitStack() as stack:
        folders = [str(ROOT)]
        if given.against:
            folders.append(stack.enter_context(tempfile.TemporaryDirectory()))
            unpack(given.against, folders[1])
        spawn = multiprocessing.get_context("spawn")
        versions = [stack.enter_context(ProcessPoolExecutor(1, spawn, select_version, (f,))) for f in folders]
        for preset in given.presets:
            runs = [
                [version.submit(measure, preset, given.workers, given.steps).result(600) for version in versions]
                for _ in tqdm(range(given.repeats), preset, leave=False, disable=None)
            ]
            now, *before = (1e3 * median(seconds) for seconds in zip(*runs, strict=True))
            versus = f", {before[0]:.1f} ms at {given.against}: ratio {now / before[0]:.2f}" if before else ""
            print(f"{preset}: {now:.1f} ms per step of {given.workers} workers{versus}")


if __name__ == "__main__":
    main()
