"""Frozen tensors of any type are neither widened nor sent, and a change to them inside consensus() is consistent."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.profiler import profile

from lightning_slowmo import local_steps
from lightning_slowmo.communication import checksums as sums
from lightning_slowmo.communication.packed_weights import stored_parts
from lightning_slowmo.engine.tensors.edits import fingerprints
from tests.engine.quantized_bases import QUANTIZERS
from tests.on_workers import simulate


def as_bytes(t):
    return [x.reshape(-1).view(torch.uint8).tolist() for x in stored_parts(t)]


@pytest.mark.parametrize("shape", [(), (0,), (0, 3), (23,), (23, 1), (3, 17), (9, 2), (4, 3, 2, 2)])
def test_checksums_and_norms_do_not_depend_on_the_tiles(shape, monkeypatch):
    monkeypatch.setattr(sums, "TILE", 7)
    x = torch.randn(shape, generator=torch.Generator().manual_seed(0)).half()
    x = x.to(memory_format=torch.channels_last) if x.dim() == 4 else x
    words = x.view(torch.int16).numpy().reshape((len(x), -1) if x.dim() > 1 and x.numel() else (1, x.numel()))
    total = sum(int(word) * (8190 * (2 * j + 1) + 2 * i + 1) for (i, j), word in np.ndenumerate(words))
    assert sums.stored_checksums([x]).item() == (total ^ total >> 32) % 2**52  # checkpoints store these
    for order in (1, 2):
        assert sums.norms([x], order).item() == pytest.approx(np.linalg.norm(x.double().flatten(), order), rel=1e-6)


@pytest.mark.parametrize("kind", QUANTIZERS)
def test_no_comparison_widens_a_whole_tensor(kind, monkeypatch):
    monkeypatch.setattr(sums, "TILE", 2**10)
    monkeypatch.setattr(sums, "HASHED_BYTES", 2**12)
    base = QUANTIZERS[kind](torch.randn(256, 256))
    with profile(profile_memory=True) as recorded:
        sums.norms([base]), sums.checksums([base]), fingerprints([base])
    assert 0 < max(event.self_cpu_memory_usage for event in recorded.events()) <= 8 * 2**10


@pytest.mark.parametrize("preset", ["slowmo", "lean", "allreduce"])
@pytest.mark.parametrize("kind", QUANTIZERS)
def test_a_frozen_base_is_broadcast_once_and_never_copied(kind, preset):
    bases = [QUANTIZERS[kind](torch.randn(256, 256)) for _ in range(2)]
    first = as_bytes(bases[0])

    def train(workers):
        model = nn.Linear(4, 1)
        model.base = nn.Parameter(bases[workers.rank], requires_grad=False)
        optimizer = torch.optim.AdamW(model.parameters())
        with local_steps(model, optimizer, preset, workers) as steps:
            sent = workers.sent
            for x in torch.randn(13, 4):
                model(x).backward()
                optimizer.step()
            with steps.consensus():
                assert all(t.requires_grad for t, _ in steps.engine.averaged_model.local_values)
        assert workers.sent - sent < 2**13
        assert as_bytes(model.base) == first

    simulate(2, train)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float8_e4m3fn])
def test_a_teacher_that_changes_is_worker_0s_in_the_averaged_model(dtype):
    def train(workers):
        model = nn.Linear(4, 1)
        model.teacher = nn.Parameter(torch.zeros(8).to(dtype), requires_grad=False)
        with local_steps(model, torch.optim.SGD([model.weight, model.bias]), "slowmo", workers) as steps:
            model(torch.randn(4)).backward()
            steps.engine.replica.optimizers[0].step()
            model.teacher.fill_(2.0 * workers.rank)
            with steps.consensus():
                assert model.teacher.float().tolist() == [0] * 8
            assert model.teacher.float().tolist() == [2 * workers.rank] * 8

    simulate(2, train)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("inside", "stays"), [([1], True), ([-1], True), ([1, -1], False), ([], False)])
def test_an_adapter_that_is_merged_across_the_end_of_consensus_stays_averaged(inside, stays, dtype):
    def train(workers):
        model = nn.Linear(32, 32, bias=False, dtype=dtype)
        model.base = nn.Parameter(torch.randn(32, 32, dtype=dtype), requires_grad=False)
        optimizer = torch.optim.SGD([model.weight], 0.1)
        with local_steps(model, optimizer, "slowmo", workers) as steps:
            model(torch.full((32,), 1.0 + workers.rank, dtype=dtype)).mean().backward()
            optimizer.step()
            local = model.weight.clone()
            with steps.consensus():
                average = model.weight.clone()
                for sign in inside:
                    model.base.data += sign * model.weight.data
                resumed = steps.engine.averaged_model.values_after_leaving()[model.weight].clone()
            assert not torch.equal(local, average)
            assert torch.equal(model.weight, average if stays else local)
            assert torch.equal(model.weight, resumed)

    torch.manual_seed(0)
    simulate(2, train)
