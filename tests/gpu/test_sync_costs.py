"""What a compressed sync costs on a GPU: no resting memory if it is offloaded, and no host work per block."""

import gc
import sys
from functools import partial
from threading import Thread

import pytest
import torch
from torch import nn

from benchmarks.emulated_gpu.device import CARD, OnCard, Pretend
from benchmarks.emulated_gpu.streams import PretendWithStreams
from lightning_slowmo import QPRSGD, DiLoCo, Engine, Lean, SparseLoCo, Stages, Uniform, Workers, together
from lightning_slowmo.communication import buckets
from lightning_slowmo.kernels.orthogonalize import orthogonal_factor
from tests.harness import run

ADAM, SGD = partial(torch.optim.Adam, lr=0.01), partial(torch.optim.SGD, lr=0.1, momentum=0.5)
CASES = {
    "lean": (Lean(Stages({0: 2, 12: 4}), overlap=4, keep_local=0.3), ADAM, torch.float32),
    "lean with damping": (Lean(damp_momentum=True), SGD, torch.bfloat16),
    "blocking lean": (Lean(6, overlap=0), ADAM, torch.float32),
    "two phases": (DiLoCo(6, compressor=Uniform(4), overlap=2), SGD, torch.float32),
    "ring": (QPRSGD(sync_every=6, transport="ring"), SGD, torch.float32),
    "all-gather": (SparseLoCo(sync_every=6), SGD, torch.float32),
}


def large_storages():
    """Return the addresses of all memory on the GPU, except that of samples and layouts."""
    gc.collect()
    storages = (x.inner.untyped_storage() for x in gc.get_objects() if type(x) is OnCard)
    return {storage.data_ptr() for storage in storages if storage.nbytes() > 4096}


def train(workers, case, offload):
    """Return the averaged and the local parameters, and the number of the algorithm's tensors that rest on the GPU."""
    algorithm, make_optimizer, dtype = CASES[case]
    torch.manual_seed(0)
    model = nn.ModuleList([nn.Embedding(90, 90), nn.Linear(90, 140)]).to(dtype).to(CARD)
    optimizer = make_optimizer(model.parameters())
    engine = Engine(algorithm, [optimizer], workers, model, offload_slow_state=offload)
    for step in range(18):
        for p in model.parameters():
            p.grad = torch.sin(99 * (1 + workers.rank) * p.detach()) + p.detach().sign()
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        if step == 8:
            with engine.consensus():
                values = [p.detach().cpu() for p in model.parameters()]
    engine.local_state()  # waits for the results in flight, and keeps them
    engine.replica.overwrites.reset(())
    of_training = {x.data_ptr() for p in model.parameters() for x in (p, p.grad, *optimizer.state[p].values())}
    resting = len(large_storages() - of_training)
    values += [p.detach().cpu() for p in model.parameters()]
    engine.finish()
    return values, resting


def compare_with_offload(rank):
    workers = Workers.from_world()
    gc.freeze()  # so that the searches skip the imported modules
    for case in CASES:
        with PretendWithStreams() as card:
            (found, left), (expected, usual) = (train(workers, case, offload) for offload in ("cpu", None))
        assert all(map(torch.equal, found, expected, strict=True)), case
        assert left == 0 < usual, case
        assert not card.races, (case, card.races)


@pytest.mark.processes
def test_offloading_leaves_nothing_on_the_gpu_and_changes_no_bit():
    run(2, compare_with_offload)


def test_a_large_offloaded_tensor_is_added_by_rows_with_the_same_bits(monkeypatch):
    monkeypatch.setattr(buckets, "LARGEST", 10)
    state, x = torch.randn(7, 4, generator=torch.Generator().manual_seed(0)), torch.linspace(0, 1, 28)
    with Pretend():
        offloaded = buckets.Bucket([state.to(CARD)], tensors=[state.clone()])
        offloaded.add(x.to(CARD, copy=True), 0.3)
        found = offloaded.add_to(x.to(CARD, copy=True), -1).cpu()
    assert torch.equal(found, x - state.flatten().add(x, alpha=0.3))


def lines_of_one_sync(blocks):
    """Count the lines of Python in a sync of a matrix with blocks of two heights. The emulation adds some per view."""
    lines = 0

    def count(frame, event, argument):
        nonlocal lines
        lines += 1
        return count

    def work(workers):
        p = nn.Parameter(torch.zeros(128 * blocks - blocks // 2, 32, device=CARD))
        optimizer = torch.optim.SGD([p], 0.1)
        runtime = Lean(1, overlap=0).bind(optimizer, workers)
        runtime.start()
        for tracer in (None, count):
            workers.gather_objects(None)
            sys.settrace(tracer)
            runtime.sync()
            runtime.apply_now()

    previous = sys.gettrace()
    try:
        with Pretend():
            together(Workers.simulated(3), work)
    finally:
        sys.settrace(previous)
    return lines


def test_the_host_does_no_work_per_block_after_the_first_sync():
    assert 0 < lines_of_one_sync(240) < 1.02 * lines_of_one_sync(60)


def test_orthogonalizing_in_another_thread_keeps_the_autocast_cache():
    weight = nn.Parameter(torch.eye(2))
    with torch.autocast("cpu"):
        before = weight @ weight
        thread = Thread(target=orthogonal_factor, args=[torch.eye(2)])
        thread.start()
        thread.join()
        after = weight @ weight
        assert orthogonal_factor(torch.eye(2)).dtype == torch.float32
    assert after.grad_fn.next_functions == before.grad_fn.next_functions  # the same cast of the weight
