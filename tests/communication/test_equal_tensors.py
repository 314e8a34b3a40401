"""Checksums tell apart what differs, however alike it is, and long comparisons show their progress."""

from itertools import permutations
from unittest.mock import patch

import pytest
import torch

from lightning_slowmo import Workers, together
from lightning_slowmo.communication import checksums as sums
from lightning_slowmo.communication import equal_tensors
from lightning_slowmo.communication.checksums import _multipliers, _multipliers_on, checksums, norms, stored_checksums
from lightning_slowmo.communication.equal_tensors import broadcast_if_different, differing_tensors
from tests.on_workers import on_workers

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


UNUSUAL = {
    "conjugated": lambda x: torch.complex(x, x).conj().T,
    "negated": lambda x: torch.complex(x, x).conj().imag,
    "sparse": torch.Tensor.to_sparse,
    "compressed rows": torch.Tensor.to_sparse_csr,
    "quantized": lambda x: torch.quantize_per_tensor(x, 0.5, 0, torch.qint8),
}


@pytest.mark.parametrize("kind", UNUSUAL)
def test_every_kind_of_tensor_has_checksums_and_a_norm(kind):
    x = torch.tensor([[1.0, 0.0], [2.0, 0.0]])
    tensors = [UNUSUAL[kind](values) for values in (x, x.clone(), x.flip(1), 2 * x)]
    for found in checksums(tensors).tolist(), stored_checksums(tensors).tolist():
        assert found[0] == found[1]
        assert len({*found}) == 3
    assert norms(tensors).tolist() == [each * (1 + (kind == "conjugated")) for each in (3, 3, 3, 6)]


@on_workers(2, each=["conjugated", "negated"])
def test_a_lazy_view_gets_the_values_of_worker_0_however_that_stores_them(workers, case):
    for lazy_rank in range(2):
        expected, own = (UNUSUAL[case](torch.full([2, 3], 1.0 + rank)) for rank in (0, workers.rank))
        own = own if workers.rank == lazy_rank else own.clone()
        broadcast_if_different(workers, [own])
        assert torch.equal(own, expected)
        assert not differing_tensors(workers, [own])


def test_a_gpu_gets_the_multipliers_from_memory_that_is_pinned_once():
    gpu = torch.device("cuda")
    with patch.object(torch, "empty_like") as allocate:
        uploads = [_multipliers_on(gpu, 3) for _ in range(2)]
    _multipliers.cache_clear()
    assert [call.kwargs for call in allocate.call_args_list] == [{"pin_memory": True}]
    assert uploads == [allocate().copy_().to()] * 2
