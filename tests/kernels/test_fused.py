"""The fused kernels against the plain ones, a GPU's batches on the CPU, and the choice between the implementations."""

import sys
from functools import partial

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from lightning_slowmo import Engine, Lean, Uniform, Workers, kernels
from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.compression import table
from lightning_slowmo.compression.owner_messages import RowUniform, owner_messages
from lightning_slowmo.engine.membership.fixed import describe_run
from lightning_slowmo.kernels import PLAIN, SWITCH, kernels_for, orthogonalize, owned_blocks
from lightning_slowmo.kernels.fused import FusedKernels
from lightning_slowmo.kernels.owned_blocks import OwnedBlocks
from lightning_slowmo.kernels.plain import RowRule
from tests.algorithms.training import Problem, Training, assert_resumes_bit_exactly, same, train
from tests.on_workers import simulate
from tests.runtime.vectors import assert_same_bits, normal

FUSED, WORKERS = FusedKernels(), 3
ADAM = partial(torch.optim.Adam, eps=0.1)
SHAPES = (130, 33), (7,), (9, 3, 2, 2), (40, 600), (1500, 3), (), (20, 33)

seeded = settings(max_examples=60, deadline=None, derandomize=True)
quantizers = st.builds(Uniform, st.integers(1, 8), st.sampled_from([1, 7, 64, 512]), st.booleans())
specials = st.sampled_from([None, 0.0, float("nan"), float("inf"), -float("inf")])


@st.composite
def wires(draw):
    """Draw the messages of blocks of odd sizes, or of an embedding table's rows."""
    width = draw(st.sampled_from([0, 0, 1, 5, 700]))
    counts = st.integers(1, 9) if width else st.sampled_from([1, 2, 63, 64, 65, 511, 512, 513, 1031])
    lengths = tuple(count * (width or 1) for count in draw(st.lists(counts, min_size=1, max_size=6)))
    owners = tuple(draw(st.integers(0, WORKERS - 1)) for _ in lengths)
    quantizer = draw(quantizers)
    quantizer = RowUniform(quantizer.bits, width, quantizer.fit_range) if width else quantizer
    return owner_messages(quantizer, lengths, owners, WORKERS, torch.float32)


def as_bucket(x, wire):
    """Return a copy of a vector as two tensors, if it has several blocks."""
    cut = wire.starts[len(wire.lengths) // 2]
    return Bucket([part.clone() for part in (x[:cut], x[cut:]) if len(part)])


def encode(implementation, wire, values, anchor, share=1.0, residual=None):
    """Return the messages, and the new residual."""
    residual = as_bucket(torch.zeros_like(values) if residual is None else residual, wire)
    messages = torch.full([wire.nbytes], 255, dtype=torch.uint8)
    implementation.encode(wire, values, None if anchor is None else as_bucket(anchor, wire), share, residual, messages)
    return messages, residual.read()


def decode(implementation, wire, messages, start=None):
    target = as_bucket(torch.zeros(wire.starts[-1]) if start is None else start, wire)
    implementation.add_decoded(wire, messages, target)
    return target.read()


@seeded
@given(wires(), specials, st.sampled_from([1.0, 0.3]), st.booleans(), st.integers(0, 99))
def test_both_kernels_send_the_same_values_and_decode_each_others_messages_to_the_same_bits(
    wire, special, share, anchored, seed
):
    length = wire.starts[-1]
    values, residual = normal(length, seed, special), normal(length, seed + 1)
    anchor, start = normal(length, seed + 2) if anchored else None, torch.linspace(-1, 1, length)
    wanted, sent = residual + share * (values - (anchor if anchored else 0)), []
    for implementation in (PLAIN, FUSED):
        messages, left = encode(implementation, wire, values, anchor, share, residual)
        assert_same_bits(decode(PLAIN, wire, messages, start), decode(FUSED, wire, messages, start))
        sent.append(decode(PLAIN, wire, messages))
        finite = sent[-1].isfinite()
        assert not finite[~wanted.isfinite()].any()
        torch.testing.assert_close((sent[-1] + left)[finite], wanted[finite], rtol=1e-5, atol=1e-5)
        assert wire.compressor.bits == 1 or not sent[-1][finite & (wanted == 0)].any()
    assert torch.equal(sent[0].isfinite(), sent[1].isfinite())
    # Rounding may move a value that lies between two levels to the other one, or a bfloat16 step size by one digit.
    other = ~torch.isclose(*sent, rtol=1e-5, atol=1e-6) & sent[0].isfinite()
    assert other.sum() <= 1 + length // 1000


@seeded
@given(
    quantizers,
    st.lists(st.sampled_from([(9, 1), (700, 1), (1, 30), (5, 67), (60, 7), (300, 3)]), min_size=1, max_size=4),
    st.builds(RowRule, st.booleans(), st.sampled_from([(), (0.5, 2.5, 0.0)])),
    st.sampled_from([None, "one silent worker", "zeros", "nan"]),
    st.integers(0, 99),
)
def test_both_kernels_reduce_blocks_to_the_same_steps_and_statistics(quantizer, shapes, rule, special, seed):
    lengths = tuple(rows * width for rows, width in shapes)
    wire = owner_messages(quantizer, lengths, (0,) * len(lengths), 1, torch.float32)
    owned, deltas = OwnedBlocks(wire, [width for _, width in shapes]), []
    for worker in range(WORKERS):
        x = torch.randn(sum(lengths), generator=torch.Generator().manual_seed(WORKERS * seed + worker))
        deltas.append(x * (special != "zeros" and (worker or special != "one silent worker")))
    deltas[1][-1] *= float("nan") if special == "nan" else 1
    messages = torch.stack([encode(PLAIN, wire, x, None)[0] for x in deltas])

    def run(implementation):
        previous = normal(sum(lengths), seed)
        steps, statistics = implementation.reduce(owned, messages, rule, previous)
        residual, out = torch.ones(sum(lengths)), torch.empty(wire.nbytes, dtype=torch.uint8)
        implementation.encode_steps(owned, steps, np.arange(1.0, 1 + len(lengths)), residual, out)
        return torch.cat(steps), statistics.float(), previous, decode(PLAIN, wire, out) + residual

    finite = sum(lengths[:-1]) if special == "nan" else sum(lengths)
    (steps, statistics, *vectors), (plain_steps, plain_statistics, *plain_vectors) = run(FUSED), run(PLAIN)
    for found, expected in zip([steps, *vectors], [plain_steps, *plain_vectors], strict=True):
        torch.testing.assert_close(found[:finite], expected[:finite], rtol=1e-4, atol=1e-4)
        assert found[finite:].isnan().any() == expected[finite:].isnan().any() == (special == "nan")
    torch.testing.assert_close(statistics, plain_statistics, rtol=1e-4, atol=1e-3, equal_nan=True)


@seeded
@given(wires(), specials, st.sampled_from([1.0, 0.5, 0.3]), st.sampled_from([1.0, 1.7]))
def test_both_kernels_divide_the_progress_of_an_overlap_alike(wire, special, keep, share):
    x, sent, anchor, residual = (normal(wire.starts[-1], seed, None if seed else special) for seed in range(4))
    expected = anchor + keep * (x - sent), residual if keep == 1 else residual + (1 - keep) * share * (x - sent)
    for implementation in (PLAIN, FUSED):
        buckets = [as_bucket(each, wire) for each in (x, anchor, residual)]
        implementation.merge_progress(buckets[0], sent.clone(), buckets[1], keep, buckets[2], share)
        torch.testing.assert_close((buckets[0].read(), buckets[2].read()), expected, equal_nan=True)
        assert buckets[0].tensors[0]._version > 0  # or autograd would not notice that a saved weight has changed


def test_the_fused_kernels_refuse_tensors_that_do_not_fit_instead_of_writing_beyond_them():
    wire = owner_messages(Uniform(), (64, 64), (0, 1), 2, torch.float32)
    messages = encode(FUSED, wire, torch.ones(128), None)[0]
    with pytest.raises(ValueError, match="do not consist of blocks"):
        FUSED.add_decoded(wire, messages, Bucket([torch.zeros(64)]))
    with pytest.raises(ValueError, match="Expected messages of"):
        FUSED.add_decoded(wire, messages[1:], Bucket([torch.zeros(128)]))


# Whole runs -----------------------------------------------------------------------------------------------------------


def network(layout):
    torch.manual_seed(0)
    model = nn.ModuleList([nn.Embedding(11, 6), nn.Linear(33, 130), nn.Conv2d(3, 9, 2), nn.Linear(600, 40)])
    return model.to(memory_format=torch.channels_last) if layout == "channels_last" else model.to(layout)


def global_parameters(workers, layout, choices, monkeypatch):
    """Train with the plain kernels on the workers whose choice is "plain", and return the global parameters."""
    model, generator = network(layout), torch.Generator().manual_seed(workers.rank)
    optimizer = ADAM(model.parameters(), 0.01)

    class Chosen(Lean):
        def bind(self, optimizer, workers):
            monkeypatch.setenv(SWITCH, choices[workers.rank])
            return super().bind(optimizer, workers)

    engine = Engine(Chosen(4, compressor=Uniform(8, fit_range=True)), [optimizer], workers, model)
    assert f"; {choices[workers.rank] or 'fused'} kernels; " in describe_run(engine.replica, workers)
    for _ in range(18):
        for p in model.parameters():
            p.grad = p.detach() + torch.randn(p.shape, generator=generator).to(p.dtype)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    return torch.cat([engine.runtimes[0].state[p]["anchor"].flatten() for p in model.parameters()])


@pytest.mark.parametrize("layout", [torch.float32, torch.bfloat16, "channels_last"], ids=str)
def test_workers_with_different_kernels_keep_identical_global_parameters(layout, monkeypatch):
    def run(*choices):
        work = partial(global_parameters, layout=layout, choices=choices, monkeypatch=monkeypatch)
        return simulate(len(choices), work, largest=10**6)

    (first, *others), (plain, *_) = run("", "plain", ""), run("plain", "plain", "plain")
    assert all(torch.equal(first, other) for other in others)
    start = torch.cat([p.detach().flatten() for p in network(layout).parameters()])
    assert (first - plain).norm() < 0.01 * (plain - start).norm()


@pytest.mark.parametrize("keep_local", [0.3, 1.0])
def test_a_resume_with_the_fused_kernels_is_exact(keep_local):
    def run(workers):
        lean, problem = Lean(4, overlap=4, keep_local=keep_local), Problem((SHAPES,), ((0.01,),) * 18)
        make = partial(Training, workers, lean, problem, ADAM, torch.float32, weight=1 + workers.rank)
        assert_resumes_bit_exactly(make, at=11, expected=make().trajectory())

    simulate(2, run, largest=10**6)


@pytest.mark.parametrize("free_padding", [0, 2**21])
@pytest.mark.parametrize("match_row_norms", [True, False])
def test_the_batches_and_tiles_of_a_gpu_give_the_results_of_single_blocks(match_row_norms, free_padding, monkeypatch):
    def run():
        lean, problem = Lean(2, match_row_norms=match_row_norms), Problem((SHAPES,), ((0.002,),) * 16)
        return simulate(2, lambda workers: train(workers, lean, problem, ADAM), largest=10**6)[0]

    monkeypatch.setattr(orthogonalize, "polar", orthogonalize.newton_schulz)  # eigh would amplify rounding in padding
    monkeypatch.setattr(table, "TILE", 1)
    expected = run()
    monkeypatch.setattr(table, "TILE", table.GPU_TILE)
    monkeypatch.setattr(owned_blocks, "BATCH", owned_blocks.GPU_BATCH)
    monkeypatch.setattr(owned_blocks, "FREE_PADDING", free_padding)
    same(run(), expected)


def test_parameters_of_a_tensor_subclass_sync_with_the_plain_kernels():
    class Tagged(torch.Tensor):
        pass

    def run(workers):
        p = nn.Parameter(torch.zeros(4, 3).as_subclass(Tagged))
        optimizer = torch.optim.SGD([p], 0.1)
        engine = Engine(Lean(1, overlap=0), [optimizer], workers)
        p.grad = torch.full_like(p, workers.rank)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        assert "; plain kernels; " in describe_run(engine.replica, workers)
        return p.tolist()

    first, second = simulate(2, run)
    assert first == second != [[0.0] * 3] * 4


# The choice -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def first_use(monkeypatch):
    """Let the next choice of the kernels be the first of this process."""
    monkeypatch.setattr(kernels, "_compile", kernels._compile.__wrapped__)
    monkeypatch.delenv(SWITCH, raising=False)


@pytest.mark.usefixtures("first_use")
def test_the_fused_kernels_serve_what_syncs_in_float32_on_a_cpu(monkeypatch):
    chosen = [kernels_for([torch.zeros(1).to(to)]).name for to in (torch.float32, torch.half, torch.double, "meta")]
    assert chosen == ["fused", "fused", "plain", "plain"]
    monkeypatch.setitem(sys.modules, "numba", None)  # as if it were not installed
    assert kernels_for([torch.zeros(1)]) is PLAIN


def test_an_unknown_choice_is_refused_before_training(monkeypatch):
    monkeypatch.setenv(SWITCH, "numba")
    with pytest.raises(ValueError, match="SLOWMO_KERNELS must be 'plain' or unset, got 'numba'"):
        Engine("lean", [torch.optim.SGD([nn.Parameter(torch.zeros(1))])], Workers())
