"""The quantized all-reduce of a model on torch's own mesh, against exact HSDP, and under transformers' Trainer."""

import os
import warnings
from argparse import Namespace
from functools import cache
from importlib.util import find_spec

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from lightning_slowmo import SlowMoCallback, register_quantized_fsdp_hook
from lightning_slowmo.communication.checksums import checksums
from tests.harness import run, run_trainers
from tests.strategies.hybrid_fits import Network, batches, gradients_of, hybrid_mesh, join_two_nodes, whole
from tests.strategies.sharded_fits import assert_equal

pytestmark = pytest.mark.processes

CASES = {
    "plain": {},
    "a divide factor": {"factor": 3.0},
    "three micro-batches": {"micro_batches": 3},
    "bf16": {"features": ["bf16"]},
    "one shard per worker": {"shape": (4, 1)},
    "tensor parallelism": {"shape": (2, 1, 2)},
}


@cache
def mesh_of(shape):
    return dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard", "tensor")[: len(shape)])


def backward(rank, hooked, features=(), shape=(2, 2), factor=None, micro_batches=1):
    """Return the gradients of one step, and the hook's report."""
    model, mesh = Network(features), mesh_of(shape)
    if mesh.ndim == 3:
        parallelize_module(model.blocks[1], mesh["tensor"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        rank //= mesh.size(2)
    model.shard(mesh["replicate", "shard"])
    hook = register_quantized_fsdp_hook(model, bits=8) if hooked else None
    for module in model.modules():
        if factor and isinstance(module, FSDPModule):
            module.set_gradient_divide_factor(factor)
            module.set_force_sum_reduction_for_comms(True)  # gloo has no other way to apply a factor
    for index, tokens in enumerate(batches(micro_batches, rank)):
        model.set_requires_all_reduce(index == micro_batches - 1)
        model(tokens).backward()
    return gradients_of(model), hook and hook._report


def gradients_on(rank, mesh, given, close=False):
    model = Network().shard(mesh)
    hook = register_quantized_fsdp_hook(model, given, bits=8)
    if close:
        hook._close()
    model(batches(1, rank)[0]).backward()
    return gradients_of(model)


def with_a_part_on_all_ranks():
    parts = [fully_shard(nn.Linear(8, 8), mesh=mesh) for mesh in (hybrid_mesh(), None)]
    register_quantized_fsdp_hook(nn.Sequential(*parts))


REFUSED = {
    "DistributedConfig(dp_replicate_size=nodes": lambda: register_quantized_fsdp_hook(Network().shard(None)),
    "1.weight is distributed over ranks [0, 1, 2, 3]": with_a_part_on_all_ranks,
    "the same first dimension": lambda: register_quantized_fsdp_hook(Network().shard(hybrid_mesh()), mesh_of((4, 1))),
}


def error_of(function):
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        function()
    return str(caught.value)


def warnings_of(model):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        register_quantized_fsdp_hook(model)
    return [str(each.message) for each in caught]


def run_all(rank):
    join_two_nodes(rank)
    found = {name: [backward(rank, hooked, **case) for hooked in (False, True)] for name, case in CASES.items()}
    found["within workers"] = gradients_on(rank, hybrid_mesh()["shard"], hybrid_mesh())
    found["with its mesh"] = gradients_on(rank, hybrid_mesh(), hybrid_mesh())
    found["closed"] = gradients_on(rank, hybrid_mesh(), None, close=True)
    adapted = nn.Sequential(fully_shard(nn.Linear(8, 8).requires_grad_(False), mesh=hybrid_mesh()), nn.Linear(8, 8))
    found["idle"] = warnings_of(Network().shard(mesh_of((1, 4)))) + warnings_of(adapted)
    return found | {message: error_of(function) for message, function in REFUSED.items()}


@pytest.fixture(scope="module")
def ranks():
    return run(4, run_all)


@pytest.mark.parametrize("case", CASES)
def test_gradients_are_those_of_exact_hsdp_up_to_the_rounding_and_equal_on_all_ranks(ranks, case):
    (exact, _), (ours, report) = ranks[0][case]
    expected, found = (torch.cat([each[name].flatten() for name in exact]) for each in (exact, ours))
    assert 0.5 / 2**8 < (found - expected).norm() / expected.norm() < 5 / 2**8
    assert report.count == 1
    for other in ranks:
        assert_equal(other[case][1][0], ours)


def test_micro_batches_without_an_all_reduce_send_nothing(ranks):
    assert ranks[0]["three micro-batches"][1][1] == ranks[0]["plain"][1][1]


@pytest.mark.parametrize("way", ["within workers", "with its mesh"])
def test_both_ways_to_shard_give_the_same_bits(ranks, way):
    assert_equal(ranks[0][way], ranks[0]["plain"][1][0])


def test_a_closed_hook_gives_fsdp_its_exact_all_reduce_back(ranks):
    assert_equal(ranks[0]["closed"], ranks[0]["plain"][0][0])


def test_a_hook_with_nothing_to_quantize_warns(ranks):
    one_replica, only_adapters = ranks[0]["idle"]
    assert "mesh has one replica" in one_replica
    assert "No trained parameter is sharded" in only_adapters


@pytest.mark.parametrize("message", REFUSED)
def test_a_model_without_fitting_replicas_is_refused_on_all_ranks(ranks, message):
    for found in ranks:
        assert message in found[message]


def with_transformers(rank, folder):
    """Train a small Llama with exact HSDP and with 8 bits, and resume, export and disturb the quantized run."""
    import transformers
    from transformers.distributed import DistributedConfig

    from benchmarks.links import sharded_transformers as benchmark

    benchmark.SHARDS, given = int(os.environ["WORLD_SIZE"]) // 2, Namespace(steps=3, seed=1)

    class SaveAfterTwo(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_save = state.global_step == 2

    class Disturb(transformers.TrainerCallback):
        def on_optimizer_step(self, *_, model, **__):
            model.model.norm.weight.detach().to_local().add_(rank >= benchmark.SHARDS)

    def trained(*callbacks, weights="pretrained", resume=None):
        trainer = benchmark.make_trainer(folder / weights, folder, given, *callbacks)
        trainer.args.gradient_accumulation_steps, trainer.args.optim = 2, "sgd"
        trainer.args.learning_rate = 0.1
        trainer.train(resume_from_checkpoint=resume)
        return trainer

    def flat(model):
        return torch.cat([x.flatten() for x in whole(model.named_parameters()).values()])

    def error(*callbacks, layout=None):
        trainer = benchmark.make_trainer(folder / "pretrained", folder, given, *callbacks)
        if layout:
            model = transformers.AutoModelForCausalLM.from_pretrained(folder / "pretrained", distributed_config=layout)
            trainer = transformers.Trainer(model, trainer.args, None, trainer.train_dataset, callbacks=[*callbacks])
        with pytest.raises((ValueError, RuntimeError)) as caught:
            trainer.train()
        return str(caught.value)

    before, callback = flat(transformers.AutoModelForCausalLM.from_pretrained(folder / "pretrained")), quantized()
    exact, ours = trained(), trained(SaveAfterTwo(), callback)
    resumed = trained(quantized(), weights="checkpoint-2", resume=str(folder / "checkpoint-2"))
    return {
        "updates": [flat(trainer.model) - before for trainer in (exact, ours)],
        "all-reduces": callback.report.count,
        "checksums": [checksums(trainer.model.parameters()) for trainer in (ours, resumed)],
        "export": benchmark.error_of_export(ours, folder / "exported"),
        "local steps": error(SlowMoCallback("lean")),
        "all nodes": error(quantized(), layout=DistributedConfig(fsdp_size=dist.get_world_size())),
        "disturbed": error(Disturb(), SaveAfterTwo(), quantized()),
    }


def quantized():
    return SlowMoCallback("quantized", bits=8)


@pytest.mark.skipif(not find_spec("transformers") or not find_spec("accelerate"), reason="needs both libraries")
@pytest.mark.parametrize("processes", [2, pytest.param(4, marks=pytest.mark.slow)])
def test_transformers_trainer_trains_resumes_and_exports_a_hybrid_sharded_model(processes, tmp_path):
    import transformers

    transformers.set_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=64, **sizes))
    model.save_pretrained(tmp_path / "pretrained")
    torch.save(torch.randint(64, (256, 8)), tmp_path / "tokens.pt")
    (tmp_path / "plan.json").write_text("null")
    ranks = run_trainers(processes, with_transformers, tmp_path)
    for found in ranks:
        exact, ours = found["updates"]
        assert 0.5 / 2**8 < (ours - exact).norm() / exact.norm() < 5 / 2**8
        assert ours.equal(ranks[0]["updates"][1])
        assert found["all-reduces"] == 3
        assert torch.equal(*found["checksums"])
        assert found["export"] == 0
        assert "this one is sharded" in found["local steps"]
        assert "DistributedConfig(dp_replicate_size=nodes" in found["all nodes"]
        assert found["disturbed"].startswith("model.norm.weight differs between the workers")
