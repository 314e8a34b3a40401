"""Measure the peak memory over the life of a Trainer, beside DDP, in float32 copies of GPT-2's parameters.

    python -m benchmarks.memory --device gpu [--models float32] [--workers 2] [--strategies ddp lean+offload]
    python -m benchmarks.memory --device cpu --shrink 2

The model has GPT-2's parameters, fused AdamW and no activations. It trains, validates, saves and ends, and a second
Trainer resumes it. ``qlora`` is the pretrained GPT-2 in 4 bits with LoRA; it needs bitsandbytes and ``--device cpu``.

On the CPU, the peak is the process's resident memory without mapped files. Two workers are real processes, which must
resume exactly. Otherwise one worker runs among stand-ins, and DDP is training alone plus its gradient buckets. The GPU
is emulated: its figures are **estimates** from the sizes of the live tensors, without the allocator's fragmentation.

On a resume, each process maps its per-worker file. The kernel can drop those pages at any time, but ``top`` counts them
until training continues.
"""

import argparse
from collections.abc import Sequence
from dataclasses import asdict
from itertools import product

from tqdm import tqdm

from benchmarks.hosts import processes
from benchmarks.memory.life import PHASES, Setting, measure
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row

MODELS = "float32", "bf16-true", "lora"
STRATEGIES = {
    "cpu": ("ddp", "quantized", "slowmo", "lean"),
    "gpu": ("ddp", "quantized", "slowmo", "lean", "slowmo+offload", "lean+offload"),
}


def main(arguments: Sequence[str] | None = None) -> None:
    """Print one row per model, number of workers and strategy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", choices=STRATEGIES, default="gpu")
    parser.add_argument("--models", nargs="+", choices=(*MODELS, "qlora"), default=MODELS)
    parser.add_argument("--workers", nargs="+", type=int, default=(2, 16))
    parser.add_argument("--strategies", nargs="+", help="ddp or presets; NAME+offload offloads the slow state")
    parser.add_argument("--shrink", type=int, default=1, help="divides every dimension of the parameters")
    add_out_argument(parser, "peaks")
    given = parser.parse_args(arguments)
    if "qlora" in given.models and given.device != "cpu":
        parser.error("bitsandbytes does not run on the emulated GPU: add --device cpu.")
    rows = [*product(given.models, given.workers, given.strategies or STRATEGIES[given.device])]
    columns = *PHASES, "all", "disk"  # only real processes write whole checkpoints
    with printed_table(["model", "strategy"], ["workers", *columns]) as print_row:
        for model, workers, strategy in tqdm(rows, leave=False, disable=None):
            setting = Setting(given.device, model, workers, strategy, given.shrink)
            found = measure(setting)
            append_row(given.out, asdict(setting) | found)
            print_row(model, strategy, workers, *(f"{found[name]:.2f}" if name in found else "" for name in columns))


if __name__ == "__main__":
    processes.preload("benchmarks.memory.life")
    main()
