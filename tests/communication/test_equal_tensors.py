"""Checksums tell apart what differs, however alike it is, and long comparisons show their progress."""

from itertools import permutations

import pytest
import torch

from lightning_slowmo import Workers, together
from lightning_slowmo.communication import checksums as sums
from lightning_slowmo.communication import equal_tensors

ORDERS = [torch.tensor(order) for order in permutations(range(5))]
ALIKE = {
    "permutations": ORDERS,
    "permutation matrices": [torch.eye(5)[order] for order in ORDERS],
    "masks": [torch.eye(5, dtype=torch.bool)[order] for order in ORDERS],
    "signs": [torch.tensor([a, b], dtype=torch.float64) for a in (1, -1) for b in (1, -1)],
    "single bits": [torch.eye(7, dtype=torch.uint8)[place] << bit for place in range(7) for bit in range(8)],
}


@pytest.mark.parametrize("tile_bytes", [8, sums.HASHED_BYTES])
@pytest.mark.parametrize("kind", ALIKE)
def test_tensors_with_the_same_sums_have_different_checksums(kind, tile_bytes, monkeypatch):
    monkeypatch.setattr(sums, "HASHED_BYTES", tile_bytes)
    assert len(set(sums.checksums(ALIKE[kind]).tolist())) == len(ALIKE[kind])


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.float64, torch.complex64])
def test_a_checksum_does_not_depend_on_where_the_elements_are_stored(dtype):
    memory = torch.arange(40).to(dtype)
    for x in (memory[1:9], memory[1:30:3], memory[3::50], memory[5], memory[:0], memory[:4].expand(3, 4)):
        assert sums.checksums([x]) == sums.checksums([torch.empty(x.shape, dtype=dtype).copy_(x)])


@pytest.mark.parametrize(("quiet_seconds", "is_shown"), [(0, True), (3600, False)])
def test_a_long_comparison_and_broadcast_show_their_progress(quiet_seconds, is_shown, monkeypatch, capsys):
    monkeypatch.setattr(equal_tensors, "LARGE_BYTES", 100)
    monkeypatch.setattr(equal_tensors, "QUIET_SECONDS", quiet_seconds)

    def start(workers):
        tensors = [torch.zeros(50), torch.full([25], float(workers.rank))]
        equal_tensors.broadcast_if_different(workers, tensors)
        return sum(t.sum() for t in tensors)

    assert together(Workers.simulated(2), start) == [0, 0]
    shown = capsys.readouterr().err
    for words in ("Comparing the weights: 100%", "300/300", "Sending the weights that differ: 100%", "100/100"):
        assert (words in shown) == is_shown
