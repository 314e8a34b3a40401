"""Measure what each preset's syncs compute, for the table ``COMPUTATION`` of ``lightning_slowmo/costs/model.py``.

    python -m benchmarks.compute.sync_cost [--strategies lean qprsgd]

Two simulated workers train on one thread of an idle machine. The times are those of the kernels in use. The passes are
those of the plain kernels, which a GPU runs: a *pass* reads or writes one float32 for each parameter.
"""

import argparse
import os
from collections.abc import Sequence
from typing import Any
from unittest.mock import patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from tqdm import tqdm

from lightning_slowmo import Algorithm
from lightning_slowmo.commands.sync_cost import WORKERS, Trial, measure_cost
from lightning_slowmo.communication.workers import SimulatedWorkers, Workers
from lightning_slowmo.kernels import SWITCH
from lightning_slowmo.presets import SIMULATED


class Traffic(TorchDispatchMode):
    """Counts the bytes that torch's operators read and write."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = func(*args, **(kwargs or {})), func._schema.name
        if not func.is_view and "split" not in name and "empty" not in name:
            written = 0 if "copy_" in name else _size(result) or _size(args[0])  # an in-place foreach returns nothing
            self.bytes += _size(args) + written
        return result


def _size(tree: Any) -> int:
    tensors = (x for x in tree_leaves(tree) if isinstance(x, torch.Tensor))
    return sum(min(x.nbytes, x.untyped_storage().nbytes()) for x in tensors)  # a broadcast tensor is read once


def passes(algorithm: Algorithm, width: int = 256) -> float:
    """Return how often a worker's plain kernels pass over the model in a period."""
    with patch.dict(os.environ, {SWITCH: "plain"}):
        trial, traffic = Trial(algorithm, width, "cpu"), Traffic()
    periods = 4  # some checks run in only a few syncs
    # Simulated workers would add their tensors in place, where processes copy them into a bucket and back.
    with patch.object(SimulatedWorkers, "_average_bucket", Workers._average_bucket):
        for _ in range(periods):
            trial.run_period(lambda: traffic)
    return traffic.bytes / (4 * trial.parameters * WORKERS * periods)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a line of the table for each preset."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.compute.sync_cost",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--strategies", nargs="+", choices=SIMULATED, default=[*SIMULATED], metavar="PRESET")
    names = parser.parse_args(arguments).strategies
    torch.set_num_threads(1)
    for name in tqdm(names, unit="preset"):
        cost, count = measure_cost(SIMULATED[name], "cpu"), passes(SIMULATED[name])
        tqdm.write(f'    "{name}": ({1e3 * cost.per_sync:.1f}, {1e9 * cost.per_parameter:.0f}, {count:.0f}),')


if __name__ == "__main__":
    main()
