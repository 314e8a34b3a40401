"""Time each CPU kernel of the quantized all-reduce beside a plain copy of the gradients.

    python -m benchmarks.compute.hook_kernels [--baseline COMMIT]

One of two workers all-reduces ten million parameters, on one thread and in the pieces that the hook uses. It gets its
own messages back. A round is a new process, which takes each kernel's shortest time in several steps. The table has the
medians over the rounds, in nanoseconds per parameter. The machine must be idle.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import torch
from tqdm import tqdm

from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row, grouped
from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from lightning_slowmo.quantized.bucket_all_reduce import cut, piece_numel  # where a baseline has both too
from lightning_slowmo.quantized.kernels.piece import Placement

ROOT = Path(__file__).parents[2]
MATRICES, SHAPE, STEPS = 10, (1024, 1024), 9
KERNELS = "draw", "encode", "average", "decode"


def nanoseconds(error_feedback: bool, bits: int) -> dict[str, float]:
    """Return each kernel's least CPU time per parameter in a step, and the time of a copy."""
    config = Quantized(bits, error_feedback=error_feedback)
    parameters, cpu = [torch.empty(SHAPE) for _ in range(MATRICES)], torch.device("cpu")
    all_reduce, gradients = QuantizedAllReduce(config, parameters), torch.randn(MATRICES * SHAPE[0] * SHAPE[1])
    kind, bucket = all_reduce._fused[torch.float32], gradients.clone()
    pieces = [
        kind(spans, torch.float32, Placement((1, 1), 1), all_reduce.quantizer)
        for spans in cut(all_reduce.spans(parameters), piece_numel(parameters))
    ]
    residuals = {piece: piece.new_residuals(cpu) for piece in pieces if error_feedback}
    times = {name: [0] * STEPS for name in ("copy", *KERNELS)}

    def timed(name: str, function: Callable[..., Any], *arguments: Any) -> Any:
        start = time.thread_time_ns()
        result = function(*arguments)
        times[name][step] += time.thread_time_ns() - start
        return result

    for step in range(STEPS):
        timed("copy", bucket.copy_, gradients)
        words = timed("draw", all_reduce.draw, step, 0, cpu)
        for piece in pieces:
            sent = timed("encode", piece.encode, bucket, residuals.get(piece, words))
            means = timed("average", piece.average, sent, residuals.get(piece, words))
            timed("decode", piece.decode, means.contiguous(), bucket)
    return {name: min(each) / len(bucket) for name, each in times.items()}


def in_new_process(library: Path, error_feedback: bool, bits: int) -> dict[str, float]:
    """Return :func:`nanoseconds` for the package in a folder."""
    code = f"import json, {__spec__.name} as own; print(json.dumps(own.nanoseconds({error_feedback}, {bits})))"
    environment = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
    return json.loads(subprocess.check_output([sys.executable, "-c", code], cwd=library, env=environment, timeout=900))


def main(arguments: Sequence[str] | None = None) -> None:
    """Let the kinds of kernels take turns, append a row after each round, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", metavar="COMMIT", help="also time this commit's kernels")
    parser.add_argument("--rounds", type=int, default=3, help="processes per kind of kernels")
    add_out_argument(parser, "hook_kernels")
    given, rows = parser.parse_args(arguments), []
    with TemporaryDirectory() as folder:
        kinds = {"4 bits": (ROOT, False, 4), "8 bits with error feedback": (ROOT, True, 8), "2 bits": (ROOT, False, 2)}
        if given.baseline:
            archive = subprocess.check_output(
                ["git", "archive", given.baseline, "lightning_slowmo"], cwd=ROOT, timeout=60
            )
            subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True, timeout=60)
            kinds |= {f"{name}, at {given.baseline}": (Path(folder), *kinds[name][1:]) for name in [*kinds][:2]}
        for name in tqdm([*kinds] * given.rounds, unit="run", dynamic_ncols=True):
            found = in_new_process(*kinds[name])
            rows.append(append_row(given.out, {"rounding": name, **found, "total": sum(map(found.get, KERNELS))}))
    columns = "copy", *KERNELS, "total"
    with printed_table(["rounding"], columns) as print_row:
        for name, own in grouped(rows, "rounding").items():
            print_row(name, *(f"{median(row[column] for row in own):.2f}" for column in columns))


if __name__ == "__main__":
    main()
