"""The options of ``slowmo-compare``. This module does not import torch, so ``--help`` answers at once."""

import argparse

from lightning_slowmo.costs.quantities import bandwidth, count, duration, latency


def _seed_count(text: str) -> int:
    """Parse the value of ``--seeds``."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"give a count instead of {text!r}: --seeds 3 --seed 1 runs seeds 1, 2 and 3.")
    return int(text)


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser("slowmo-compare", description="Compare algorithms on your own model and data.")
    add = parser.add_argument
    add("function", metavar="MODULE:FUNCTION", help="a function that returns your LightningModule and its data")
    add("--algorithms", type=lambda text: text.split(","), help="besides ddp (default: quantized,lean,slowmo,qprsgd)")
    add("--monitor", help="a metric that the module logs in validation (default: val_loss)")
    add("--mode", choices=("min", "max"), help="whether lower or higher values are better (default: min)")
    add("--steps", type=count, help="optimizer steps per run (default: 500)")
    add("--workers", type=count, help="number of simulated workers (default: 8)")
    add("--bandwidth", type=bandwidth, help="bandwidth of each worker's link (default: 100mbit)")
    add("--latency", type=latency, help="round-trip time as ping shows it (default: 0.2ms)")
    add("--step-ms", dest="step_seconds", type=duration,
        help="step time of a single worker on your hardware (default: as measured here)")  # fmt: skip
    add("--seeds", type=_seed_count, default=3, help="number of runs per algorithm (default: 3)")
    add("--seed", type=int, default=0, help="the first seed (default: 0)")
    add("--plot", help="file for a plot of the metric against time, such as compare.png; needs matplotlib")
    return parser
