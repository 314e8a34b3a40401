"""The options of ``slowmo-check``. Importing this module does not import torch, so ``--help`` answers at once."""

import argparse
import tempfile
from pathlib import Path
from typing import Literal

from lightning_slowmo.costs.quantities import count

DEFAULT_PRESETS = "slowmo", "lean", "slowmo_osgp", "qprsgd", "quantized"
"""A blocking all-reduce, a compressed one in the background, gossip, a quantized ring, and DDP's quantized hook."""

CONFIRMED = "The limits were chosen on an emulated GPU. Of real ones, only an NVIDIA H200 has confirmed them."


def preset(text: str) -> str:
    """Return the name of a preset whose runs can be repeated; for use as an argument's ``type``."""
    from lightning_slowmo.presets import configuration  # imports torch

    if text.lower() == "quantized_fsdp":
        return text.lower()
    try:
        algorithm = configuration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    if getattr(algorithm, "sync_every", None) == "auto":
        raise argparse.ArgumentTypeError(f"{text} follows the clock, so no two runs are equal. Check lean instead.")
    return text.lower()


def processes(text: str) -> int | Literal["all"]:
    """Parse the number of processes per worker."""
    return "all" if text == "all" else count(text)


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        "slowmo-check",
        description="Verify lightning-slowmo on this machine's GPUs, or on two CPU processes. Under torchrun or srun, "
        "verify it on that job's nodes. With MASTER_ADDR, MASTER_PORT and NODE_RANK, start it on each node.",
        epilog=CONFIRMED,
    )
    add = parser.add_argument
    add("presets", nargs="*", type=preset, default=DEFAULT_PRESETS, metavar="PRESET",
        help=f"the presets to check (default: {' '.join(DEFAULT_PRESETS)})")  # fmt: skip
    add("--processes-per-worker", type=processes, default=1, metavar="N", help="as in the strategy: a number, or all")
    add("--nodes", type=count, metavar="N", help="the number of nodes that are started with NODE_RANK (default: 2)")
    add("--backend", choices=("nccl", "gloo"), help="of blocking collectives (default: nccl on GPUs, else gloo)")
    add(
        "--folder",
        type=Path,
        default=Path(tempfile.gettempdir()),
        help="where to try checkpoints (default: %(default)s)",
    )
    add("--timeout", type=count, default=60, metavar="SECONDS",
        help="the limit of each wait; five times this for a short training run (default: %(default)s)")  # fmt: skip
    return parser
