"""Moving and padding segments, by slices and by an index."""

import numpy as np
import pytest
import torch

from benchmarks.emulated_gpu.device import CARD, Pretend
from lightning_slowmo.compression.rearrangement import Rearrangement


@pytest.mark.parametrize("count", [0, 1, 3, 40])
@pytest.mark.parametrize(("unit", "longest"), [(1, 5), (16, 5), (1, 30000)])
@pytest.mark.parametrize("gap", [0, 2])
def test_segments_reach_their_places_and_return_with_zeros_between_them(count, unit, longest, gap):
    rng = np.random.default_rng(count)
    lengths = unit * rng.integers(longest, size=count)

    def place(order):
        ends = np.cumsum(lengths[order] + unit * rng.integers(gap + 1, size=count))
        return (ends[order.argsort()] - lengths).tolist(), int(ends.max(initial=0)) + unit * gap

    (sources, source_length), (targets, target_length) = place(np.arange(count)), place(rng.permutation(count))
    moves = [*zip(sources, targets, lengths.tolist(), strict=True)]
    x = torch.from_numpy(rng.normal(size=(2, source_length)))
    moved, returned = x.new_zeros(2, target_length), torch.zeros_like(x)
    for source, target, length in moves:
        moved[:, target : target + length] = returned[:, source : source + length] = x[:, source : source + length]
    rearrangement = Rearrangement(moves, source_length, target_length)
    with Pretend():
        for device in ("cpu", CARD):
            source = x.to(device)
            rearrangement.apply(source, copy=True).zero_()
            assert torch.equal(rearrangement.apply(source).cpu(), moved)
            assert torch.equal(rearrangement.undo(moved.to(device)).cpu(), returned)
