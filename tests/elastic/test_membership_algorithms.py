"""Elastic workers run every algorithm that averages, with the same results as fixed workers."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from itertools import count
from threading import Event

import lightning as L
import pytest
import torch

from benchmarks.hosts.processes import busy, free_port
from lightning_slowmo import (
    BMUF,
    DESLOC,
    PRESETS,
    DiLoCo,
    Elastic,
    Lean,
    LocalSGD,
    PostLocal,
    SlowMo,
    SlowMoStrategy,
    SparseLoCo,
    Stages,
    SyncError,
    TopK,
    Workers,
    local_steps,
    together,
)
from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.elastic.client import RendezvousClient
from lightning_slowmo.elastic.quorum import Quorum
from lightning_slowmo.runtime.all_reduce.chunks import Chunks
from lightning_slowmo.runtime.all_reduce.residuals import residuals
from lightning_slowmo.runtime.outer_loop import OuterLoop
from tests.elastic.models import AVERAGING, Net, batch
from tests.elastic.servers import rendezvous, serve, start


def train(worker, workers, algorithm, two_optimizers=False, weights=(1, 1, 1), steps=23, takes_turns=False):
    net = Net()
    optimizers = [
        torch.optim.Adam(part.parameters(), lr=0.02) for part in (net.children() if two_optimizers else [net])
    ]
    with local_steps(net, optimizers, algorithm, workers, weight=weights[worker]):
        for step in range(steps):
            parts = net.children() if takes_turns and step else ()  # all workers join with the same layers
            for index, part in enumerate(parts):
                part.requires_grad_(index == (step + worker) % 2)
            net.zero_grad()
            net(batch(worker, step)).backward()
            for optimizer in optimizers:
                optimizer.step()
    return net


CASES = {
    "fragments": (DiLoCo(6, outer_momentum=0.5, fragments=3), {}),
    "fragments on a schedule": (DiLoCo(Stages({0: 2, 8: 4}), outer_momentum=0.5, fragments=None), {}),
    "a period schedule": (SlowMo(sync_every=Stages({0: 2, 6: 5}), slow_momentum=0.5), {}),
    "a base algorithm": (SlowMo(LocalSGD(2), sync_every=6, slow_momentum=0.5), {}),
    "averaged optimizer state": (SlowMo(sync_every=4, slow_momentum=0.5, inner_buffers="average"), {}),
    "momentum by worker count": (BMUF(4), {}),
    "moments at their own periods": (DESLOC(4, 6, 10), {}),
    "sparse messages with weights": (SparseLoCo(4, compressor=TopK(0.5)), {"weights": (1, 3, 2)}),
    "two optimizers": (SlowMo(sync_every=4, slow_momentum=0.5), {"two_optimizers": True}),
    "layers that take turns": (SlowMo(sync_every=4, slow_momentum=0.5), {"takes_turns": True}),
    "weights": (LocalSGD(4), {"weights": (1, 3, 0)}),
}


@pytest.fixture(scope="module")
def address():
    with rendezvous(settled=True) as (host, port):
        yield f"{host}:{port}"


@pytest.fixture
def elastic_run(address, request, monkeypatch):
    """Train three elastic workers in lockstep: none arrives early for another's sync."""
    monkeypatch.setattr(RendezvousClient, "sync_due", lambda client, seconds, left: left <= 0)

    def run(algorithm, **options):
        configs = [Elastic(address, min_workers=3, grace=30 * busy(), run=request.node.name) for _ in range(3)]
        with ThreadPoolExecutor() as pool:
            results = [pool.submit(train, *worker, algorithm, **options) for worker in enumerate(configs)]
            return [result.result(100 * busy()) for result in results]

    return run


def assert_like_fixed_workers(nets, algorithm, **options):
    fixed = together(Workers.simulated(3), lambda workers: train(workers.rank, workers, algorithm, **options))[0]
    for net in nets:
        torch.testing.assert_close(net.state_dict(), nets[0].state_dict(), rtol=0, atol=0)  # buffers included
    torch.testing.assert_close([*nets[0].parameters()], [*fixed.parameters()], rtol=1e-9, atol=1e-9)


WITH_A_FAILURE = "fragments", "sparse messages with weights", "two optimizers"
"""The cases that the test of a rollback compares with fixed workers."""


@pytest.mark.parametrize("case", [case for case in CASES if case not in WITH_A_FAILURE])
def test_elastic_workers_in_lockstep_equal_fixed_workers(elastic_run, case):
    algorithm, options = CASES[case]
    assert_like_fixed_workers(elastic_run(algorithm, **options), algorithm, **options)


def test_lean_shortens_the_steps_of_sgd_while_more_than_eight_workers_take_part(address, monkeypatch):
    monkeypatch.setattr(RendezvousClient, "sync_due", lambda client, seconds, left: left <= 0)
    lean = Lean(4, compressor=None, overlap=0)
    gradients = torch.randn(9, 20, generator=torch.Generator().manual_seed(0), dtype=torch.float64)

    def descend(worker, workers, leaves=False):
        net, weights = torch.nn.Linear(20, 1, bias=False).double(), []
        optimizer = torch.optim.SGD([torch.nn.init.zeros_(net.weight)], lr=1.0)
        with suppress(InterruptedError), local_steps(net, optimizer, lean, workers):
            for step in range(12):
                optimizer.zero_grad()
                net(gradients[worker]).backward()
                weights.append(net.weight.detach()[0].clone())
                if isinstance(workers, Elastic) and step == 5:  # nine have started together, and eight may go on
                    workers.min_workers = 8
                if leaves and step == 5:
                    raise InterruptedError
                optimizer.step()
        return weights

    def elastic(worker):
        return descend(worker, Elastic(address, 9, 30 * busy(), run="nine"), leaves=worker == 8)

    with ThreadPoolExecutor(9) as pool:
        results = [result.result(100 * busy()) for result in [pool.submit(elastic, worker) for worker in range(9)]]
    fixed = together(Workers.simulated(9), lambda workers: descend(workers.rank, workers))
    for gradient, weights, expected in zip(gradients, results[:8], fixed, strict=False):
        torch.testing.assert_close(weights[:8], expected[:8], rtol=1e-9, atol=1e-9)
        torch.testing.assert_close(weights[9] - weights[10], gradient / 2)


@pytest.mark.filterwarnings("ignore:sync_every=")
def test_elastic_workers_agree_on_a_measured_period(address):
    def run(worker):
        net = torch.nn.Sequential(torch.nn.Embedding(20, 4), torch.nn.Linear(4, 2))
        optimizer, elastic = torch.optim.Adam(net.parameters()), Elastic(address, 2, 30 * busy(), run="auto")
        with local_steps(net, optimizer, "lean_auto", elastic) as loop:
            while len(loop.engine.runtimes[0].stages) < 2 and not loop.engine.stop:
                net(torch.randint(20, (3,))).square().sum().backward()
                optimizer.step()
        return net.state_dict(), loop.engine.runtimes[0].stages

    with ThreadPoolExecutor() as pool:
        first, second = [result.result(100 * busy()) for result in [pool.submit(run, worker) for worker in (0, 1)]]
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    _, period, overlap = first[1][1]
    assert period > 2  # a blocking sync takes far more than 5 % of two such steps
    assert overlap == 0


@pytest.mark.parametrize("case", WITH_A_FAILURE)
def test_a_sync_that_fails_on_one_worker_is_rolled_back_on_all(elastic_run, monkeypatch, case):
    """The other workers have already averaged, updated their residuals and started the next period."""
    algorithm, options = CASES[case]
    sync, failed = OuterLoop.sync, []

    def sync_and_fail_once(runtime):
        sync(runtime)
        if isinstance(runtime.workers, Quorum) and runtime.workers.rank == 1 and runtime.syncs == 4 and not failed:
            failed.append(runtime)
            raise SyncError("lost a peer")

    monkeypatch.setattr(OuterLoop, "sync", sync_and_fail_once)
    assert_like_fixed_workers(elastic_run(algorithm, **options), algorithm, **options)
    assert failed


def test_a_sync_does_not_interrupt_a_round_of_two_optimizers(address, request):
    """As in a GAN, the second backward pass reuses a graph from before the first step. One worker is slow and late."""

    def run(worker, started):
        net = Net()
        first, second = (torch.optim.Adam(part.parameters(), lr=0.01) for part in (net.head, net.body))
        elastic = Elastic(address, grace=30 * busy(), run=request.node.name)
        with local_steps(net, [second, first], SlowMo(sync_every=4), elastic) as loop:
            for step in count():
                loop.engine.before_batch()
                features = net.body(batch(worker, step))
                for optimizer, inputs in ((first, features.detach()), (second, features)):
                    net.zero_grad()
                    (net.head(inputs) - 1).square().mean().backward()
                    time.sleep(0.002 + 0.005 * worker)
                    optimizer.step()
                if step == 10:
                    started.set()
                if loop.engine.stop or (worker and step == 30):
                    break
        return net.state_dict()

    started = Event()
    with ThreadPoolExecutor() as pool:
        early = pool.submit(run, 0, started)
        assert started.wait(60 * busy())
        torch.testing.assert_close(run(1, Event()), early.result(60 * busy()), rtol=0, atol=0)


class Alternating(L.LightningModule):
    """Steps two optimizers in turn, each with the other's parameters frozen. Stops 20 batches after a peer joins."""

    def __init__(self, started):
        super().__init__()
        self.net, self.started, self.batches_together = Net(), started, 0
        self.automatic_optimization = False

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), lr=0.02) for part in self.net.children()]

    def training_step(self, inputs, index):
        for optimizer in self.optimizers():
            with optimizer.toggle_model():
                optimizer.zero_grad()
                self.manual_backward(self.net(inputs))
                optimizer.step()
        if index == 10:
            self.started.touch()
        self.batches_together += len(self.trainer.strategy.engine.membership.names) == 2
        self.trainer.should_stop |= self.batches_together >= 20


def fit_two_optimizers(elastic, worker, folder):
    model, batches = Alternating(folder / "started"), (batch(worker, step) for step in count())
    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    strategy = SlowMoStrategy("lean", sync_every=4, elastic=elastic)
    L.Trainer(accelerator="cpu", devices=1, strategy=strategy, max_epochs=-1, **quiet).fit(model, batches)
    torch.save(model.net.state_dict(), folder / f"{worker}.pt")


@pytest.mark.processes
def test_a_trainer_with_two_toggled_optimizers_admits_a_late_worker(address, tmp_path, request):
    elastic, deadline = Elastic(address, grace=30 * busy(), run=request.node.name), time.monotonic() + 60 * busy()
    processes = [start(fit_two_optimizers, elastic, 0, tmp_path)]
    try:
        while not (tmp_path / "started").exists():
            assert processes[0].is_alive()
            assert time.monotonic() < deadline
            time.sleep(0.05)
        processes.append(start(fit_two_optimizers, elastic, 1, tmp_path))
        for process in processes:
            process.join(60 * busy())
            assert process.exitcode == 0
    finally:
        for process in processes:
            process.kill()
    early, late = (torch.load(tmp_path / f"{worker}.pt") for worker in (0, 1))
    torch.testing.assert_close(early, late, rtol=0, atol=0)
    assert not any(torch.equal(late[name], initial) for name, initial in Net().named_parameters())


def train_all_presets(port, worker, folder):
    """Train one run for each preset, in threads; leave a file for each quorum size, and the result."""
    torch.set_num_threads(1)

    def run(name):
        net, algorithm = Net(), replace(PRESETS[name], sync_every=4)
        optimizer = torch.optim.Adam(net.parameters(), lr=0.02)
        with local_steps(net, optimizer, algorithm, Elastic(f"127.0.0.1:{port}", grace=20 * busy(), run=name)) as loop:
            for step in count():
                net.zero_grad()
                net(batch(worker, step)).backward()
                optimizer.step()
                time.sleep(0.02)
                (folder / f"{name}.{worker}.size{len(loop.engine.membership.names)}").touch()
                if loop.engine.stop or (loop.engine.runtimes[0].steps > 40 and (folder / "stop").exists()):
                    break
        anchors = [loop.engine.runtimes[0].state[p].get("anchor") for p in net.parameters()]
        torch.save([net.state_dict(), anchors, float(net(batch(9, 0)).detach())], folder / f"{name}.{worker}.pt")

    with ThreadPoolExecutor(len(AVERAGING)) as pool:
        for result in [pool.submit(run, name) for name in AVERAGING]:
            result.result()
    os._exit(0)


@pytest.mark.processes
def test_every_averaging_preset_survives_a_killed_worker_and_admits_a_late_one(tmp_path):
    def await_quorum(worker, size):
        deadline = time.monotonic() + 120 * busy()
        while missing := [name for name in AVERAGING if not (tmp_path / f"{name}.{worker}.size{size}").exists()]:
            assert time.monotonic() < deadline, missing
            time.sleep(0.05)

    port = free_port()
    processes = [start(serve, port), *(start(train_all_presets, port, worker, tmp_path) for worker in (0, 1))]
    try:
        await_quorum(1, size=2)
        processes.append(start(train_all_presets, port, 2, tmp_path))
        await_quorum(2, size=3)
        processes[1].kill()
        for file in tmp_path.glob("*.size2"):
            file.unlink()
        await_quorum(2, size=2)
        (tmp_path / "stop").touch()
        for process in processes[2:]:
            process.join(120 * busy())
            assert process.exitcode == 0
    finally:
        for process in processes:
            process.kill()
    for name in AVERAGING:
        survivor, late = (torch.load(tmp_path / f"{name}.{worker}.pt") for worker in (1, 2))
        torch.testing.assert_close(survivor, late, rtol=0, atol=0, msg=name)
        assert survivor[2] < 0.8 * Net()(batch(9, 0)), name


@pytest.mark.parametrize(
    "algorithm", [*(name for name in PRESETS if name not in AVERAGING), LocalSGD(PostLocal(5))], ids=str
)
def test_other_algorithms_need_fixed_workers(address, algorithm):
    net = Net()
    optimizer = (torch.optim.Adam if algorithm == "apmsqueeze" else torch.optim.SGD)(net.parameters(), lr=0.1)
    with (
        pytest.raises(ValueError, match="needs a fixed set of workers"),
        local_steps(net, optimizer, algorithm, Elastic(address)),
    ):
        pass


def test_the_residual_of_a_chunk_is_sent_by_its_previous_owner_when_the_quorum_changes():
    p = torch.nn.Parameter(torch.zeros(30))
    runtime, bucket = PRESETS["lean"].bind(torch.optim.SGD([p], lr=0.1), Workers()), Bucket([p])

    def residuals_as(rank, size):
        runtime.workers = Workers.simulated(size)[rank]
        whole, chunk = residuals(runtime, bucket, Chunks(runtime.workers, TopK(0.5), [30], p.dtype, torch.Generator()))
        return whole.tensors[0], chunk

    whole, chunk = residuals_as(rank=1, size=3)
    whole.fill_(1.0), chunk.copy_(torch.arange(10.0))
    whole, chunk = residuals_as(rank=0, size=2)
    assert whole.tolist() == [1] * 10 + (1 + 2 * torch.arange(10.0)).tolist() + [1] * 10
    assert chunk.tolist() == [0] * 15


def test_a_gradient_scalers_overflow_in_the_first_step_does_not_disconnect_a_worker(address, monkeypatch):
    request, clients = RendezvousClient.request, set()
    monkeypatch.setattr(
        RendezvousClient, "request", lambda client, message: clients.add(client) or request(client, message)
    )
    net, scaler = Net(), torch.amp.GradScaler("cpu")
    optimizer = torch.optim.Adam(net.parameters(), fused=True)  # its step is called also after an overflow
    with local_steps(net, optimizer, LocalSGD(2), Elastic(address, run="overflow")):
        for step, factor in enumerate([torch.inf, 1, 1, 1]):
            net.zero_grad()
            scaler.scale(factor * net(batch(0, step))).backward()
            scaler.step(optimizer)
            scaler.update()
    assert len(clients) == 1
