"""Count what the quantized hook asks of each GPU in a step, with the plain and with the Triton kernels, without a GPU.

    python -m benchmarks.compute.hook_costs [--models gpt2]

Gradients are float32, in the buckets that DDP has from its second step on. Launches and memory traffic are counted on
the emulated GPU: a kernel reads each input and writes each output once, and no cache helps. NCCL's kernels and DDP's
copies are left out. Python's time is measured with the smallest spans on the CPU, where a Triton launch ends before
the call of the driver.
"""

import argparse
import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import product
from math import prod
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor

from benchmarks.compute.absent_gpu import compiling_for
from benchmarks.compute.launches import MODELS, CountingGPU, kernels
from benchmarks.emulated_gpu.device import CARD, OnCard, aten, leaves
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row
from lightning_slowmo import Quantized
from lightning_slowmo.kernels import SWITCH
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from lightning_slowmo.quantized.bucket_all_reduce import piece_numel
from lightning_slowmo.quantized.ddp_hook import bucket_options
from lightning_slowmo.quantized.kernels.groups import GROUP
from lightning_slowmo.quantized.kernels.piece import Span
from lightning_slowmo.quantized.kernels.triton_piece import TritonPiece
from lightning_slowmo.quantized.spans import cut

LAYOUTS = {"1×4": (1, 4), "4×8": (8, 4)}
"""For nodes × GPUs: the processes of a worker, and the workers."""

KINDS = "plain", "triton", "triton, error feedback", "triton, 2 bits"

OVERWRITING = {aten.copy_, aten._foreach_copy_, aten.random_, aten.new_zeros, aten.zero_}
"""The operators that do not read their first argument."""

ROUNDS = 15


class TrafficMeter(CountingGPU):
    """Counts the launches and the bytes of their operands in ``totals``."""

    def __init__(self) -> None:
        super().__init__()
        self.totals = Counter[str]()

    def __torch_dispatch__(self, function: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        out, kind = super().__torch_dispatch__(function, types, args, kwargs), function.overloadpacket
        operands = [args[1:] if kind in OVERWRITING else args, args[0] if out is None else out]
        tensors = [t for t in leaves(operands) if isinstance(t, OnCard)]
        if tensors and (launches := kernels(function, args)):
            self.totals.update(launches=launches, bytes=sum(map(distinct_bytes, tensors)))
            if kind is aten.sum and out.dtype != args[0].dtype:  # ATen first converts the input, unseen by this mode
                self.totals.update(launches=1, bytes=2 * args[0].numel() * out.itemsize)
        return out

    def count_triton(self, piece: TritonPiece, function: Any, owners: int, *arguments: Any) -> None:
        """Count a launch. It touches its piece of the bucket, its groups' words, and all of any other tensor.

        It both reads and writes a residual.
        """
        self.totals.update(launches=1, bytes=piece._table.nbytes)
        for x in filter(torch.is_tensor, arguments):
            touched = x.numel()
            if x.dim() == 1:
                touched = sum(span.length for span in piece.matrices + piece.vectors)
            elif x.dtype == torch.int32:
                touched = owners * piece.groups + GROUP
            elif x.dtype == torch.bfloat16:
                touched *= 2
            self.totals["bytes"] += touched * x.itemsize


def distinct_bytes(x: Tensor) -> int:
    return x.itemsize * prod(size for size, stride in zip(x.shape, x.stride(), strict=True) if stride)


@dataclass
class EchoingPeers:
    """Peers that return what they are sent, after the allocation and the copy of a real exchange."""

    size: int
    rank: int = 0
    collectives: int = 0

    def all_to_all(self, rows: Tensor) -> Tensor:
        self.collectives += 1
        rows.new_empty(rows.shape)
        return rows.contiguous()


def all_reduce_with(kind: str, parameters: Sequence[Tensor]) -> Any:
    """Return the all-reduce with one of the :data:`KINDS` of kernels."""
    config = Quantized(2 if kind.endswith("2 bits") else None, error_feedback=kind.endswith("error feedback"))
    with patch.dict(os.environ, {SWITCH: "plain"}):
        all_reduce = QuantizedAllReduce(config, parameters)
    if kind.startswith("triton"):
        all_reduce._fused = {torch.float32: TritonPiece}
    return all_reduce


def warmed_up_step(
    all_reduce: Any, pieces: list[list[Span]], peers: list[EchoingPeers], device: torch.device
) -> Callable[[], None]:
    bucket = torch.ones(max(span.end for spans in pieces for span in spans), device=device)
    residuals: dict[Any, Any] = {}

    def step() -> None:
        words = all_reduce.draw(0, 0, device)
        for spans in pieces:
            all_reduce.average(bucket, spans, words, *peers, residuals)

    step()
    return step


def pieces_of(name: str, kind: str) -> tuple[Any, list[list[Span]]]:
    """Return the all-reduce of a model on the emulated GPU, and its pieces in the order of the backward pass."""
    with torch.device("meta"):
        model = MODELS[name][0]()
    shapes = [p.detach() for p in model.parameters()][::-1]
    parameters = [*model.to(CARD).parameters()][::-1]
    all_reduce, pieces = all_reduce_with(kind, parameters), []
    limits = [int(megabytes * 2**20) for megabytes in bucket_options(model, {})["bucket_cap_mb_list"]]
    for members in dist._compute_bucket_assignment_by_size(shapes, limits)[0]:
        for part in all_reduce.by_bits(all_reduce.spans(parameters[i] for i in members)):
            pieces += cut(part, piece_numel(parameters))
    return all_reduce, pieces


def count(name: str, layout: str, kind: str) -> tuple[dict[str, float], list[list[Span]]]:
    """Return the counts of a step, and its pieces."""
    with TrafficMeter() as meter, patch.object(TritonPiece, "_launch", lambda *given: meter.count_triton(*given)):
        all_reduce, pieces = pieces_of(name, kind)
        peers = [*map(EchoingPeers, LAYOUTS[layout])]
        step = warmed_up_step(all_reduce, pieces, peers, CARD)
        collectives = sum(each.collectives for each in peers)
        meter.totals.clear()
        step()
    traffic = meter.totals["bytes"] / sum(span.length for spans in pieces for span in spans)
    return {"launches": meter.totals["launches"], "collectives": collectives, "bytes_per_parameter": traffic}, pieces


def python_seconds(pieces: dict[str, list[list[Span]]], layout: str) -> dict[str, float]:
    """Return the least CPU time of a step for each kind of kernels, given its pieces. The kinds take turns."""
    peers, cpu, least = [*map(EchoingPeers, LAYOUTS[layout])], torch.device("cpu"), dict.fromkeys(pieces, torch.inf)
    with compiling_for("sm_90"):
        steps = {}
        for kind, own in pieces.items():
            tiny = [[*map(smallest_like, spans)] for spans in own]
            steps[kind] = warmed_up_step(all_reduce_with(kind, [torch.empty(GROUP, GROUP)]), tiny, peers, cpu)
        for _, kind in product(range(ROUNDS), pieces):
            start = time.thread_time()
            steps[kind]()
            least[kind] = min(least[kind], time.thread_time() - start)
    return least


def smallest_like(span: Span) -> Span:
    """Return the smallest span of the same kind: a tile, an edge of one column, a group, or 64 exact elements."""
    width = GROUP if span.is_tiled else min(span.width, 1)
    return Span(0, GROUP * (width or 1), None if span.group is None else 0, width, width)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print and store one row per model, layout and kind of kernels."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    add_out_argument(parser, "hook_costs")
    given = parser.parse_args(arguments)
    torch.set_num_threads(1)
    with printed_table(
        ["model", "GPUs", "kernels"], ["launches", "collectives", "bytes per parameter", "Python ms"]
    ) as print_row:
        for name, layout in product(given.models, LAYOUTS):
            counts, pieces = {}, {}
            for kind in KINDS:
                counts[kind], pieces[kind] = count(name, layout, kind)
            for kind, seconds in python_seconds(pieces, layout).items():
                append_row(
                    given.out,
                    {"model": name, "gpus": layout, "kernels": kind, **counts[kind], "python_seconds": seconds},
                )
                print_row(name, layout, kind, *(round(x, 1) for x in (*counts[kind].values(), 1e3 * seconds)))


if __name__ == "__main__":
    main()
