"""With error feedback, the Triton kernels compile for each kind of GPU, and a step gets no further launch."""

from itertools import product

import pytest
import torch

pytest.importorskip("triton")

from benchmarks.compute.absent_gpu import TARGETS, compiling_for, registers_and_spills
from benchmarks.compute.hook_costs import count
from lightning_slowmo.quantized.kernels.groups import GroupQuantizer
from lightning_slowmo.quantized.kernels.piece import Placement
from lightning_slowmo.quantized.kernels.piece_check import DTYPES, run_alone, sample_residuals, samples
from lightning_slowmo.quantized.kernels.triton_piece import TritonPiece

CPU, ONE_NODE, FOUR_NODES = torch.device("cpu"), Placement((1,) * 4, 1), Placement((8,) * 4, 8)
VARIANTS = (torch.float32, 4, ONE_NODE), (torch.bfloat16, 4, FOUR_NODES), (torch.float16, 8, ONE_NODE)
ONE_PER_GPU = [(target, *VARIANTS[index % 3]) for index, target in enumerate(TARGETS)]
MARKS = {case: () if case[0] == "sm_90" else pytest.mark.slow for case in ONE_PER_GPU}
OPTIONS = TARGETS, sorted(DTYPES, key=str), (4, 8), (ONE_NODE, FOUR_NODES)
CASES = [pytest.param(*case, marks=MARKS.get(case, pytest.mark.exhaustive)) for case in product(*OPTIONS)]


@pytest.mark.parametrize(("target", "dtype", "bits", "place"), CASES)
def test_the_kernels_compile_without_spills_or_approximations(target, dtype, bits, place):
    with compiling_for(target) as variants:
        for spans, bucket, _ in samples(CPU, dtype, place):
            piece = TritonPiece(spans, dtype, place, GroupQuantizer(bits))
            list(run_alone(piece, bucket, sample_residuals(piece, CPU)))
        assert [registers_and_spills(variant)[1] for variant in variants] == [0] * (5 if place is ONE_NODE else 6)
    code = "".join(variant.asm.get("ptx", "") for variant in variants)
    assert not [word for word in (".approx", "div.full", "fma.") if word in code]


def test_a_step_of_gpt2_saves_the_launches_that_draw_the_noise():
    stochastic, with_feedback = (count("gpt2", "1×4", kind)[0] for kind in ("triton", "triton, error feedback"))
    assert with_feedback["launches"] == stochastic["launches"] - 3
    assert with_feedback["collectives"] == stochastic["collectives"]
