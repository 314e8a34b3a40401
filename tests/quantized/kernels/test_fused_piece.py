"""The CPU's piece of the quantized all-reduce gives the plain piece's bytes, with one compiled call per stage."""

from functools import cache

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.memory.stand_ins import SilentPeers
from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.kernels import SWITCH
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from lightning_slowmo.quantized.kernels.fused_groups import fused_quantizer, loops_for
from lightning_slowmo.quantized.kernels.fused_piece import FusedPiece
from lightning_slowmo.quantized.kernels.piece import Piece, Placement
from lightning_slowmo.quantized.kernels.piece_check import (
    _check,
    passes_on_cpu,
    require_equal,
    run_alone,
    sample_residuals,
)
from lightning_slowmo.quantized.kernels.tiles import plain_quantizer
from tests.quantized.kernels.random_pieces import random_case

pytestmark = pytest.mark.core

CPU = torch.device("cpu")


@pytest.mark.parametrize("bits", [2, 4, 8])
@pytest.mark.parametrize("seed", range(30))
def test_a_random_piece_has_the_plain_bytes(seed, bits):
    spans, place, bucket, offset, words = random_case(seed, torch.float32, bits)
    arguments = spans, torch.float32, place, plain_quantizer(bits)
    fused, plain = FusedPiece(*arguments), Piece(*arguments)
    for rounding in [words] if bits == 2 else [words, sample_residuals(plain, CPU)]:
        require_equal(fused, plain, bucket[offset:], rounding)


@pytest.mark.parametrize("sizes", [(1, 1), (1,) * 33, (8, 8, 8), (3, 2)], ids=len)
def test_padding_has_the_plain_bytes_and_gaps_between_spans_stay_as_they_are(sizes):
    for bits, error_feedback in (4, False), (4, True), (2, False):
        _check(FusedPiece, CPU, torch.float32, bits, Placement(sizes, sizes[0]), error_feedback)


@pytest.mark.parametrize("bits", [2, 4])
@pytest.mark.parametrize("seed", range(6))
def test_bfloat16_gets_the_plain_bytes_from_the_fused_quantizer(seed, bits):
    spans, place, bucket, offset, words = random_case(seed, torch.bfloat16, bits)
    fused, plain = (Piece(spans, bucket.dtype, place, kind(bits)) for kind in (fused_quantizer, plain_quantizer))
    require_equal(fused, plain, bucket[offset:], words)


@pytest.mark.parametrize("bits", [2, 4])
@pytest.mark.parametrize("seed", range(6))
def test_a_strided_bucket_gets_the_result_of_a_contiguous_one(seed, bits):
    spans, place, bucket, _, words = random_case(seed, torch.float32, bits)
    piece, strided = FusedPiece(spans, bucket.dtype, place, fused_quantizer(bits)), bucket.repeat_interleave(2)[::2]
    found, expected = (dict(run_alone(piece, each, words)) for each in (strided, bucket))
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


class Operators(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.count += 1
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("processes", [1, 2])
def test_the_operators_of_an_all_reduce_do_not_grow_with_its_tensors(processes, monkeypatch):
    monkeypatch.delenv(SWITCH, raising=False)
    counts = []
    for layers in 1, 20:
        parameters = [torch.ones(shape) for shape in [(16, 16), (16,)] * layers]
        all_reduce, bucket = QuantizedAllReduce(Quantized(), parameters), torch.cat([p.flatten() for p in parameters])
        spans, words = all_reduce.spans(parameters), all_reduce.draw(0, 0, CPU)
        with Operators() as operators:
            all_reduce.average(bucket, spans, words, SilentPeers(processes), SilentPeers(2))
        counts.append(operators.count)
    assert counts[0] == counts[1] <= 10


@pytest.mark.parametrize("bits", [2, 4])
@pytest.mark.parametrize("loop", ["encode", "average", "decode"])
def test_a_loop_that_gives_other_bytes_is_replaced_by_the_plain_kernels_before_training(loop, bits, monkeypatch):
    monkeypatch.delenv(SWITCH, raising=False)
    monkeypatch.setattr("lightning_slowmo.quantized.kernels.passes_on_cpu", cache(passes_on_cpu.__wrapped__))
    monkeypatch.setattr(loops_for(bits), loop, lambda *_: None)
    with pytest.warns(UserWarning, match=f"cannot be used on this CPU .*{loop} differs from the plain") as warned:
        all_reduce = QuantizedAllReduce(Quantized(bits), [torch.zeros(8, 64)])
    assert (len(warned), all_reduce._fused, type(all_reduce.quantizer)) == (1, {}, type(plain_quantizer(bits)))


def test_the_check_of_the_loops_draws_none_of_the_users_random_numbers():
    before = torch.get_rng_state()
    assert passes_on_cpu.__wrapped__(FusedPiece, fused_quantizer, tiled=True)
    assert torch.equal(torch.get_rng_state(), before)
