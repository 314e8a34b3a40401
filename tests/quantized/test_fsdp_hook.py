"""The quantized all-reduce of FSDP2's shards in plain PyTorch and in Fabric, on two nodes of two processes."""

import gc
import warnings
import weakref
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch

import pytest
import torch
from lightning.fabric import Fabric
from torch import nn
from torch.distributed.fsdp import FSDPModule, fully_shard

from lightning_slowmo import QuantizedModelParallelFabricStrategy, register_quantized_fsdp_hook
from lightning_slowmo.quantized.bucket_all_reduce import BucketAllReduce
from lightning_slowmo.quantized.fsdp_buckets import SMALLEST_BUCKET
from tests.harness import run_trainers
from tests.strategies.hybrid_fits import RATE, Network, batches, gradients_of, hybrid_mesh, join_two_nodes, whole
from tests.strategies.sharded_fits import assert_equal

pytestmark = pytest.mark.processes


def sharded(features=()):
    return Network(features).shard(hybrid_mesh()["shard"])


STOCHASTIC = {"bits": 4, "error_feedback": False}  # for the passes that have no optimizer


def hooked(features=(), **settings):
    model = sharded(features)
    return model, register_quantized_fsdp_hook(model, hybrid_mesh(), **settings)


def sgd(model):
    return torch.optim.SGD(model.parameters(), RATE, momentum=0.5)


def train(rank, model, optimizer, steps, no_sync, backward=torch.Tensor.backward, set_to_none=True):
    """Take steps of two micro-batches, and return the weights."""
    for step in steps:
        first, last = batches(2, seed=10 * step + rank)
        with no_sync():
            backward(model(first))
        backward(model(last))
        optimizer.step()
        optimizer.zero_grad(set_to_none)
    return [*whole(model.named_parameters()).values()]


def in_fabric(rank, steps, save=None, resume=None):
    """Train with a strategy that shards the model; or resume with the strategy's name, and shard before the set-up."""
    sharding = QuantizedModelParallelFabricStrategy(lambda model, mesh: model.shard(mesh["data_parallel"]))
    fabric = Fabric(accelerator="cpu", devices=2, num_nodes=2, strategy="quantized_fsdp" if resume else sharding)
    fabric.launch()
    model = fabric.setup(Network(seed=1).shard(fabric.strategy.device_mesh["data_parallel"]) if resume else Network())
    state = {"model": model, "optimizer": fabric.setup_optimizers(sgd(model))}
    if resume:
        fabric.setup(Network().requires_grad_(False))  # a teacher needs neither shards nor a hook
        fabric.load(resume, state)
    weights = train(rank, *state.values(), steps, partial(fabric.no_backward_sync, model), fabric.backward)
    if save:
        fabric.save(save, state)
    return weights, fabric.strategy.report.count, fabric.strategy.distributed_sampler_kwargs


def in_plain_pytorch(rank, use_no_sync=True, **options):
    model, hook = hooked()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        weights = train(rank, model, sgd(model), range(3), hook.no_sync if use_no_sync else nullcontext, **options)
    return weights, sum("without no_sync" in str(each.message) for each in caught)


def launches_before_the_last_block(rank):
    """Return for two passes how many buckets are launched when the backward pass reaches its last block."""
    (model, _), counts = hooked(["reversed"], **STOCHASTIC), []
    with patch.object(BucketAllReduce, "launch", autospec=True, side_effect=BucketAllReduce.launch) as launch:
        model.blocks[2][1].register_full_backward_hook(lambda *_: counts.append(launch.call_count))
        for tokens in batches(2, rank):
            launch.reset_mock()
            model.zero_grad()
            model(tokens).backward()
    return counts


def errors_of_means(rank):
    """Return a matrix's error after one pass, and that of its mean over 16 passes with the same batch."""
    (model, _), exact, (tokens,), found = hooked(**STOCHASTIC), Network().shard(hybrid_mesh()), batches(1, rank), []
    exact(tokens).backward()
    for _ in range(16):
        model.zero_grad()
        model(tokens).backward()
        found.append(model.out.weight.grad.full_tensor())
    errors = torch.stack(found) - gradients_of(exact)["out.weight"]
    return errors[0].norm(), errors.mean(0).norm()


def moved_between_steps(rank):
    """Train as ``in_plain_pytorch``, but convert the model and its gradients there and back before each step."""
    model, hook = hooked()
    optimizer = sgd(model)

    def convert(*_):
        model.double().float().cpu()

    optimizer.register_step_pre_hook(convert)
    return train(rank, model, optimizer, range(3), hook.no_sync), 0


def with_a_separate_head(rank, split):
    """Return the bytes and the gradients of the third step. The head is so small that it would share a bucket."""
    torch.manual_seed(0)
    model = nn.ModuleList([nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32)), nn.Linear(32, 16)])
    trunk, head = (fully_shard(part, mesh=hybrid_mesh()["shard"]) for part in model)
    with patch.dict(SMALLEST_BUCKET, cpu=2**15):
        hook = register_quantized_fsdp_hook(model, hybrid_mesh(), **STOCHASTIC)
    steps = []
    for x in torch.randn(3, 4, 32, generator=torch.Generator().manual_seed(rank)):
        model.zero_grad()
        before, hidden = hook.bytes_sent, trunk(x)
        cut = hidden.detach().requires_grad_() if split else hidden
        hook.passes = 0  # for the same rounding
        head(cut).square().mean().backward()
        if split:
            hook.passes = 0
            hidden.backward(cut.grad)
        steps.append(gradients_of(model))
    return hook.bytes_sent - before, steps


def is_released(rank):
    model, hook = hooked()
    model(batches(1, rank)[0]).backward()
    references = weakref.ref(hook), weakref.ref(model.out.weight)
    del model, hook
    gc.collect()
    gc.collect()  # the hook goes with the model, and the parameters with the hook
    return [reference() is None for reference in references]


def register(model, **options):
    register_quantized_fsdp_hook(model, hybrid_mesh(), **options)


def assign_weights(rank):
    model, _ = hooked()
    model.load_state_dict(model.state_dict(), assign=True)


def step_in_backward(rank):
    model, _ = hooked()
    model.out.weight.register_post_accumulate_grad_hook(lambda p: setattr(p, "grad", None))
    model(batches(1, rank)[0]).backward()


def divide_before_the_set_up(rank):
    model = sharded()
    model.gate.set_gradient_divide_factor(1.0)
    register(model)


def divide_after_the_set_up(rank):
    model, _ = hooked()
    model.blocks[0].set_gradient_divide_factor(2.0)
    model(batches(1, rank)[0]).backward()


def finalize_manually(rank):
    model, _ = hooked()
    model.set_manual_backward_finalization(True)
    model(batches(1, rank)[0]).backward()
    model.finalize_backward()


REFUSED = {
    "mesh must have all processes": lambda _: register_quantized_fsdp_hook(sharded(), hybrid_mesh()["shard"]),
    "has no sharded parameter": lambda _: register(Network()),
    "is distributed over ranks [0, 1, 2, 3]": lambda _: register(Network().shard(None)),
    "is on the meta device": lambda _: register(sharded(["meta device"])),
    "has sparse gradients": lambda _: register(
        fully_shard(nn.Embedding(4, 4, sparse=True), mesh=hybrid_mesh()["shard"])
    ),
    "register only one": lambda _: register(hooked()[0]),
    "the same bits and seed": lambda rank: register(sharded(), seed=rank // 3),
    "the same shapes, dtypes, sharding and frozen": lambda rank: register(sharded(["frozen"] if rank > 1 else [])),
    "remove set_gradient_divide_factor": divide_before_the_set_up,
    "has a gradient divide factor": divide_after_the_set_up,
    "allow_divergence must be": lambda _: register(sharded(), allow_divergence="warn"),
    "load without assign": assign_weights,
    "out.weight was removed before its all-reduce": step_in_backward,
}
if hasattr(FSDPModule, "finalize_backward"):
    REFUSED["remove set_manual_backward_finalization"] = finalize_manually


def error_of(function, rank):
    try:
        function(rank)
    except (ValueError, RuntimeError) as error:
        return str(error)
    return "no error"


def run_all(rank, path):
    join_two_nodes(rank)
    return {
        "fabric": in_fabric(rank, range(2), save=path),
        "resumed": in_fabric(rank, range(2, 3), resume=path),
        "plain": in_plain_pytorch(rank),
        "zeroed in place": in_plain_pytorch(rank, set_to_none=False),
        "without no_sync": in_plain_pytorch(rank, use_no_sync=False),
        "moved": moved_between_steps(rank),
        "head": [with_a_separate_head(rank, split) for split in (False, True)],
        "launches": launches_before_the_last_block(rank),
        "errors": errors_of_means(rank),
        "released": is_released(rank),
        **{message: error_of(function, rank) for message, function in REFUSED.items()},
    }


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    return run_trainers(4, run_all, tmp_path_factory.mktemp("fabric") / "saved")


def test_a_resumed_fabric_run_has_the_bits_of_an_uninterrupted_plain_loop(ranks):
    for found in ranks:
        for name in ("resumed", "plain", "zeroed in place"):
            assert_equal(found[name][0], ranks[0]["plain"][0])


def test_a_model_with_gradients_can_be_converted_and_trained_on(ranks):
    for found in ranks:
        assert_equal(found["moved"][0], ranks[0]["plain"][0])


def test_a_head_with_its_own_backward_pass_changes_neither_the_bytes_nor_the_gradients(ranks):
    for (whole_bytes, expected), (split_bytes, gradients) in (found["head"] for found in ranks):
        assert whole_bytes <= split_bytes < 1.05 * whole_bytes  # each message is padded
        assert_equal(gradients, expected)


def test_fabric_all_reduces_once_per_step_and_gives_each_rank_its_data(ranks):
    assert [found["fabric"][1:] for found in ranks] == [(2, {"num_replicas": 4, "rank": rank}) for rank in range(4)]


def test_only_accumulation_without_no_sync_warns_and_does_so_once(ranks):
    assert [ranks[0][name][1] for name in ("plain", "zeroed in place", "without no_sync")] == [0, 0, 1]


def test_buckets_are_in_flight_during_backward_once_their_order_is_known(ranks):
    assert [found["launches"] for found in ranks] == [[0, 3], [0, 2]] * 2  # the gate's second shards are empty


def test_the_rounding_errors_of_passes_average_out(ranks):
    of_one, of_sixteen = ranks[0]["errors"]
    assert of_sixteen < of_one / 3


def test_a_discarded_model_releases_its_hook_and_its_shards(ranks):
    assert ranks[0]["released"] == [True, True]


@pytest.mark.parametrize("message", REFUSED)
def test_what_cannot_be_served_is_refused_on_all_ranks_before_the_first_step(ranks, message):
    for found in ranks:
        assert message in found[message]
