"""Lean's blocks and its progress rule: against a numpy reference, against DDP, and in the balance of the owners."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.links.sizes import MODELS
from lightning_slowmo import Engine, Identity, Lean, Stages, Workers
from lightning_slowmo.algorithms.lean.blocks import (
    LARGEST_BLOCK,
    block_owners,
    block_rows,
    block_shape,
    blocks_of,
    snap_to_blocks,
)
from lightning_slowmo.algorithms.lean.progress import noise_cosine
from lightning_slowmo.communication.buckets import ON_GPU
from lightning_slowmo.communication.layout import matrix_shape
from lightning_slowmo.runtime.fragments import equal_slices
from tests.algorithms.training import Problem, Training, assert_resumes_bit_exactly, differ, normal, same, train
from tests.on_workers import simulate, taking_turns

PERIOD = 6
ROWS = slice(0, 75), slice(75, 150)
SMALL_RATE = Problem((((150, 40),),), ((0.002,),) * 30)
ADAM = partial(torch.optim.Adam, betas=(0.0, 0.0), eps=0.1)  # each step is g / (|g| + 0.1)


def reference(n, adam):
    """Return the global parameters after each sync of SMALL_RATE, without overlap and quantization."""
    (x,), history, previous = SMALL_RATE.initial(), [], [None, None]
    floor = noise_cosine(PERIOD, 0.9, Identity())
    for sync in range(len(SMALL_RATE.rates) // PERIOD):
        local = np.stack([x] * n)
        for step in range(sync * PERIOD, (sync + 1) * PERIOD):
            gradients = np.stack([SMALL_RATE.gradient(i, step, 0, local[i]) for i in range(n)])
            local -= 0.002 * (gradients / (abs(gradients) + 0.1) if adam else 0.5 * gradients)
        for index, rows in enumerate(ROWS):
            q = local[:, rows] - x[rows]
            m, norms = q.mean(0), np.linalg.norm(q, axis=2)
            u, _, vt = np.linalg.svd(m, full_matrices=False)
            d = u @ vt * ((norms**2).sum(0) / norms.sum(0) / np.linalg.norm(u @ vt, axis=1))[:, None]
            if sync >= 2:
                noise = q.var(0, ddof=1).sum()
                signal = (m**2).sum() - noise / n
                ratio = np.sqrt((signal + 19 * noise) / (signal + 19 * noise / n)) if adam else 2
                cosine = np.vdot(m, previous[index]) / np.linalg.norm(m) / np.linalg.norm(previous[index])
                gain = np.clip(ratio * np.vdot(m, previous[index]) / np.vdot(d, previous[index]), 1, 8)
                d *= 1 + np.clip((cosine - floor) / 0.7 / (1 - floor), 0, 1) * (gain - 1)
            x[rows], previous[index] = x[rows] + d, m
        history.append(x.flatten())
    return np.stack(history)


@pytest.mark.core
@pytest.mark.parametrize(("size", "adam"), [(2, False), (3, True), (32, True)])
def test_whole_blocks_and_their_gains_match_the_numpy_reference(size, adam):
    lean = Lean(PERIOD, compressor=None, overlap=0, sgd_lr_scale=0.5)
    found = simulate(size, lambda workers: train(workers, lean, SMALL_RATE, ADAM if adam else torch.optim.SGD))
    same(found[-1][PERIOD - 1 :: PERIOD], reference(size, adam))


@taking_turns(3)
def test_a_resume_keeps_the_gains_whose_state_only_the_owners_store(workers):
    make = partial(Training, workers, Lean(), SMALL_RATE, ADAM)
    assert_resumes_bit_exactly(make, at=19)
    training = make()
    differ(training.trajectory(), train(workers, Lean(match_progress=False), SMALL_RATE, ADAM))
    (state,) = training.engine.local_state()["units"][0]["state"].values()
    assert workers.gather_objects(sum(map(len, state.get("previous mean", {}).values()))) == [3000, 3000, 0]


@taking_turns(3)
def test_owners_keep_one_previous_mean_per_row_of_a_table_across_stages_and_a_resume(workers):
    problem = Problem((((31, 4),),), ((0.002,),) * 42)
    make = partial(Training, workers, Lean(Stages({0: 4, 24: 6})), problem, ADAM, as_tables=True)
    assert_resumes_bit_exactly(make, at=19)
    training = make()
    training.trajectory()
    (state,) = training.engine.local_state()["units"][0]["state"].values()
    own = [at + index for at, mean in state.get("previous mean", {}).items() for index in range(len(mean))]
    assert sorted(np.concatenate(workers.gather_objects(own))) == [*range(31 * 4)]


@taking_turns(2)
def test_the_gain_starts_a_period_after_the_warm_up(workers):
    warming = replace(SMALL_RATE, rates=tuple((0.0001 * min(step, 20),) for step in range(1, 31)))
    with_gain, without = (train(workers, Lean(match_progress=on), warming, ADAM) for on in (True, False))
    same(with_gain[:26], without[:26], 0)
    differ(with_gain, without)


def descend(size, algorithm, gradient, steps, table=False):
    """Return the workers' matrix or embedding table after 30 and all steps of Adam with ``gradient(rank, step)``."""

    def run(workers):
        layer = nn.Embedding.from_pretrained(torch.zeros(16, 24, dtype=torch.float64), freeze=False)
        p = layer.weight
        optimizer = torch.optim.Adam([p], 1e-4)
        engine = Engine(algorithm, [optimizer], workers, layer if table else None)
        for step in range(steps):
            if step == 30:
                with engine.consensus():
                    early = p.detach().clone()
            p.grad = torch.tensor(gradient(workers.rank, step))
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        engine.finish()
        return torch.stack([early, p.detach()]).numpy()

    return simulate(size, run)[0]


@pytest.mark.parametrize(("noise", "table"), [(0.1, False), (4.0, False), (4.0, True)])
def test_a_steady_descent_makes_the_progress_of_ddp_and_no_more(noise, table):
    slope = normal((16, 2), 0) @ normal((2, 24), 1)
    if table:  # with one second moment per row, steeper elements move farther than under Adam
        slope = np.sign(slope)

    def gradient(rank, step):
        return slope + noise * normal((16, 24), 2, rank, step)

    def mean_gradient(_, step):
        return np.mean([gradient(rank, step) for rank in range(8)], 0)

    def progress(algorithm, size=8, gradient=gradient):
        """Return that of the steps after the first pause, which lasts for five syncs."""
        before, after = descend(size, algorithm, gradient, 96, table)
        return -np.vdot(slope, after - before)

    ddp = progress("allreduce", 1, mean_gradient)
    assert 0.8 * ddp < progress(Lean()) < 1.1 * ddp
    assert progress(Lean(match_progress=False)) < 0.75 * ddp


@pytest.mark.parametrize("table", [False, True])
def test_an_oscillation_gets_no_gain_between_its_turning_points(table):
    def gradient(rank, step):
        return np.cos(0.1 * step + 1.0) * (normal((16, 24), 0) + normal((16, 24), 1, rank))

    same(descend(2, Lean(), gradient, 120, table), descend(2, Lean(match_progress=False), gradient, 120, table), 0)


@pytest.mark.parametrize("workers", [2, 8, 32])
def test_owners_have_equal_shares_of_gpt2_and_each_block_is_in_one_fragment(workers):
    model = [torch.empty(shape, device="meta") for shape in MODELS["gpt2"]]
    owners, loads = block_owners(model, workers), np.zeros((12, workers))
    for load, fragment in zip(loads, equal_slices(model, 12), strict=True):
        for p, rows in snap_to_blocks(fragment).items():
            for block in blocks_of(p, rows):
                load[owners[p].pop(block.start)] += len(block) * p.numel() // len(p)
    assert not any(owners.values())
    assert np.ptp(loads.sum(0)) <= 32 * 3072  # the largest block
    # Owners are balanced over the model. In one fragment, the extra blocks of several sizes can meet at one owner.
    assert loads.max() - loads.mean() < 2 * 32 * 3072


@pytest.mark.parametrize(
    "shape", [(8, 28672, 4096), (4, 2, 512, 512), (64, 10**6), (3, 5 * 10**6), (1, 4, 96, 96, 96), (2, 2, 2**22)]
)
def test_blocks_cover_a_tensor_with_long_rows_and_have_a_bounded_size(shape):
    p = torch.empty(shape, device="meta")
    width = block_shape(p).width
    pieces = [rows for fragment in equal_slices([p], 3) for rows in snap_to_blocks(fragment).values()]
    blocks = [block for rows in pieces for block in blocks_of(p, rows)]
    assert [0, *(block.stop for block in blocks)] == [*(block.start for block in blocks), p.numel() // width]
    assert max(map(len, blocks)) * width <= LARGEST_BLOCK


@pytest.mark.parametrize(
    "shape",
    [
        (1280, 2560, 3, 3),  # Stable Diffusion
        (1024, 1024, 3, 3, 3),  # a video autoencoder
        (1024, 3, 32, 32),  # a vision transformer's patches
        (1, 577, 1024),  # and its positions
        (1024, 64, 128),  # wav2vec 2.0's positional convolution
        (16384, 53248),  # Llama with 405 billion parameters
    ],
)
def test_convolutions_and_ordinary_matrices_are_not_cut_further(shape):
    p = torch.empty(shape, device="meta")
    assert blocks_of(p) == block_rows(*matrix_shape(p), 2**62)


@taking_turns(3)
def test_stacked_experts_train_as_separate_matrices_do(workers):
    def run(shapes):
        experts = [nn.Parameter(torch.zeros(shape, dtype=torch.float64)) for shape in shapes]
        optimizer = ADAM(experts, 0.002)
        engine = Engine(Lean(), [optimizer], workers)
        slope = torch.tensor(normal((3, 259, 64), 0) + normal((3, 259, 64), 1, workers.rank))
        for _ in range(20):
            for p, gradient in zip(experts, slope.chunk(len(experts)), strict=True):
                p.grad = gradient.view_as(p) + p.detach()
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        engine.enter_consensus(exact=True)  # the buckets of the final average ignore the experts
        return torch.cat([p.detach().flatten() for p in experts]).numpy()

    same(run([(3, 259, 64)]), run([(259, 64)] * 3))


def test_freezing_layers_one_by_one_leaves_no_unused_memory_in_the_slow_state():
    def run(workers):
        training = Training(workers, Lean(2), Problem((((8, 8),) * 6,), ((0.01,),) * 36), ADAM)
        for p in reversed(training.parameters):
            for _ in range(6):
                training.step()
            p.requires_grad_(False)
        means = [
            x for state in training.engine.runtimes[0].state.values() for x in state.get("previous mean", {}).values()
        ]
        storages = {x.untyped_storage().data_ptr(): x.untyped_storage().nbytes() for x in means}
        assert sum(storages.values()) == sum(x.nbytes for x in means) > 0

    simulate(2, run, largest=1000)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_cutting_a_large_tensor_into_buckets_changes_no_bit(dtype):
    problem = Problem((((700, 40), (4, 256, 64)),), ((0.02,),) * 12)

    def run(workers):
        make = partial(Training, workers, Lean(4), problem, ADAM, dtype)
        training = make()
        trajectory = training.trajectory()
        assert_resumes_bit_exactly(make, at=7, expected=trajectory)
        return trajectory, len(training.engine.runtimes[0].in_flight)

    (cut, many), (whole, one) = (simulate(2, run, largest=largest)[0] for largest in (6000, 10**6))
    assert (many, one) == (3, 1)
    same(cut, whole, 0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_on_a_gpu_a_third_of_gpt2_is_one_bucket_and_the_whole_at_least_eight(dtype):
    model = [nn.Parameter(torch.empty(shape, dtype=dtype, device="meta")) for shape in MODELS["gpt2"]]

    def bucket_sizes(sync_every):
        runtime = Lean(sync_every).bind(ADAM(model), Workers())
        runtime.bucket_numel *= ON_GPU
        fragments = runtime.layout(model, runtime.fragments)
        return [sum(bucket.sizes) for fragment in fragments for bucket in runtime._buckets(fragment)]

    in_thirds, at_once = bucket_sizes(6), bucket_sizes(2)
    assert len(in_thirds) == 3
    assert 8 * max(at_once) <= sum(at_once) == sum(in_thirds) == sum(p.numel() for p in model)
