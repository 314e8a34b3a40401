"""Buffers, weights that change outside the optimizer, and the guard that repairs what differs."""

import copy
import warnings

import pytest
import torch
from torch import nn

from lightning_slowmo import AllReduce, Gossip, Lean, LocalSGD, SlowMo, local_steps
from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from lightning_slowmo.engine.tensors.overwrites import WeightOverwriteDetector
from tests.algorithms.presets import ALL, configured, optimizer_for
from tests.engine.small_loop import equal, train
from tests.on_workers import simulate, taking_turns


class Net(nn.Module):
    """A layer with a constant buffer and one that follows the batches."""

    def __init__(self, constant=1, dtype=torch.float32):
        super().__init__()
        self.layer = nn.Linear(4, 4)
        self.register_buffer("constant", torch.ones(constant))
        self.register_buffer("seen", torch.zeros(4, dtype=dtype), persistent=False)

    def forward(self, x):
        self.seen.copy_(10 * x[0].abs())
        return self.layer(x)


def steps_with_equal(workers, net, name, algorithm, steps):
    """Return the steps after which a buffer is equal on all workers when the next forward pass begins."""
    found = []

    def hook(step, loop):
        left = net.get_buffer(name).clone()
        assert not equal(workers, left)  # hooks see what this worker's step has left
        loop.engine.before_batch()
        found.extend([step] * equal(workers, net.get_buffer(name)))

    train(workers, net, algorithm, steps, hook)
    return found


# Buffers --------------------------------------------------------------------------------------------------------------


@taking_turns(2, each=[torch.float32, torch.int16])
def test_buffers_are_broadcast_at_each_sync(workers, case):
    assert steps_with_equal(workers, Net(dtype=case), "seen", SlowMo(sync_every=3), 7) == [3, 6]


@taking_turns(2)
def test_algorithms_that_communicate_at_every_step_broadcast_buffers(workers):
    assert steps_with_equal(workers, Net(), "seen", AllReduce(), 5) == [2, 3, 4, 5]
    assert steps_with_equal(workers, Net(), "seen", Gossip(), 19) == [2, 18]


@taking_turns(2)
def test_a_worker_that_ends_early_takes_part_in_the_broadcasts(workers):
    net = Net()
    train(workers, net, Gossip(), (1, 19)[workers.rank])
    assert equal(workers, net.seen)


@pytest.mark.core
@taking_turns(2)
def test_batch_norm_statistics_are_averaged_at_each_sync(workers):
    net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    assert steps_with_equal(workers, net, "1.running_var", LocalSGD(3), 7) == [3, 6]


@taking_turns(2, each=["slowmo", "lean", "allreduce", "sgp"])
def test_counts_that_a_hook_reads_and_resets_after_each_step_are_this_workers_own(workers, case):
    net, counts = nn.Linear(4, 4), []
    net.register_buffer("tokens", torch.zeros(2))
    net.register_forward_hook(lambda *_: net.tokens.add_(1 + workers.rank).mul(0).sum().tolist() or None)

    def hook(*_):
        counts.append(float(net.tokens[0]))
        net.tokens.zero_()

    train(workers, net, configured(case), 20, hook)
    assert counts == [1 + workers.rank] * 20


@taking_turns(2)
def test_buffers_do_not_change_between_the_steps_of_two_optimizers(workers):
    net = Net()
    optimizers = [torch.optim.SGD([p], 0.05) for p in net.parameters()]
    with local_steps(net, optimizers, SlowMo(sync_every=2), workers):
        for _ in range(5):
            net(torch.rand(8, 4) + workers.rank).sum().backward()
            left = net.seen.clone()
            for optimizer in optimizers:
                optimizer.step()
            assert torch.equal(net.seen, left)


@pytest.mark.core
@taking_turns(2)
def test_statistics_keep_the_updates_that_they_get_while_their_average_is_in_flight(workers):
    net, means = nn.Sequential(nn.BatchNorm1d(4, momentum=0.0), nn.Linear(4, 4)), []

    def hook(step, _):
        means.append(float(net[0].running_mean[0]))
        net[0].running_mean.add_({1: 2 * workers.rank, 4: 10 + workers.rank}.get(step, 0))

    train(workers, net, LocalSGD(3, overlap=2), 6, hook)
    assert means[-1] == 1 + 10 + workers.rank  # the average of step 3, and this worker's update since


@taking_turns(2, each=[Lean(), LocalSGD(6, overlap=6)])
def test_a_running_variance_stays_positive_when_an_outlier_decays_during_the_overlap(workers, case):
    net, lowest = nn.Sequential(nn.BatchNorm1d(4, momentum=0.6), nn.Linear(4, 4)), []

    def hook(step, _):
        lowest.append(float(net[0].running_var.min()))
        net[0].running_var.add_(1000 * workers.rank * (step in (2, 6, 8)))

    train(workers, net, case, 16, hook)
    assert min(lowest) > 0


@taking_turns(2, each=["slowmo", "lean", "allreduce"])
def test_without_broadcast_buffers_they_stay_local_also_in_the_averaged_model(workers, case):
    net = nn.Sequential(Net(), nn.BatchNorm1d(4))
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    with local_steps(net, optimizer, configured(case), workers, broadcast_buffers=False):
        for _ in range(9):
            net(torch.rand(8, 4) + workers.rank).sum().backward()
            left = [buffer.clone() for buffer in net.buffers()]
            optimizer.step()
    assert all(map(torch.equal, net.buffers(), left, strict=True))
    assert not equal(workers, net[1].running_mean)


def test_a_large_buffer_is_sent_only_while_it_differs():
    def sent(workers, size):
        net = Net(size)

        def hook(step, _):
            net.constant.add_(workers.rank * (step == 1))

        return train(workers, net, LocalSGD(2), 10, hook).report.bytes_sent

    small, large = (simulate(2, lambda workers, size=size: sent(workers, size))[0] for size in (1, 100_001))
    assert large - small == 100_000 * 4 / 2  # one broadcast, which counts half for each of two workers


@taking_turns(2)
def test_an_overlapped_sync_writes_worker_0s_buffers_before_the_next_forward_pass(workers):
    net, found = Net(), []

    def hook(step, _):
        net.constant.add_(workers.rank * (step == 1))
        found.append(equal(workers, net.constant))

    train(workers, net, LocalSGD(3, overlap=2), 6, hook)
    assert found == [False] * 3 + [True] * 3


@taking_turns(2)
def test_a_buffer_that_ddp_ignores_stays_local(workers):
    net = Net()
    net._ddp_params_and_buffers_to_ignore = ["seen"]
    assert steps_with_equal(workers, net, "seen", LocalSGD(1), 3) == []
    assert not equal(workers, net.seen)


# Weights --------------------------------------------------------------------------------------------------------------


@taking_turns(2, each=[SlowMo(sync_every=4), SlowMo(sync_every=4, fragments=2, overlap=1)])
def test_a_neuron_that_is_reinitialized_within_a_period_gets_no_slow_momentum(workers, case):
    net = Net()

    def hook(step, _):
        if step == 5:
            net.layer.bias.data[2] = 50.0
        assert net.layer.bias[2] <= 50

    net.layer.bias.register_hook(torch.zeros_like)
    train(workers, net, case, 16, hook)
    assert net.layer.bias[2] == 50


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
@pytest.mark.parametrize("dim", [0, 1])
def test_every_reinitialized_channel_of_a_convolution_is_detected(dim, layout):
    conv = torch.nn.Conv2d(24, 40, 3).to(memory_format=layout)
    detector = WeightOverwriteDetector(conv)
    for channel in range(conv.weight.shape[dim]):
        detector.reset(conv.parameters())
        conv.weight.data.select(dim, channel).add_(1)
        detector.before_update()
        detector.evaluate()
        assert detector.overwritten == {conv.weight}, channel


@pytest.mark.parametrize("shape", [(4, 32, 96), (8, 96, 32), (16, 32, 3, 3)], ids=str)
def test_every_reinitialized_neuron_of_stacked_experts_is_detected(shape):
    experts = nn.ParameterList([torch.zeros(shape)])
    detector = WeightOverwriteDetector(experts)
    for neuron in range(shape[-1]):
        detector.reset(experts.parameters())
        experts[0].data[..., neuron] += 1
        detector.before_update()
        detector.evaluate()
        assert detector.overwritten == {experts[0]}, neuron


@taking_turns(2, each=[SlowMo(sync_every=3, overlap=2), Gossip(overlap=1)])
def test_a_parameter_may_get_new_memory_while_its_average_is_in_flight(workers, case):
    nets = [Net()]
    nets.append(copy.deepcopy(nets[0]))
    train(workers, nets[0], case, 8)
    train(
        workers, nets[1], case, 8, lambda *_: setattr(nets[1].layer.weight, "data", nets[1].layer.weight.data.clone())
    )
    assert torch.equal(nets[0].layer.weight, nets[1].layer.weight)


class Sphere:
    """The part of geoopt's interface that the engine uses."""

    def projx(self, x):
        return nn.functional.normalize(x, dim=-1)


@taking_turns(2, each=["slowmo", "lean"])
def test_weights_stay_on_their_manifold(workers, case):
    net = Net()
    weight = net.layer.weight
    weight.manifold, weight.data = Sphere(), Sphere().projx(weight.data)

    class Riemannian(torch.optim.SGD):
        def step(self):
            assert torch.allclose(weight.norm(dim=1), torch.ones(4))
            torch._foreach_add_([p.data for p in net.parameters()], [p.grad for p in net.parameters()], alpha=-0.05)
            weight.data.copy_(Sphere().projx(weight.data))

    train(workers, net, case, 26, optimizer=Riemannian(net.parameters()))
    torch.testing.assert_close(weight.norm(dim=1), torch.ones(4))


@taking_turns(2, each=["slowmo", "lean", "sgp", "allreduce", "squarm_sgd"])
def test_infinite_elements_stay_infinite_while_the_others_train(workers, case):
    net = nn.Sequential(nn.Linear(4, 4), nn.Softmax(1))
    net[0].bias.data[1] = -torch.inf

    def validate(_, loop):
        with loop.consensus():
            assert net[0].bias[1] == -torch.inf
        assert net[0].bias.isfinite().tolist() == [True, False, True, True]

    train(workers, net, case, 14, validate)
    assert equal(workers, net[0].bias)


def test_adalora_ends_with_one_rank_pattern_within_its_budget():
    peft = pytest.importorskip("peft")

    def run(workers):
        schedule = {"tinit": 2, "tfinal": 12, "deltaT": 2, "total_step": 24}
        config = peft.AdaLoraConfig(target_modules=["0", "1"], init_r=6, target_r=2, **schedule)
        net = peft.get_peft_model(nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)), config)
        train(workers, net, LocalSGD(5), 24, lambda step, _: net.base_model.update_and_allocate(step))
        return config.rank_pattern, sum(int(p.count_nonzero()) for name, p in net.named_parameters() if "_E" in name)

    first, second = simulate(2, run)
    assert first == second
    assert first[1] == 4


# The guard ------------------------------------------------------------------------------------------------------------


def guard_messages(run):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        simulate(2, run)
    return [str(warning.message) for warning in caught if warning.category is DivergenceWarning]


@pytest.mark.parametrize("name", ALL)
def test_the_guard_is_silent_with_every_algorithm(name):
    def run(workers):
        net = Net()
        train(workers, net, configured(name), 8, optimizer=optimizer_for(name)(net.parameters(), lr=0.05))

    assert guard_messages(run) == []


@pytest.mark.core
@taking_turns(2)
def test_a_parameter_without_an_optimizer_is_averaged_at_each_sync_once_it_differs(workers):
    net, found = Net(), []

    def hook(step, loop):
        net.layer.bias.data += workers.rank * (step > 2)
        loop.engine.before_batch()
        found.append(equal(workers, net.layer.bias))

    train(workers, net, LocalSGD(2), 6, hook, torch.optim.SGD([net.layer.weight], 0.05))
    assert found == [True, True, False, True, False, True]


@pytest.mark.core
@taking_turns(2)
def test_a_buffer_whose_shape_differs_between_the_workers_stays_local(workers):
    net = Net()
    train(workers, net, "slowmo", 12, lambda *_: net.register_buffer("constant", torch.ones(1 + workers.rank)))
    assert len(net.constant) == 1 + workers.rank
    assert equal(workers, net.layer.bias)


@pytest.mark.core
@taking_turns(2, each=[14, 24])
def test_global_parameters_that_differ_between_workers_are_repaired(workers, case):
    net = Net()

    def corrupt(step, loop):
        anchor = loop.engine.runtimes[0].state[net.layer.bias]["anchor"]
        anchor.add_(0.01 * workers.rank * (step == 11))
        if step == case == 14:
            with loop.consensus():
                assert equal(workers, net.layer.bias)
        elif step == case:
            assert equal(workers, anchor)

    train(workers, net, Lean(), case, corrupt)


@pytest.mark.core
@taking_turns(2)
def test_weights_that_an_exchange_of_gradients_takes_to_be_equal_are_averaged(workers):
    net = Net()
    train(workers, net, AllReduce(), 6, lambda step, _: net.layer.bias.data.add_(workers.rank * (step == 5)))
    assert equal(workers, net.layer.bias)


def test_a_projection_that_undoes_the_outer_step_of_an_idle_parameter_is_not_reported():
    def run(workers):
        net = Net()
        bias = net.layer.bias
        bias.data.zero_()
        optimizer = torch.optim.SGD(net.parameters(), 0.05)
        with local_steps(net, optimizer, SlowMo(sync_every=2), workers):
            for step in range(12):  # the bias reaches its bound, and slow momentum keeps pushing it further
                optimizer.zero_grad()
                bias.data.clamp_(max=0.05)
                (net(torch.ones(1, 4)).sum() * -float(step < 2)).backward()
                optimizer.step()

    assert guard_messages(run) == []


@taking_turns(2, each=[LocalSGD(3, overlap=1), SlowMo(sync_every=3)])
def test_outer_steps_precede_a_hook_that_has_restored_weights_over_one(workers, case):
    net, real, restarted = Net(), [], []
    weight = net.layer.weight

    def swap(_, loop):
        restarted.append(bool(loop.engine.runtimes[0].overwritten or loop.engine.guard._restarts.pop(weight, None)))
        real[:] = [weight.detach().clone()]
        weight.data.add_(1e-5)

    def restore(_):
        weight.data.copy_(real[0] if real else weight.data)

    weight.register_post_accumulate_grad_hook(restore)
    train(workers, net, case, 18, swap)
    assert any(restarted[:9])
    assert not any(restarted[9:])
