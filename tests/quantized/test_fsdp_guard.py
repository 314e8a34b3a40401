"""The replicas of a sharded model stay one model or raise, and read different data or warn."""

import os
import pickle
import random
import time
import warnings
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import LambdaCallback
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from lightning_slowmo import QuantizedModelParallelStrategy, SyncError, register_quantized_fsdp_hook
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.quantized import fsdp_guard, fsdp_replicas
from lightning_slowmo.quantized.fsdp_drift import Drift, Sample, Verdict, read_samples
from lightning_slowmo.quantized.repeated_data import batch_digest
from tests.harness import busy, run, run_trainers
from tests.strategies.hybrid_fits import (
    Module,
    Network,
    batches,
    gradients_of,
    hybrid_mesh,
    join_two_nodes,
    loader,
    on_two_nodes,
    whole,
)
from tests.strategies.sharded_fits import assert_equal

PERIOD, STEPS = 3, 10
"""The steps between comparisons in most of these tests, and the steps of a run."""

DIFFERS = "differs between the workers"


def round_at_random(x):
    """Round float32 numbers to bfloat16 without bias."""
    bits = x.contiguous().view(torch.int32) + torch.randint(2**16, x.shape, dtype=torch.int32)
    return (bits & -(2**16)).view(torch.float32).bfloat16()


class RandomlyRoundingSGD(torch.optim.SGD):
    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            local_shard(p).copy_(round_at_random(local_shard(p).float() - 0.1 * local_shard(p.grad).float()))


class Loop:
    """A plain loop over a model whose last layer is not sharded, unless FSDP2 itself has the replicas."""

    def __init__(self, rank, own_mesh=False, norm=nn.LayerNorm, dtype=torch.float32, **options):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(8, 16), norm(16), nn.Tanh(), nn.Linear(16, 8)).to(dtype)
        if own_mesh:
            fully_shard(self.model, mesh=hybrid_mesh())
        else:
            fully_shard(self.model, mesh=hybrid_mesh()["shard"], ignored_params=set(self.model[3].parameters()))
        self.hook = register_quantized_fsdp_hook(self.model, None if own_mesh else hybrid_mesh(), **options)
        kind = RandomlyRoundingSGD if dtype == torch.bfloat16 else torch.optim.SGD
        self.optimizer, self.dtype = kind(self.model.parameters(), 0.1, foreach=False), dtype
        torch.manual_seed(1 + rank)

    def step(self):
        x = torch.randn(4, 8, dtype=self.dtype)
        self.optimizer.zero_grad()
        (self.model(x) - x).square().mean().backward()
        self.optimizer.step()

    def outcome(self, disturb=None, at=None, steps=STEPS):
        """Return the step that has raised a SyncError, counted from 1, and its message; or None and the warnings."""
        with recorded() as texts:
            for step in range(1, steps + 1):
                if step == at:
                    disturb(self)
                try:
                    self.step()
                except SyncError as error:
                    return step, str(error)
        return None, texts


@contextmanager
def recorded():
    """Collect the warnings about replicas and data."""
    texts = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield texts
    texts += [str(each.message) for each in caught if "orkers" in str(each.message)]


def on_worker(worker):
    return dist.get_rank() // 2 == worker


def change_weights(loop, worker):
    if on_worker(worker):
        local_shard(loop.model[0].weight).detach().mul_(1.5)


def replace_parameter(loop, worker):
    if on_worker(worker):
        loop.model[3].weight = nn.Parameter(loop.model[3].weight.detach().clone())
        loop.optimizer.add_param_group({"params": [loop.model[3].weight]})


def remove_hook(loop, worker):
    """A single worker's missing hook would do no harm, since the other's reports the parameter as used."""
    loop.model[1].weight._post_accumulate_grad_hooks.clear()


def scale_gradient(loop, worker):
    def scale(*_):
        loop.model[0].bias.grad.mul_(-4)

    if on_worker(worker):
        loop.optimizer.register_step_pre_hook(scale)


DISTURBANCES = {change_weights: "0.weight", replace_parameter: "3.weight", remove_hook: "1.weight"}
DISTURBANCES |= {scale_gradient: "0.bias"}


def draw(seed):
    """Return a disturbance, its step, its worker, and whether the model is on torch's own mesh."""
    generator, disturb = random.Random(seed), [*DISTURBANCES][seed % len(DISTURBANCES)]
    own_mesh = generator.random() < 0.5 and disturb is not replace_parameter
    return disturb, generator.randint(2, 2 * PERIOD), generator.randrange(2), own_mesh


def disturbed(rank, seed):
    disturb, step, worker, own_mesh = draw(seed)
    loop = Loop(rank, own_mesh)
    return loop.outcome(lambda loop: disturb(loop, worker), step)


def remove_all_hooks(loop):
    for p in loop.model.parameters():
        p._post_accumulate_grad_hooks.clear()


def with_weights_set_late(rank, **options):
    """Draw each process's weights after the set-up, and evaluate first, which leaves them gathered."""
    loop = Loop(rank, **options)
    for p in loop.model.parameters():
        local_shard(p).detach().normal_(std=0.3)
    with torch.no_grad():
        loop.model(torch.ones(4, 8))
    with recorded() as texts:
        output = loop.model(torch.ones(4, 8))
        (output * (1 + rank)).sum().backward()
    return output.detach(), texts


def with_a_frozen_layer_of_its_own(rank):
    model = Network(["frozen"]).shard(hybrid_mesh()["shard"])
    hook = register_quantized_fsdp_hook(model, hybrid_mesh())
    local_shard(model.blocks[0][0].bias).fill_(rank)
    with recorded() as texts:
        model(batches(1, rank)[0]).backward()
        hook.compare_replicas()
    return float(local_shard(model.blocks[0][0].bias)[0]), texts


def disturb_second_node(module):
    if on_worker(1):
        local_shard(module.out.weight).detach().mul_(2)


def error_of(function, kind=SyncError):
    with pytest.raises(kind) as caught:
        function()
    return str(caught.value)


def fit_disturbed(save=None, **options):
    def after_batch(trainer, module, *_):
        disturb_second_node(module.net)
        if save:
            trainer.save_checkpoint(save)

    callbacks = [LambdaCallback(on_train_batch_end=after_batch)]
    on_two_nodes(QuantizedModelParallelStrategy(**options), max_steps=1, callbacks=callbacks).fit(Module(), loader())


def save_disturbed_in_fabric(rank, path):
    fabric = Fabric(accelerator="cpu", devices=2, num_nodes=2, strategy="quantized_fsdp")
    fabric.launch()
    model = fabric.setup(Network().shard(fabric.strategy.device_mesh["data_parallel"]))
    fabric.backward(model(batches(1, rank)[0]))
    disturb_second_node(model)
    fabric.save(path, {"model": model})


def fit_blocks(rank, strategy, steps, data_seed=None, **options):
    """Fit differently seeded processes that shard only the blocks, and return the module and the data's warnings."""
    module = Module(["no root"], seed=rank)
    data = DataLoader(batches(steps * 2, rank if data_seed is None else data_seed), collate_fn=torch.cat)
    with recorded() as texts:
        on_two_nodes(strategy, max_steps=steps, use_distributed_sampler=False, **options).fit(module, data)
    return module, [text for text in texts if "same first batch" in text]


def fit_on_the_same_parts(rank, strategy):
    return error_of(lambda: fit_blocks(rank, strategy, 1, data_seed=rank % 2), ValueError)


def with_local_steps(rank):
    """Return the weights before the last step and after the fit, and the warnings. The nodes share a first batch."""
    module, texts = fit_blocks(rank, "lean_fsdp", 8, data_seed=rank % 3)
    return module.weights[-2], whole(module.named_parameters()), texts


def allowed_fit(rank):
    with recorded() as texts:
        fit_disturbed(allow_divergence=True)
    return texts


def error_of_save(save):
    """Return the error of a function that saves to a path, and the files that it has written."""
    with TemporaryDirectory() as folder:
        return error_of(lambda: save(Path(folder, "saved"))), os.listdir(folder)


def unsharded_gradients_beside_fsdp(rank):
    """Return the first gradients of local steps over two micro-batches, and those of a wholly sharded model."""
    module, _ = fit_blocks(rank, "local_sgd_fsdp", 1, accumulate_grad_batches=2)
    model = Network()
    model.load_state_dict(module.weights[0])
    model.shard(hybrid_mesh()["shard"])
    for tokens in module.batches[0]:
        (model(tokens) / 2).backward()
    return module.gradients[0], gradients_of(model)


def fit_after_a_forward_pass(rank, ranks, draws):
    """Return the output of an unsharded layer that some ranks call before the fit, and the first step's weights."""
    outputs = []

    def before_fit(trainer, module):
        if draws:
            module.net.out.weight.detach().fill_(rank)
        if rank in ranks:
            outputs.append(module.net.out(torch.ones(32)).detach())
        trainer.strategy.barrier()

    with patch.object(fsdp_replicas, "SHORT_WAIT", 0.2 if len(ranks) == 1 else 60):
        module, _ = fit_blocks(rank, "quantized_fsdp", 1, callbacks=[LambdaCallback(on_fit_start=before_fit)])
    return outputs, module.weights[0]


def loop_after_a_lone_forward_pass(rank, draws=False):
    """Let the first node run the model alone before a barrier, and return the outcome of training, and a weight."""
    with patch.object(fsdp_replicas, "SHORT_WAIT", 0.2):
        loop = Loop(rank)
    if on_worker(0):
        loop.model(torch.ones(4, 8))
    dist.barrier()
    if draws:
        loop.model[3].weight.detach().fill_(rank / 10)
    return loop.outcome(steps=PERIOD), loop.model[3].weight.detach()


def with_a_slow_first_node(rank):
    """Draw the weights late, and let the second node wait for longer than a rank without new weights would."""
    with patch.object(fsdp_replicas, "SHORT_WAIT", 0.05):
        loop = Loop(rank)
    loop.model[3].weight.detach().fill_(rank / 10)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        if on_worker(0):
            time.sleep(0.5 * busy())
        output = loop.model(torch.ones(4, 8))
    return output.detach(), [str(each.message) for each in caught]


def with_perturbed_passes(rank):
    """As SAM does, run each step's all-reduce while each node has perturbed its weights in its own way."""
    loop = Loop(rank)
    loop.step()
    bias = loop.model[3].bias.detach()
    with recorded() as texts:
        for _ in range(2 * PERIOD):
            kept, x = bias.clone(), torch.randn(4, 8)
            bias.add_(rank // 2)
            loop.optimizer.zero_grad()
            loop.model(x).square().mean().backward()
            bias.copy_(kept)
            loop.optimizer.step()
        loop.hook.compare_replicas()
    return None, texts


def adapt_and_restore(loop, steps):
    """Take steps without an all-reduce, and undo them."""
    kept = [local_shard(p).detach().clone() for p in loop.model.parameters()]
    with loop.hook.no_sync():
        for _ in range(steps):
            loop.step()
    for p, values in zip(loop.model.parameters(), kept, strict=True):
        local_shard(p).detach().copy_(values)


def with_an_inner_loop_on_one_node(rank):
    with patch.object(fsdp_replicas, "SHORT_WAIT", 0.2):
        loop = Loop(rank)
    return loop.outcome(lambda loop: on_worker(0) and adapt_and_restore(loop, 2 * PERIOD), 2, steps=PERIOD)


def pickled_layer(rank):
    """Return the pickle of an unsharded layer before the first step, and whether its copy computes the same."""
    layer = Loop(rank).model[3]
    pickled, x = pickle.dumps(layer), torch.ones(16)
    output = pickle.loads(pickled)(x)
    with torch.no_grad():
        return pickled, output.equal(layer(x))


def disturbed_by(seed):
    return lambda rank: disturbed(rank, seed)


QUICK = {
    **{seed: disturbed_by(seed) for seed in range(4)},
    "BatchNorm": lambda rank: Loop(rank, norm=nn.BatchNorm1d).outcome(steps=PERIOD),
    "stochastic rounding": lambda rank: Loop(rank, dtype=torch.bfloat16).outcome(steps=2 * PERIOD),
    "no hooks": lambda rank: Loop(rank).outcome(remove_all_hooks, 2),
    "late": with_weights_set_late,
    "frozen": with_a_frozen_layer_of_its_own,
    "same data": lambda _: Loop(0).outcome(steps=2),
    "split by the mesh": lambda rank: error_of(Loop(rank % 2).step, ValueError),
    "local steps, split by the mesh": lambda rank: fit_on_the_same_parts(rank, "lean_fsdp"),
    "checkpoint": lambda _: error_of_save(fit_disturbed),
    "local steps": with_local_steps,
    "rank 0 before the fit": lambda rank: fit_after_a_forward_pass(rank, [0], draws=False),
    "all before the fit": lambda rank: fit_after_a_forward_pass(rank, range(4), draws=True),
    "one node before the loop": loop_after_a_lone_forward_pass,
    "one node, and late weights": lambda rank: loop_after_a_lone_forward_pass(rank, draws=True),
    "slow node": with_a_slow_first_node,
    "perturbed": with_perturbed_passes,
    "inner loop": lambda rank: Loop(rank).outcome(lambda loop: adapt_and_restore(loop, 1), PERIOD, steps=PERIOD),
    "inner loop on one node": with_an_inner_loop_on_one_node,
    "pickled": pickled_layer,
}
SLOW = {
    **{seed: disturbed_by(seed) for seed in range(4, 8)},
    "undisturbed": lambda rank: Loop(rank).outcome(),
    "allowed": lambda rank: Loop(rank, allow_divergence=True).outcome(lambda loop: change_weights(loop, 1), 2),
    "late, allowed": lambda rank: with_weights_set_late(rank, allow_divergence=True),
    "rank 3 before the fit": lambda rank: fit_after_a_forward_pass(rank, [3], draws=True),
    "end": lambda _: error_of_save(lambda _: fit_disturbed()),
    "fabric": lambda rank: error_of_save(lambda path: save_disturbed_in_fabric(rank, path)),
    "allowed fit": allowed_fit,
    "repeated batches": lambda rank: fit_on_the_same_parts(rank, "quantized_fsdp"),
    "quantized_fsdp": lambda rank: fit_blocks(rank, "quantized_fsdp", 1)[1],
    "lean_fsdp": lambda rank: fit_blocks(rank, "lean_fsdp", 1)[1],
    "unsharded gradients": unsharded_gradients_beside_fsdp,
}


def run_cases(rank, quick):
    join_two_nodes(rank)
    chosen = QUICK if quick else SLOW
    dist.init_process_group("gloo")
    with patch.multiple(fsdp_guard, PERIOD=PERIOD, FIRST_COMPARISON=PERIOD):
        return {name: function(rank) for name, function in chosen.items()}


@cache
def results(quick):
    return run_trainers(4, run_cases, quick, limit=280)


def ranks_of(case):
    return [found[case] for found in results(case in QUICK)]


def cases(*names):
    return pytest.mark.parametrize(
        "case", [pytest.param(name, marks=[pytest.mark.slow] * (name in SLOW)) for name in names]
    )


@pytest.mark.processes
class TestOnTwoNodes:
    @cases(*range(8))
    def test_a_disturbance_is_an_error_on_all_ranks_one_step_after_the_next_comparison(self, case):
        disturb, step, *_ = draw(case)
        apart = step if disturb is change_weights else step + 1  # a comparison precedes its step's update
        for raised, message in ranks_of(case):
            assert raised == -(-apart // PERIOD) * PERIOD + 1
            assert message.startswith(f"{DISTURBANCES[disturb]} {DIFFERS}")
            assert "allow_divergence=True" in message

    def test_steps_without_any_all_reduce_are_compared_too(self):
        assert [raised for raised, _ in ranks_of("no hooks")] == [PERIOD] * 4

    @cases("undisturbed", "BatchNorm", "perturbed", "inner loop", "inner loop on one node")
    def test_equal_weights_cause_no_message(self, case):
        assert ranks_of(case) == [(None, [])] * 4

    @cases("stochastic rounding", "allowed")
    def test_a_drift_or_an_allowed_divergence_is_one_warning(self, case):
        assert [raised for raised, _ in ranks_of(case)] == [None] * 4
        (text,) = ranks_of(case)[0][1]
        assert DIFFERS in text

    def test_the_first_forward_pass_has_worker_0s_weights(self):
        for output, texts in ranks_of("late"):
            assert_equal(output, ranks_of("late")[0][0])
            assert not any(DIFFERS in text for text in texts)

    @cases("rank 0 before the fit", "rank 3 before the fit", "all before the fit")
    def test_a_fit_starts_from_equal_weights_whichever_ranks_have_called_a_layer_before(self, case):
        weights = [found for _, found in ranks_of(case)]
        assert_equal(weights, weights[:1] * 4)

    def test_a_pass_of_all_ranks_before_the_fit_has_worker_0s_weights(self):
        outputs = [found for found, _ in ranks_of("all before the fit")]
        assert_equal(outputs, outputs[:1] * 4)

    def test_a_loop_trains_one_model_after_a_pass_of_one_node(self):
        outcomes, weights = zip(*ranks_of("one node before the loop"), strict=True)
        assert_equal(weights, weights[:1] * 4)
        assert outcomes == ((None, []),) * 4

    def test_gradients_of_different_weights_are_an_error_before_the_first_step(self):
        assert [outcome for outcome, _ in ranks_of("one node, and late weights")] == [(1, fsdp_guard.COPIED_LATE)] * 4

    def test_ranks_wait_for_a_slow_nodes_new_weights_with_a_warning_that_names_no_grad(self):
        outputs, texts = zip(*ranks_of("slow node"), strict=True)
        assert_equal(outputs, outputs[:1] * 4)
        assert any("torch.no_grad()" in text for text in texts[2])

    def test_an_unsharded_layer_can_be_pickled_before_the_first_step_and_loads_without_this_package(self):
        for pickled, computes_the_same in ranks_of("pickled"):
            assert computes_the_same
            assert b"slowmo" not in pickled

    @pytest.mark.slow
    def test_workers_that_may_diverge_keep_their_weights(self):
        outputs = [output for output, _ in ranks_of("late, allowed")]
        assert not outputs[2].equal(outputs[0])

    def test_frozen_weights_stay_as_each_node_has_set_them_with_one_warning(self):
        assert [value for value, _ in ranks_of("frozen")] == [0, 1, 2, 3]
        (text,) = ranks_of("frozen")[0][1]
        assert text.startswith(f"blocks.0.0.bias {DIFFERS}")

    @cases("checkpoint", "fabric", "end")
    def test_diverged_replicas_are_neither_saved_nor_returned(self, case):
        for message, files in ranks_of(case):
            assert f"out.weight {DIFFERS}" in message
            assert not files

    @pytest.mark.slow
    def test_the_strategy_can_allow_a_divergence(self):
        (text,) = ranks_of("allowed fit")[0]
        assert text.startswith(f"net.out.weight {DIFFERS}")

    @cases("split by the mesh", "local steps, split by the mesh", "repeated batches")
    def test_data_that_are_split_only_within_the_nodes_are_an_error_on_all_ranks(self, case):
        for message in ranks_of(case):
            assert message.startswith("All workers have the same first batches")
            assert "distributed_sampler_kwargs" in message

    @cases("same data", "local steps")
    def test_nodes_with_the_same_first_batch_get_one_warning_with_the_fix(self, case):
        (text,) = ranks_of(case)[0][-1]
        assert text.startswith("Workers 0 and 1 have the same first batch")
        assert "distributed_sampler_kwargs" in text

    @cases("quantized_fsdp", "lean_fsdp")
    def test_nodes_with_different_data_get_no_warning(self, case):
        assert not any(ranks_of(case))

    def test_unsharded_layers_are_equal_within_a_worker_during_local_steps_and_end_as_one_model(self):
        during, after, _ = zip(*ranks_of("local steps"), strict=True)
        assert_equal(during[::2], during[1::2])
        assert not during[0]["out.weight"].equal(during[2]["out.weight"])
        assert_equal(after, after[:1] * 4)

    @pytest.mark.slow
    def test_unsharded_layers_get_the_gradients_that_fsdp_would_give_them(self):
        for found in ranks_of("unsharded gradients"):
            torch.testing.assert_close(*found)


def with_the_real_period(rank):
    return Loop(rank).outcome(lambda loop: change_weights(loop, 1), 11, steps=120)[0]


@pytest.mark.slow
@pytest.mark.processes
def test_replicas_are_compared_after_ten_steps_and_then_every_hundred():
    assert run(4, with_the_real_period) == [111] * 4


def judged(drift, replicas, steps):
    """Return the worst verdict on the second of two replicas, each a list of parameters."""
    first, own = (read_samples({str(index): p for index, p in enumerate(each)}) for each in replicas)
    samples = [{name: Sample(each[name][0].tobytes(), True, False) for name in each} for each in (own, first)]
    return max(drift.judge(*samples, {name: own[name][1] for name in own}, steps).values())


@pytest.mark.parametrize("step_size", [1e-5, 1e-3, 1e-1])
def test_a_long_run_with_stochastic_rounding_never_diverges_but_a_late_overwrite_does(step_size):
    torch.manual_seed(0)
    sizes, drift = [1] * 40 + [3, 64, 256], Drift()
    weights = torch.randn(sum(sizes)).bfloat16().repeat(2, 1)
    judged(drift, [each.split(sizes) for each in weights], 0)
    for _ in range(50):
        for update in step_size * torch.randn(100, sum(sizes)):
            weights = round_at_random(weights.float() + update)
        assert judged(drift, [each.split(sizes) for each in weights], 100) < Verdict.DIVERGED
    assert not weights[0].equal(weights[1])
    weights[1, -256:] *= -1
    assert judged(drift, [each.split(sizes) for each in weights], 100) == Verdict.DIVERGED


def test_batches_are_told_apart_by_all_their_contents_or_not_at_all():
    x = torch.arange(6)
    distinct = [x, x.flip(0), {"x": x, "text": ["a"]}, {"x": x, "text": ["b"]}, (x, x.numpy()), (x, x.numpy() + 1)]
    assert len({*map(batch_digest, distinct)} - {None}) == len(distinct)
    assert batch_digest([x.clone(), torch.empty(0), x > 2]) == batch_digest((x, torch.empty(0), x > 2))
    assert [batch_digest(batch) for batch in (None, 3, (x, object()), x.to_sparse())] == [None] * 4


def test_a_lazily_conjugated_or_negated_batch_has_the_hash_of_its_values_and_an_unreadable_one_has_none():
    z = torch.complex(torch.arange(3.0), torch.ones(3))
    assert batch_digest(z.conj()) == batch_digest(z.conj().clone()) != batch_digest(z)
    assert batch_digest(z.conj().imag) == batch_digest(-z.imag)
    digests = []
    torch.vmap(lambda row: digests.append(batch_digest(row)) or row)(torch.ones(2, 3))
    assert digests == [None]
