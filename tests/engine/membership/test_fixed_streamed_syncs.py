"""A regular sync of ``lean`` waits neither for control messages nor for another optimizer's transfer."""

import threading

import torch
from torch import nn

from lightning_slowmo import Engine, Lean
from tests.engine.small_loop import equal, train
from tests.on_workers import on_workers, taking_turns, timeout


@taking_turns(2)
def test_control_messages_are_read_one_sync_late(workers):
    net, gather_numbers, gather_objects = nn.Linear(4, 4), workers.gather_numbers, workers.gather_objects
    step, ages, blocking, sizes = [0], [], [], []

    def record_numbers(header):
        launched, wait = step[0], gather_numbers(header)
        sizes.append(header.nbytes * (18 <= launched < 30))
        return lambda: ages.extend([step[0] - launched] * (18 <= step[0] < 30)) or wait()

    def record_objects(value):
        blocking.extend([step[0]] * (18 <= step[0] < 30))
        return gather_objects(value)

    workers.gather_numbers, workers.gather_objects = record_numbers, record_objects

    def count(*_):
        step[0] += 1

    train(workers, net, "lean", 30, count)
    assert ages == [2] * 6
    assert not blocking
    assert sum(sizes) / 2 == 3 * 10 * 8 + 24 * 8  # per period: three messages of 10 numbers, and one drift sample


@taking_turns(2)
def test_a_worker_without_batches_takes_part_in_streamed_syncs_and_buffer_syncs(workers):
    net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    loop = train(workers, net, "lean", (3, 17)[workers.rank])
    assert loop.report.count == 8
    assert all(equal(workers, tensor) for tensor in net.state_dict().values())


@taking_turns(2)
def test_workers_may_unfreeze_a_layer_at_different_steps(workers):
    net = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    net[0].requires_grad_(False)
    loop = train(workers, net, "lean", 24, lambda step, _: net[0].requires_grad_(step >= 5 + 6 * workers.rank))
    assert equal(workers, loop.engine.runtimes[0].state[net[0].weight]["anchor"])


@on_workers(2)
def test_two_optimizers_with_batch_norm_train_while_both_transfers_are_held_back(workers):
    torch.manual_seed(0)
    nets = nn.ModuleList(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)) for _ in range(2))
    optimizers = [torch.optim.Adam(net.parameters()) for net in nets]
    engine, released, send_to_owners = (
        Engine(Lean(6, fragments=1), optimizers, workers, nets),
        threading.Event(),
        workers.send_to_owners,
    )
    in_time = []

    def held_back(*arguments):
        if threading.current_thread() is not threading.main_thread():
            in_time.append(released.wait(timeout().total_seconds() / 4))
        return send_to_owners(*arguments)

    workers.send_to_owners = held_back
    for _ in range(11):  # the results are due after step 12
        for index, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            net(torch.randn(8, 4) + workers.rank).sin().mean().backward()
            engine.after_backward(index=index)
            optimizer.step()
            engine.after_step(index)
    released.set()
    engine.finish()
    assert in_time == [True, True]
