"""Error feedback is left out or refused where it would diverge, and nowhere else."""

from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from threading import Lock

import numpy as np
import pytest
import torch
from torch.nn import Parameter

from lightning_slowmo import QPRSGD, AllReduce, APMSqueeze, DiLoCo, IsoLoCo, Lean, SlowMo, SparseLoCo, SQuARM, Workers
from lightning_slowmo.algorithms.lean.progress import noise_cosine
from lightning_slowmo.compression import QSGD, Bins, Cast, Identity, RandomK, Sign, SignTopK, TopK
from lightning_slowmo.runtime.error_feedback import residual_growth
from tests.algorithms.training import CONSTANT, differ, same, train
from tests.on_workers import taking_turns

UNBIASED, BIASED = RandomK(0.25, rescale=True), RandomK(0.25, rescale=True, values=Cast())
"""Neither is contractive."""

PROBLEM = replace(CONSTANT, groups=(((16, 8),), ((16,),)))


@dataclass(frozen=True)
class LargestSign(Identity):
    """Without new vectors, its residual is large and small by turns."""

    unbiased = False

    def _encode(self, x, segments, seed):
        return [x.sign() * x.abs().max()]


@dataclass(frozen=True)
class Counting(Identity):
    lengths: list = field(default_factory=list, compare=False)
    lock: object = None

    def _encode(self, x, segments, seed):
        self.lengths.append(len(x))
        return [x]


class OfMatrices(Identity):
    def _encode(self, x, segments, seed):
        return [x.view(300, 300).flatten()]


def optimizer_of(length=1024):
    return torch.optim.Adam([Parameter(torch.zeros(length))])


def residual_grows(compressor, length):
    """Return whether error feedback on random vectors has a far larger residual late in a long run than early."""
    generator, e, norms = torch.Generator().manual_seed(1), torch.zeros(length, dtype=torch.float64), []
    for _ in range(400):
        x = e + torch.randn(length, dtype=torch.float64, generator=generator)
        e = x - compressor.decompress(compressor.compress(x, generator=generator), [length], x.dtype)
        norms.append(float(e.norm()))
    return not np.mean(norms[350:]) < 1.5 * np.mean(norms[100:150])


@pytest.mark.parametrize(
    ("compressor", "length", "expected"),
    [
        *((each, 1024, True) for each in (UNBIASED, BIASED, RandomK(0.5, rescale=True), QSGD(2))),
        *((each, 1024, True) for each in (TopK(0.1, values=QSGD(2)), LargestSign())),
        *((each, 1024, False) for each in (RandomK(0.6, rescale=True), RandomK(0.05), TopK(0.05), SignTopK(0.05))),
        *((each, 1024, False) for each in (Sign(), Sign("l2"), Bins(), QSGD(4))),
        (QSGD(2, norm="max", bucket=512), 1024, False),  # although its error exceeds a normal vector
        (QSGD(2), 3, False),
    ],
    ids=str,
)
def test_error_feedback_is_refused_if_a_long_runs_residual_grows(compressor, length, expected):
    assert residual_grows(compressor, length) == expected
    with pytest.raises(ValueError, match="not contractive") if expected else nullcontext():
        AllReduce(compressor, error_feedback=True).bind(optimizer_of(length), Workers())


@taking_turns(2)
def test_diloco_trains_with_two_bits_whose_residual_fades_too_slowly(workers):
    problem = replace(CONSTANT, groups=(((2048,),),), rates=((0.1,),) * 60)
    diloco = DiLoCo(2, 1.0, 0.0, compressor=QSGD(2, norm="max", bucket=512))
    assert train(workers, diloco, problem)[-1].std() < 1
    assert train(workers, replace(diloco, error_feedback=True), problem)[-1].std() > 100


def test_the_global_generator_stays_as_it_is():
    @dataclass(frozen=True)
    class Noisy(Identity):
        def _encode(self, x, segments, seed):
            return [x + 0.01 * torch.randn_like(x)]

    before = torch.get_rng_state()
    assert residual_growth(Noisy(), optimizer_of()) < 0.1
    assert torch.equal(torch.get_rng_state(), before)


def test_no_trial_changes_a_users_compressor():
    compressor = Counting()
    for kind in (DiLoCo, SlowMo, Lean, SQuARM, SparseLoCo, APMSqueeze):
        kind(compressor=compressor).bind(optimizer_of(), Workers())
    noise_cosine(6, 0.9, compressor)
    assert not compressor.lengths


@pytest.mark.parametrize("compressor", [OfMatrices(), Counting(lock=Lock())], ids=["shapes", "lock"])
def test_a_compressor_that_cannot_be_tried_is_used_with_a_warning(compressor):
    with pytest.warns(UserWarning, match="cannot be tried"):
        assert AllReduce(compressor, error_feedback=True).bind(optimizer_of(300 * 300), Workers()).error_feedback


def test_lean_and_squarm_take_a_compressor_that_cannot_be_copied():
    compressor = Counting(lock=Lock())
    with pytest.warns(UserWarning, match="cannot be copied"):
        assert noise_cosine(6, 0.9, compressor) == noise_cosine(6, 0.9, Identity())
    with pytest.warns(UserWarning, match="cannot be copied"):
        assert SQuARM(compressor=compressor).bind(optimizer_of(), Workers())


def test_an_overflow_in_the_trial_is_no_divergence_and_hides_none():
    class ScaledHalf(Identity):
        def _encode(self, x, segments, seed):
            return [(x * 2**16).half().float() / 2**16]

    assert DiLoCo(compressor=ScaledHalf()).bind(optimizer_of(), Workers())
    with pytest.raises(ValueError, match="not contractive"):
        DiLoCo(compressor=RandomK(0.001, rescale=True, values=Cast("fp16"))).bind(optimizer_of(2**16), Workers())


@taking_turns(2, each=[DiLoCo(2), SlowMo(sync_every=2), IsoLoCo(2, compressor=Sign(), divided=True)])
def test_an_outer_loop_has_error_feedback_by_default_unless_that_diverges(workers, case):
    def trajectory(compressor, error_feedback):
        return train(workers, replace(case, compressor=compressor, error_feedback=error_feedback), PROBLEM)

    same(trajectory(UNBIASED, None), trajectory(UNBIASED, False), tolerance=0)
    for compressor in (QSGD(4), TopK(0.2)):
        same(default := trajectory(compressor, None), trajectory(compressor, True), tolerance=0)
        differ(default, trajectory(compressor, False))


@taking_turns(2)
def test_without_error_feedback_and_outer_optimizer_diloco_is_qprsgd(workers):
    diloco = DiLoCo(3, 1.0, 0.0, compressor=QSGD(4), error_feedback=False)
    same(train(workers, diloco, PROBLEM), train(workers, QPRSGD(3, QSGD(4), "two_shot"), PROBLEM))


@pytest.mark.parametrize(
    "algorithm",
    [
        *(kind(compressor=BIASED) for kind in (AllReduce, DiLoCo, SlowMo, IsoLoCo)),
        *(kind(compressor=UNBIASED, error_feedback=True) for kind in (AllReduce, DiLoCo, SlowMo)),
    ],
    ids=lambda algorithm: type(algorithm).__name__,
)
def test_error_feedback_that_would_diverge_is_refused(algorithm):
    with pytest.raises(ValueError, match=r"^RandomK.* is not contractive, so error feedback would diverge"):
        algorithm.bind(optimizer_of(), Workers())


@pytest.mark.parametrize(
    "algorithm",
    [
        *(kind(compressor=UNBIASED) for kind in (Lean, APMSqueeze, SparseLoCo)),
        QPRSGD(compressor=UNBIASED, transport="two_shot", error_feedback=True),
    ],
    ids=lambda algorithm: type(algorithm).__name__,
)
def test_the_other_algorithms_warn_and_run(algorithm):
    with pytest.warns(UserWarning, match=r"^RandomK.* is not contractive, so error feedback would diverge"):
        assert algorithm.bind(optimizer_of(), Workers())


@pytest.mark.filterwarnings("error")
def test_a_residual_that_decays_fast_enough_is_allowed():
    assert SparseLoCo(error_decay=0.3, compressor=UNBIASED).bind(optimizer_of(), Workers())
