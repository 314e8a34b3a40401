"""Time a training step on this machine's GPUs: with DDP, its float16 hook, and both kernels of the quantized hook.

    python -m benchmarks.compute.hook_step_time [--model resnet50] [--batch 32]

Each GPU gets a process. On a single GPU, two processes share it and NCCL connects them over the loopback interface.
Without a GPU this does nothing, unless ``--device cpu`` is given.
"""

import argparse
import os
import time
from collections.abc import Sequence
from itertools import product
from statistics import median

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torchvision.models import get_model
from tqdm import tqdm

from benchmarks.hosts.processes import run_trainers
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row
from lightning_slowmo import register_quantized_hook
from lightning_slowmo.kernels import SWITCH
from lightning_slowmo.quantized.ddp_hook import bucket_options

VARIANTS = "ddp", "float16 hook", "quantized", "quantized, plain"
WARM_UP_STEPS = 2
"""DDP rebuilds its buckets after the first step."""


def wrapped(model: torch.nn.Module, variant: str) -> DistributedDataParallel:
    quantized = variant.startswith("quantized")
    ddp = DistributedDataParallel(model, **bucket_options(model, {}) if quantized else {})
    if quantized:
        os.environ[SWITCH] = "plain" if variant.endswith("plain") else ""
        register_quantized_hook(ddp)
    elif variant == "float16 hook":
        ddp.register_comm_hook(None, fp16_compress_hook)
    return ddp


def time_steps(rank: int, given: argparse.Namespace) -> dict[str, list[float]]:
    """Return each variant's seconds per step in each round."""
    device = torch.device("cpu")
    if given.device == "cuda":
        device = torch.device("cuda", rank % torch.cuda.device_count())
        torch.cuda.set_device(device)
        if torch.cuda.device_count() == 1:  # NCCL refuses two ranks of one host on the same GPU
            os.environ.update(NCCL_HOSTID=f"host{rank}", NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1")
    dist.init_process_group(dist.get_default_backend_for_device(device))
    images = torch.randn(given.batch, 3, given.resolution, given.resolution, device=device)
    seconds: dict[str, list[float]] = {variant: [] for variant in VARIANTS}
    for _, variant in tqdm([*product(range(given.rounds), VARIANTS)], leave=False, disable=True if rank else None):
        model = wrapped(get_model(given.model).to(device), variant)
        optimizer = torch.optim.SGD(model.parameters(), 1e-4)
        for steps in WARM_UP_STEPS, given.steps:
            start = time.perf_counter()
            for _ in range(steps):
                optimizer.zero_grad()
                model(images).square().mean().backward()
                optimizer.step()
            torch.get_device_module(device).synchronize()
        seconds[variant].append((time.perf_counter() - start) / given.steps)
    return seconds


def main(arguments: Sequence[str] | None = None) -> None:
    """Store a row per variant and round, and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="resnet50", help="a classifier of torchvision")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    for name, default in {"batch": 32, "resolution": 224, "steps": 20, "rounds": 3}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    add_out_argument(parser, "hook_step_time")
    given = parser.parse_args(arguments)
    if given.device == "cuda" and not torch.cuda.device_count():
        print("No step is timed, because torch finds no GPU.")
        return
    seconds, *_ = run_trainers(max(2, torch.cuda.device_count()), time_steps, given, limit=1800)
    with printed_table(["variant"], ["ms per step", "÷ ddp"]) as print_row:
        for variant, rounds in seconds.items():
            for index, each in enumerate(rounds):
                append_row(given.out, {"model": given.model, "variant": variant, "round": index, "seconds": each})
            print_row(variant, f"{1e3 * median(rounds):.1f}", f"{median(rounds) / median(seconds['ddp']):.2f}")


if __name__ == "__main__":
    main()
