"""Compressed syncs of shards under the Trainer, with all that a large model brings."""

from dataclasses import replace

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

from lightning_slowmo import QPRSGD, QSGD, DiLoCo, Engine, Lean, LocalSGD, SlowMo, SparseLoCo, TopK, Uniform, Workers
from tests.harness import run, run_trainers
from tests.strategies.sharded_fits import BATCHES, assert_equal, fit, sharded

pytestmark = pytest.mark.processes

TENSOR_PARALLEL = {"tensor_parallel_size": 2}
NOISY = QSGD(6, norm="max")
LARGE = "tied", "meta device", "mixed precision", "activation checkpointing", "wide experts"
CASES = {
    "lean": ("lean", {}, {"features": LARGE}),
    "tensor parallelism": (Lean(compressor=NOISY), TENSOR_PARALLEL, {"features": ["no FSDP"]}),
    "LoRA": ("lean", {}, {"features": ["LoRA"]}),
    "bf16-true": (SlowMo(sync_every=BATCHES, compressor=Uniform(4)), {}, {"precision": "bf16-true"}),
    "offloaded": ("lean", {"offload_slow_state": "cpu"}, {}),
    "one file": ("lean", {"save_distributed_checkpoint": False}, {"features": LARGE}),
    "lean_auto": ("lean_auto", {}, {}),
    "slowmo over local_sgd": (SlowMo(LocalSGD(2), 4, compressor=NOISY), {}, {}),
    "diloco": (DiLoCo(4, compressor=TopK(0.5), overlap=2, fragments=2), {}, {}),
    "sparse_loco": (SparseLoCo(3), {}, {}),
    "qprsgd": (QPRSGD(3), TENSOR_PARALLEL, {}),
    "qprsgd by gossip": (QPRSGD(3, transport="gossip"), TENSOR_PARALLEL, {}),
}


def fit_and_resume(rank, name, folder):
    algorithm, settings, options = CASES[name]
    first = fit(rank, 4, sharded(algorithm, **settings), save=folder, **options)
    return first, fit(rank, 4, sharded(algorithm, **settings), resume=f"{folder}/step={BATCHES}.ckpt", **options)


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.slow] * (name != "lean")) for name in CASES])
def test_shards_learn_stay_equal_and_resume_exactly(name, tmp_path):
    if name == "LoRA":
        pytest.importorskip("peft")
    ranks = run_trainers(4, fit_and_resume, name, tmp_path)
    for first, resumed in ranks:
        assert first["losses"][1] < 0.95 * first["losses"][0]
        assert "Divergence" not in first["warnings"]
        assert "esuming from the averaged" not in resumed["warnings"]
        for part in ("weights", "slow"):  # also the replicas within a worker
            assert_equal(first["end"][part], ranks[0][0]["end"][part])
        if name != "lean_auto":  # its schedule depends on timing
            assert_equal(resumed["end"], first["end"])


def round_equal_shards(rank):
    """Return one sync's result for a tensor whose two shards are equal, with each algorithm."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))["shard"]
    workers, results = Workers.from_world(per_node=2), []
    algorithms = Lean(1, overlap=0), DiLoCo(1), SparseLoCo(1), QPRSGD(1), QPRSGD(1, transport="gossip")
    for algorithm in algorithms:
        p = torch.nn.Parameter(DTensor.from_local(torch.zeros(100), mesh, [Shard(0)]))
        p.grad = DTensor.from_local(torch.linspace(0, 1 + workers.rank, 100), mesh, [Shard(0)])
        optimizer = torch.optim.SGD([p], 1.0)
        engine = Engine(replace(algorithm, compressor=NOISY), [optimizer], workers)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        results.append(p.to_local().tolist())
    return results


def test_different_shards_draw_different_noise():
    for first, second, *_ in zip(*run(4, round_equal_shards), strict=True):
        assert first != second
        assert first == pytest.approx(second, abs=0.2)
