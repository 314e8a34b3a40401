"""Compare the strategies on the GAN of ``examples/gan.py``, which two processes train on handwritten digits.

    python -m benchmarks.accuracy.gan

A run's value is the mean absolute difference between the pixels of the mean generated image and those of the mean real
one. It shows whether the generator has drifted away from the data, but not how good a single image is. All strategies
have their defaults, and the example's learning rate.
"""

import argparse
from collections.abc import Sequence
from itertools import product

from tqdm import tqdm

from benchmarks.hosts.processes import run_trainers
from benchmarks.result_rows import add_out_argument, append_row

STRATEGIES = "ddp", "quantized", "local_sgd", "slowmo", "lean"


def distances(rank: int, strategy: str, seed: int) -> tuple[float, float]:
    """Train as one of the two processes, and return the distance before and after training."""
    from examples.gan import train

    suffix = "_find_unused_parameters_true" if strategy in ("ddp", "quantized") else ""
    _, before, after = train(strategy + suffix, seed)
    return before, after


def main(arguments: Sequence[str] | None = None) -> None:
    """Print and store a row for each run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--strategies", nargs="+", default=STRATEGIES, help="the Trainer's names of strategies")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3, 4, 5], help="each strategy runs with each")
    add_out_argument(parser, "gan")
    given = parser.parse_args(arguments)
    for seed, strategy in tqdm([*product(given.seeds, given.strategies)], desc="gan"):
        before, after = run_trainers(2, distances, strategy, seed)[0]
        append_row(given.out, {"strategy": strategy, "untrained": before, "value": after}, seed)
        tqdm.write(f"{strategy}, seed {seed}: {before:.3f} before training, {after:.3f} after")


if __name__ == "__main__":
    main()
