"""Compute how many times the workers' mean bytes the busiest owner of ``lean``'s blocks sends.

    python -m benchmarks.links.owner_balance --workers 32

The counts are the message sizes of one sync of the whole model. Nothing is trained.
"""

import argparse
from collections.abc import Sequence
from math import prod
from statistics import fmean

import torch

from benchmarks.accuracy.problems.images import Images
from benchmarks.links.sizes import MODELS
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row
from lightning_slowmo.algorithms.lean.blocks import assign_owners, blocks_of
from lightning_slowmo.compression import Uniform
from lightning_slowmo.compression.owner_messages import owner_messages


def imbalance(shapes: Sequence[Sequence[int]], workers: int) -> float:
    """Return the busiest worker's bytes over the mean, for parameters of these shapes."""
    parameters = [torch.empty(shape, device="meta") for shape in shapes]
    lengths = tuple(len(block) * p[0].numel() for p in parameters for block in blocks_of(p))
    sizes = owner_messages(Uniform(3), lengths, assign_owners(lengths, workers), workers, torch.float32).sizes
    sent = [sum(sizes) - own + (workers - 1) * own for own in sizes]  # the reduce-scatter, and the all-gather
    return max(sent) / fmean(sent)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print one line per model."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=32)
    add_out_argument(parser, "owner_balance")
    given = parser.parse_args(arguments)
    if given.workers < 2:
        parser.error("--workers must be at least 2: a single worker sends nothing.")
    models = MODELS | {"images": [tuple(p.shape) for p in Images("").initial(seed=0)]}
    with printed_table(["model"], ["parameters", "busiest owner ÷ mean"]) as print_row:
        for name, shapes in models.items():
            size, ratio = sum(map(prod, shapes)), imbalance(shapes, given.workers)
            append_row(given.out, {"model": name, "parameters": size, "workers": given.workers, "imbalance": ratio})
            print_row(name, f"{size:,}", f"{ratio:.2f}")


if __name__ == "__main__":
    main()
