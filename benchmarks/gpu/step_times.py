"""Measure step times and peak memory on one GPU, as one of several workers whose peers are its mirror images.

    python -m benchmarks.gpu.step_times [--models gpt2] [--strategies ddp quantized] [--gbit inf 10]

The model, DDP, and this package's kernels, streams and threads are real. A collective returns this process's own data,
after a kernel or a sleep that lasts as long as its bytes need on the link; `inf` is a free link. NCCL's own kernels,
gloo's sockets and stragglers are left out, for all strategies alike. The losses mean nothing.

Each model first trains alone. A row has the median of several timings of whole periods, between which the host does not
wait for the GPU. `lean` is timed in its first 400 steps, and `lean_settled` has the period of a long run.
`quantized_8bit` has error feedback, as `quantized` has under Muon.
"""

import argparse
import gc
import logging
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from math import ceil, inf
from statistics import median

import torch
from tqdm import tqdm

from benchmarks.gpu.card import make_parser, store
from benchmarks.gpu.contenders import ALONE, CONTENDERS, Contender
from benchmarks.gpu.link import Link
from benchmarks.gpu.mirror import mirrored_peers
from benchmarks.gpu.workloads import MODELS, build
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import Row
from lightning_slowmo.costs.quantities import count

LEAD_IN = 2
"""The steps before a rate's timings, in which the host gets ahead of the GPU, and the last rate's transfers end."""


def time_blocks(step: Callable[[], None], steps: int, blocks: int, device: torch.device) -> list[float]:
    """Return the seconds per step in each of some consecutive blocks of steps, as the device sees them."""

    def mark() -> torch.cuda.Event | float:
        if device.type == "cpu":
            return time.perf_counter()
        return torch.cuda.current_stream(device).record_event(torch.cuda.Event(enable_timing=True))

    marks = [mark()]
    for _ in range(blocks):
        for _ in range(steps):
            step()
        marks.append(mark())
    if device.type == "cpu":
        return [(end - start) / steps for start, end in pairwise(marks)]
    torch.cuda.synchronize(device)
    return [start.elapsed_time(end) / 1e3 / steps for start, end in pairwise(marks)]


def measure(given: argparse.Namespace, model: str, contender: Contender, link: Link) -> Iterator[Row]:
    """Yield the measurements of one strategy at each rate."""
    device = given.device
    left_over = release_memory(device)
    work = build(model, device)
    link.gbit = inf
    with contender.training(work) as wrapper:
        taken = 0

        def step() -> None:
            nonlocal taken
            taken += 1
            work.step(wrapper)

        time_blocks(step, contender.warm_up, 1, device)
        (free_seconds,) = time_blocks(step, LEAD_IN, 1, device)
        bytes_per_step = 0.0  # known after the first rate
        for gbit in contender.rates if contender is CONTENDERS[ALONE] else given.gbit or contender.rates:
            link.gbit = gbit
            link_seconds = link.seconds(bytes_per_step)
            if link_seconds * contender.period > given.longest:
                continue
            periods = ceil(given.shortest / (contender.period * max(free_seconds, link_seconds)))
            steps = contender.period * periods
            if device.type == "cuda":
                torch.cuda.reset_peak_memory_stats(device)
            for _ in range(LEAD_IN):
                step()
            sent, host_seconds = link.sent, link.host_seconds
            timings = time_blocks(step, steps, given.repeats, device)
            if taken > contender.last_step:
                raise ValueError(f"The timings must end by step {contender.last_step}: pass fewer rates or repeats.")
            bytes_per_step = (link.sent - sent) / (steps * given.repeats)
            yield {
                "parameters": sum(p.numel() for p in work.model.parameters()),
                "gbit": None if gbit == inf else gbit,
                "seconds": median(timings),
                "timings": timings,
                "steps": steps,
                "bytes_per_step": bytes_per_step,
                "mirror_seconds": (link.host_seconds - host_seconds) / (steps * given.repeats),
                "peak_bytes": torch.cuda.max_memory_allocated(device) - left_over if device.type == "cuda" else None,
                "left_over_bytes": left_over,
            }
        link.gbit = inf


def release_memory(device: torch.device) -> int:
    """Free what the previous strategy has left, and return the bytes that are still allocated on a GPU."""
    gc.collect()
    if device.type == "cpu":
        return 0
    torch.cuda.synchronize(device)
    torch._C._cuda_clearCublasWorkspaces()  # each stream has one
    torch.cuda.empty_cache()
    return torch.cuda.memory_allocated(device)


def measure_model(given: argparse.Namespace, model: str, link: Link, print_row: Callable[..., None]) -> bool:
    """Store and print the rows of a model, and return whether all its strategies have run."""
    alone = None
    passed = True
    for strategy in tqdm([ALONE, *given.strategies], desc=model, leave=False, disable=None):
        try:
            for measured in measure(given, model, CONTENDERS[strategy], link):
                alone = alone or measured["seconds"]
                settings = {"model": model, "strategy": strategy, "workers": given.workers}
                print_row(*cells(store(given, settings | measured | {"alone_seconds": alone})))
        except Exception:
            tqdm.write(f"{strategy} has failed with {model}:\n{traceback.format_exc()}")
            passed = False
            if alone is None:
                break
    return passed


def cells(row: Row) -> list[str]:
    """Return a row of the printed table."""
    return [
        row["model"],
        row["strategy"],
        f"{row['gbit'] or inf:g}",
        f"{1e3 * row['seconds']:.1f}",
        f"{row['seconds'] / row['alone_seconds']:.3f}",
        f"{row['bytes_per_step'] / 1e6:.1f}",
        f"{1e3 * row['mirror_seconds']:.2f}",
        f"{row['peak_bytes'] / 2**30:.2f}" if row["peak_bytes"] else "",
    ]


def main(arguments: Sequence[str] | None = None) -> None:
    """Store a row per model, strategy and rate, and exit with status 1 if a strategy has failed."""
    parser = make_parser("step_times", __doc__)
    strategies = [name for name in CONTENDERS if name != ALONE]
    add = parser.add_argument
    add("--models", nargs="+", choices=MODELS, default=[name for name in MODELS if name != "tiny"])
    add("--strategies", nargs="+", choices=strategies, default=strategies)
    add("--gbit", nargs="+", type=positive, help="the link's rates, falling (default: those that suit each strategy)")
    add("--workers", type=count, default=4, help="default: %(default)s")
    add("--repeats", type=count, default=3, help="timings per row (default: %(default)s)")
    add("--shortest", type=positive, default=0.2, help="the fewest seconds of a timing (default: %(default)s)")
    add("--longest", type=positive, default=1.0, help="skip rates at which a period's bytes take more seconds")
    given = parser.parse_args(arguments)
    logging.disable(logging.INFO)
    warnings.filterwarnings("ignore", "All workers have taken the same steps")  # as mirror images do
    torch.backends.cudnn.benchmark = True
    link = Link(given.device)
    figures = ["Gbit/s", "ms per step", "÷ alone", "MB per step", "mirror's ms", "peak GiB"]
    with mirrored_peers(given.workers, link), printed_table(["model", "strategy"], figures) as print_row:
        passed = [measure_model(given, model, link, print_row) for model in given.models]
    sys.exit(not all(passed))


def positive(text: str) -> float:
    """Parse a number above 0; for use as an argument's ``type``."""
    if not float(text) > 0:
        raise argparse.ArgumentTypeError(f"must be above 0, got {text}.")
    return float(text)


if __name__ == "__main__":
    main()
