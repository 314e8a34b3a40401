"""What is sent for a validation or a checkpoint, and where nothing needs to be: weights that all workers have."""

import numpy as np
import pytest
import torch

from lightning_slowmo import DiLoCo, Engine, IsoLoCo, LocalSGD, SlowMo, SparseLoCo
from lightning_slowmo.communication.checksums import checksums
from lightning_slowmo.communication.equal_tensors import broadcast_if_different
from lightning_slowmo.compression import Uniform
from tests.algorithms.training import Problem, Training, same, train
from tests.on_workers import taking_turns

pytestmark = pytest.mark.core

PROBLEM = Problem((((60, 40), (40,)), ((512,),)), ((0.02, 0.02),) * 14)

COMPRESSED = [
    IsoLoCo(5, compressor=Uniform(3), overlap=1),
    IsoLoCo(5, compressor=Uniform(3)),
    DiLoCo(4, compressor=Uniform(3), overlap=1, fragments=2),
    SparseLoCo(5),
    SlowMo(LocalSGD(2), sync_every=6, compressor=Uniform(3)),
]


@taking_turns(3, each=COMPRESSED)
def test_a_validation_between_syncs_is_quantized_and_does_not_change_training(workers, case):
    training, rows = Training(workers, case, PROBLEM), []
    common = training.values()
    for _ in PROBLEM.rates:
        training.step()
        rows.append(training.values())
        mean, before = np.mean(workers.gather_objects(rows[-1]), axis=0), workers.sent
        with training.engine.consensus():
            shown = training.values()
            sent = workers.sent - before
        assert len({row.tobytes() for row in workers.gather_objects(shown)}) == 1
        assert np.linalg.norm(shown - mean) <= 0.3 * np.linalg.norm(mean - common)
        assert sent < 0.15 * 8 * 2 * len(mean)  # of float64
    same(np.stack(rows), train(workers, case, PROBLEM))


@taking_turns(3, each=[DiLoCo(4, overlap=1), DiLoCo(4, compressor=Uniform(3), overlap=1), LocalSGD(4, overlap=2)])
def test_a_validation_reuses_the_average_of_a_sync_at_the_same_step(workers, case):
    training = Training(workers, case, PROBLEM)
    for _ in range(4):
        training.step()
    before = workers.sent
    with training.engine.consensus():
        assert len({row.tobytes() for row in workers.gather_objects(training.values())}) == 1
    assert workers.sent - before < 1000


@taking_turns(2)
def test_overwritten_weights_are_validated_without_quantization(workers):
    training = Training(workers, COMPRESSED[0], PROBLEM)
    training.engine.defer_outer_step = True  # hooks may change weights between two batches
    for _ in range(10):
        training.engine.before_batch()
        training.step()
    with torch.no_grad():
        for p in training.parameters:
            p.fill_(100 + workers.rank)
    with training.engine.consensus():
        np.testing.assert_array_equal(training.values(), 100.5)


@taking_turns(3)
def test_only_weights_that_differ_are_sent(workers):
    alike, other = torch.arange(1000.0), torch.full((50,), float(workers.rank))
    broadcast_if_different(workers, [alike, other])
    assert other.tolist() == [0.0] * 50
    assert workers.sent <= 50 * 4 + 2 * 2 * 8
    before = workers.sent
    optimizer = torch.optim.SGD([torch.nn.Parameter(alike)], lr=0.1)
    engine = Engine(COMPRESSED[0], [optimizer], workers)
    engine.after_backward()  # the first weights
    with engine.consensus():
        pass
    assert workers.sent - before < 1000


def test_tensors_that_are_hashed_together_have_the_checksums_of_their_words():
    tensors = [torch.randn(shape) for shape in [(), (5,), (2, 3, 2, 2), (400_000,)] * 3]
    tensors[2] = tensors[2].contiguous(memory_format=torch.channels_last)
    alone = checksums(t.view(torch.int32) for t in tensors)
    assert torch.equal(checksums(tensors), alone)
    assert len(alone.unique()) == len(tensors)


def test_a_checksum_depends_on_the_order_of_elements_and_not_on_the_memory_layout():
    tensors = [torch.randperm(100, generator=torch.Generator().manual_seed(seed)) for seed in range(5)]
    tensors += [tensors[0].view(10, 10).T, torch.tensor(1.0), torch.tensor(True)]
    assert len(set(checksums(tensors).tolist())) == len(tensors)
    image = torch.randn(2, 3, 4, 5)
    assert len(set(checksums([image, image.contiguous(memory_format=torch.channels_last)]).tolist())) == 1


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.int64, torch.int32])
def test_checksums_distinguish_round_numbers(dtype):
    """Their last bits are all 0, as those of a count that a buffer holds."""
    counts = [torch.tensor(float(count)).to(dtype) for count in (0, 1, 2, 3, 4, 8, 16, 64, 100, 128, 160, 200)]
    assert len(set(checksums(counts).tolist())) == len(counts)
    assert len(set(checksums([count.expand(3, 2).contiguous() for count in counts]).tolist())) == len(counts)
