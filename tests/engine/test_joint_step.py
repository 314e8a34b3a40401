"""Many optimizers give the results of syncs after each step, with work that grows only with their number."""

import sys
from math import inf

import lightning as L
import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from lightning_slowmo import (
    APMSqueeze,
    Engine,
    LocalSGD,
    SimulatedStrategy,
    SlowMo,
    Workers,
    local_steps,
)
from lightning_slowmo.attributes import temporarily
from lightning_slowmo.engine import joint_step
from tests.engine.small_loop import equal
from tests.on_workers import on_workers, simulate, timeout
from tests.pairwise import each_value
from tests.strategies.models import trainer

ALGORITHMS = {
    "slowmo": SlowMo(sync_every=3),
    "streaming": SlowMo(sync_every=4, overlap=1, fragments=2),
    "lean": "lean",
    "sgp": "sgp",
}
LOOPS = "plain", "overwritten", "idle and overwritten", "idle and overwritten in float64", "idle and validated"
LOOPS += "loaded between two steps", "loaded between two steps in float64"
STEPS = 14


def network(layers=5):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(4, 4) for _ in range(layers)))


def batch(rank, step):
    return torch.randn(8, 4, generator=torch.Generator().manual_seed(100 * rank + step))


def loss_of(net, rank, step):
    x = batch(rank, step).to(net[0].weight)
    return (net(x) - x).square().mean()


def weights(net):
    return nn.utils.parameters_to_vector(net.parameters()).detach()


def train(workers, algorithm, loop, layers=5):
    """Train with an optimizer per parameter, and return the final weights and the number of control messages."""
    net = network(layers).to(torch.float64 if "float64" in loop else torch.float32)
    other = {name: x - 0.3 for name, x in net.state_dict().items()}
    optimizers = {p: torch.optim.Adam([p], 0.01) for p in net.parameters()}

    def update(p):
        optimizers[p].step()
        optimizers[p].zero_grad()

    for p in optimizers if loop == "in the backward pass" else ():
        p.register_post_accumulate_grad_hook(update)
    with local_steps(net, [*optimizers.values()], algorithm, workers) as steps:
        for step in range(1, STEPS + 1):
            loss_of(net, workers.rank, step).backward()
            idle = net[0].bias if "idle" in loop and step % 2 else None
            for p in optimizers:
                if p.grad is not None and p is not idle:
                    update(p)
                if "between" in loop and step == 11 and p is net[0].weight:
                    net[-1].load_state_dict({name: x + 0.3 for name, x in net[-1].state_dict().items()})
            if "overwritten" in loop and step == 11:
                net.load_state_dict(other)
            if "validated" in loop and step % 3 == 0:
                with steps.consensus():
                    assert equal(workers, weights(net))
        loss_of(net, workers.rank, 0)  # applies the outer steps that are due, which the end of training would drop
    return weights(net), steps.engine.membership.round


@on_workers(2, each=[*ALGORITHMS])
def test_steps_in_the_backward_pass_give_the_weights_of_steps_after_it(workers, name):
    within, after = (train(workers, ALGORITHMS[name], loop)[0] for loop in ("in the backward pass", "plain"))
    assert torch.equal(within, after)


BLOCKING, OVERLAPPED = ("slowmo", "sgp"), ("streaming", "lean")


@pytest.mark.parametrize(("loop", "name"), [*each_value(LOOPS, BLOCKING), *each_value(LOOPS, OVERLAPPED)])
def test_the_weights_are_those_of_a_sync_after_each_step(name, loop, monkeypatch):
    joint = simulate(2, lambda workers: train(workers, ALGORITHMS[name], loop))
    monkeypatch.setattr(joint_step, "FEW_OPTIMIZERS", inf)
    (expected, messages), _ = simulate(2, lambda workers: train(workers, ALGORITHMS[name], loop))
    for ends, fewer_messages in joint:
        assert torch.equal(ends, expected)
        assert fewer_messages < messages / 2


@pytest.mark.parametrize("name", ALGORITHMS)
def test_four_times_the_optimizers_take_at_most_four_times_the_calls(name):
    def calls(layers):
        net, count = network(layers), 0
        optimizers = [torch.optim.Adam([p]) for p in net.parameters()]

        def note(*_):
            nonlocal count
            count += 1

        with local_steps(net, optimizers, ALGORITHMS[name], Workers()):
            for step in range(STEPS):
                sys.setprofile(note if step > 5 else None)
                loss_of(net, 0, step).backward()
                for optimizer in optimizers:
                    optimizer.step()
                sys.setprofile(None)
        return count

    assert calls(24) <= 4 * calls(6)


def test_an_engine_in_a_loop_of_ones_own_syncs_before_the_next_step_if_an_optimizer_never_steps():
    def counts(workers):
        net = network()
        optimizers = [torch.optim.SGD([p], 0.1) for p in net.parameters()]
        engine = Engine(LocalSGD(2), optimizers, workers, net)
        for step in range(5):
            loss_of(net, workers.rank, step).backward()
            engine.after_backward()
            for index, optimizer in enumerate(optimizers[:-1]):
                optimizer.step()
                engine.after_step(index)
        return [runtime.syncs for runtime in engine.runtimes]

    assert simulate(2, counts) == [[2] * 9 + [0]] * 2


@on_workers(2, each=["slowmo", "lean"])
def test_a_rank_may_skip_some_of_the_steps_before_a_collective(workers, name):
    net = network()
    optimizers = [torch.optim.Adam([p], 0.01) for p in net.parameters()]
    with local_steps(net, optimizers, ALGORITHMS[name], workers) as steps:
        for step in range(1, STEPS + 1):
            loss_of(net, workers.rank, step).backward()
            for optimizer in optimizers[: 4 if workers.rank and step in (2, 6) else None]:
                optimizer.step()
            net.zero_grad()
            torch.distributed.barrier()
    assert equal(workers, weights(net))
    assert {runtime.steps for runtime in steps.engine.runtimes} == {STEPS}


@on_workers(4, each=["slowmo", "lean"])
def test_a_model_that_is_sharded_within_each_worker_takes_joint_steps(workers, name):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))["shard"]

    def end():
        net = fully_shard(network(), mesh=mesh)
        optimizers = [torch.optim.Adam([p], 0.01) for p in net.parameters()]
        with local_steps(net, optimizers, ALGORITHMS[name], Workers.from_world(timeout(), per_node=2)):
            for step in range(STEPS):
                x = batch(workers.rank, step)
                (net(x) - x).square().mean().backward()
                for optimizer in optimizers:
                    optimizer.step()
                net.zero_grad()
        return torch.cat([p.full_tensor().flatten() for p in net.parameters()]).detach()

    joint = end()
    with temporarily(joint_step, FEW_OPTIMIZERS=inf):
        assert torch.equal(joint, end())
    assert equal(workers, joint)


@on_workers(2, each=["slowmo", "sgp", "allreduce"])
def test_one_rank_alone_may_run_a_forward_pass_before_a_collective_while_an_optimizer_is_idle(workers, name):
    net = network()
    optimizers = [torch.optim.Adam([p], 0.01) for p in net.parameters()]
    with local_steps(net, optimizers, ALGORITHMS.get(name, name), workers):
        for step in range(STEPS):
            loss_of(net, workers.rank, step).backward()
            for optimizer in optimizers[step % 2 :]:
                optimizer.step()
            net.zero_grad()
            if workers.rank == 0:
                loss_of(net, 0, 0)
            torch.distributed.barrier()
    assert equal(workers, weights(net))


def test_apmsqueeze_completes_each_step_at_once_and_so_keeps_later_edits(monkeypatch):
    def end(workers):
        return train(workers, APMSqueeze(warmup_steps=3), "idle and overwritten")[0]

    many, _ = simulate(2, end)
    monkeypatch.setattr(joint_step, "FEW_OPTIMIZERS", inf)
    assert torch.equal(simulate(2, end)[0], many)


class LayerWise(L.LightningModule):
    """Has an optimizer per parameter, of which the first steps in every other batch."""

    def __init__(self):
        super().__init__()
        self.net, self.automatic_optimization = network(), False

    def training_step(self, batch, batch_idx):
        self.manual_backward(loss_of(self.net, 0, int(batch)))
        for optimizer in self.optimizers()[batch_idx % 2 :]:
            optimizer.step()
        self.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.Adam([p], 0.01) for p in self.parameters()]


def fit(name, epochs, save=None, **resume):
    module, fitting = LayerWise(), trainer(1, SimulatedStrategy(ALGORITHMS[name], workers=2), max_epochs=epochs)
    module.on_train_epoch_end = lambda: save and fitting.current_epoch == 0 and fitting.save_checkpoint(save)
    fitting.fit(module, DataLoader(range(12)), **resume)
    return weights(module)


@pytest.mark.parametrize("name", ["slowmo", "lean"])
def test_the_trainer_syncs_at_the_end_of_a_batch_and_resumes_exactly(name, tmp_path, monkeypatch):
    whole = fit(name, 3, save=tmp_path / "first.ckpt")
    assert torch.equal(fit(name, 3, ckpt_path=tmp_path / "first.ckpt"), whole)
    monkeypatch.setattr(joint_step, "FEW_OPTIMIZERS", inf)
    assert torch.equal(fit(name, 3), whole)
