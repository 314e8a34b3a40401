"""Estimate how long the quantized hook's exchanges take in a step on 4 nodes of 8 GPUs, without a GPU.

    python -m benchmarks.compute.hook_overlap [--models gpt2] [--links 10gbit 25gbit]

The hook's pipeline queues a step on the emulated GPU, which records what each stream waits for. An exchange takes its
bytes divided by the bandwidth, and starts when all that precedes it has ended. All gradients are ready at the start,
and kernels and latency take no time. ``slowmo-plan``'s figure is for the same conditions.
"""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import product
from unittest.mock import patch

import torch
from torch import Tensor

from benchmarks.compute.hook_costs import LAYOUTS, pieces_of
from benchmarks.compute.launches import MODELS, CountingGPU
from benchmarks.emulated_gpu.device import CARD
from benchmarks.emulated_gpu.streams import Stream
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row
from lightning_slowmo.costs.model import _INTERCONNECTS, plan
from lightning_slowmo.costs.quantities import bandwidth
from lightning_slowmo.quantized.kernels.triton_piece import TritonPiece
from lightning_slowmo.quantized.pipeline import Pipeline

GPUS, NODES = LAYOUTS["4×8"]


@dataclass
class TimedPeers:
    """Peers whose exchanges take time on the current stream.

    Attributes:
        size: the number of peers.
        bandwidth: the bits per second of this process.
        ends: the time at which each exchange ends, by its stream and its number there. All peers share it.
        busy: the seconds of these peers' exchanges.
    """

    size: int
    bandwidth: float
    ends: dict[tuple[Stream, int], float] = field(default_factory=dict)
    busy: float = 0.0
    rank: int = 0

    def all_to_all(self, rows: Tensor) -> Tensor:
        stream, seconds = torch.cuda.current_stream(CARD), 8 * rows[1:].nbytes / self.bandwidth
        start = max((end for (other, number), end in self.ends.items() if number <= stream.clock[other]), default=0.0)
        stream.clock[stream] += 1
        self.ends[stream, stream.clock[stream]] = start + seconds
        self.busy += seconds
        return rows.contiguous()


def estimate(name: str, link: float, interconnect: str) -> dict[str, float]:
    """Return the seconds of a step: of each kind of exchange alone, of the longest path through all, and as planned."""
    node = TimedPeers(GPUS, _INTERCONNECTS[interconnect][1])
    across = TimedPeers(NODES, link / GPUS, node.ends)  # a node's GPUs share its link
    with CountingGPU(), patch.object(TritonPiece, "_launch"):
        all_reduce, pieces = pieces_of(name, "triton")
        bucket = torch.empty(max(spans[-1].start + spans[-1].length for spans in pieces), device=CARD)
        pipeline, words = Pipeline(CARD), all_reduce.draw(0, 0, CARD)
        for spans in pieces:
            pipeline.submit(all_reduce._stages(bucket, spans, words, node, across))
        pipeline.flush()
    params = sum(span.length for spans in pieces for span in spans)
    planned = plan(params, 1e-9, NODES, link, 0.0, node_bandwidth=node.bandwidth)["quantized"]["step"]
    return {"link": across.busy, "within_node": node.busy, "path": max(node.ends.values()), "planned": planned}


def main(arguments: Sequence[str] | None = None) -> None:
    """Print and store one row per model, link and connection within a node."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    parser.add_argument("--links", nargs="+", type=bandwidth, default=[10e9, 25e9], help="a node's bandwidth")
    add_out_argument(parser, "hook_overlap")
    given = parser.parse_args(arguments)
    columns = ["link ms", "within a node ms", "longest path ms", "planned ms"]
    with printed_table(["model", "Gbit/s", "interconnect"], columns) as print_row:
        for name, link, interconnect in product(given.models, given.links, _INTERCONNECTS):
            found = estimate(name, link, interconnect)
            run = {"model": name, "bandwidth": link, "interconnect": interconnect}
            append_row(given.out, run | {f"{key}_seconds": seconds for key, seconds in found.items()})
            print_row(name, f"{link / 1e9:g}", interconnect, *(round(1e3 * seconds, 1) for seconds in found.values()))


if __name__ == "__main__":
    main()
