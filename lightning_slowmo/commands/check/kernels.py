"""The end of stage 3: the fused kernels of the quantized all-reduce against the plain ones, with the times of both."""

import time
from itertools import product

import torch
from torch import Tensor

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.commands.check.monitor import TRAINING_PATIENCE, Monitor
from lightning_slowmo.commands.check.syncs import IN_FLOAT32
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from lightning_slowmo.quantized.kernels.groups import GROUP
from lightning_slowmo.quantized.kernels.piece import Piece, Placement, Rounding
from lightning_slowmo.quantized.kernels.piece_check import require_equal, run_alone, sample_residuals
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS, plain_quantizer

GROUPS = {"cpu": 2**11, "cuda": 2**17}
"""The size of the sample, which is that of a piece."""

ROUNDINGS = (4, False), (8, True)
"""The bits and the error feedback under elementwise optimizers, and under all others."""

PLACES = {"4 workers": Placement((1, 1, 1, 1), 1), "2 nodes of 4": Placement((4, 4), 4)}


def check_kernels(monitor: Monitor, tiled: bool) -> None:
    """Collective: compare and time both sets of kernels on each rank's device, and print the slowest rank's times."""
    for (bits, error_feedback), (name, place) in product([*ROUNDINGS, *[(TILE_BITS, False)] * tiled], PLACES.items()):
        config = Quantized(bits, error_feedback=error_feedback)
        kind = "_2bit" if bits == TILE_BITS else " with error feedback" if error_feedback else ""
        what = f"quantized{kind}, kernels for {name}"
        with monitor.step(what, IN_FLOAT32, TRAINING_PATIENCE):
            fused, plain = zip(*monitor.gather(_compare_and_time(config, monitor.job.device, place)), strict=True)
        lacking = ", ".join(str(rank) for rank, seconds in enumerate(fused) if seconds is None)
        outcome = f"no fused ones on rank {lacking}" if lacking else f"fused {1e3 * max(fused):.2f} ms, equal bytes"
        monitor.say(f"  {what}: plain {1e3 * max(plain):.2f} ms, {outcome}")


def _compare_and_time(config: Quantized, device: torch.device, place: Placement) -> tuple[float | None, float]:
    """Return the seconds of the fused kernels, or None if training would not take them, and those of the plain ones."""
    parameters = [torch.empty(GROUPS[device.type], GROUP, device=device), torch.empty(1024, device=device)]
    all_reduce = QuantizedAllReduce(config, parameters)
    bucket = torch.randn(sum(p.numel() for p in parameters), generator=torch.Generator().manual_seed(0)).to(device)
    spans = all_reduce.spans(parameters)
    all_reduce._prepare(place, device, [bucket.dtype])
    kind = all_reduce._fused.get(bucket.dtype, Piece)
    plain = Piece(spans, bucket.dtype, place, plain_quantizer(all_reduce.precision.bits))
    rounding = sample_residuals(plain, device) if config.error_feedback else all_reduce.draw(0, 0, device)
    if kind is Piece:
        return None, _seconds(plain, bucket, rounding)
    fused = kind(spans, bucket.dtype, place, all_reduce.quantizer)
    require_equal(fused, plain, bucket, rounding)
    return _seconds(fused, bucket, rounding), _seconds(plain, bucket, rounding)


def _seconds(piece: Piece, bucket: Tensor, rounding: Rounding) -> float:
    """Return the shortest of a few runs of all kernels."""
    times = []
    for _ in range(3):
        start = time.perf_counter()
        results = dict(run_alone(piece, bucket, rounding))
        results["decode"][0].item()  # waits for the device
        times.append(time.perf_counter() - start)
    return min(times)
