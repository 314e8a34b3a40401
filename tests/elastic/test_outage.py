"""Without the rendezvous server a worker syncs with itself, merges with the others afterwards, and ends in time."""

from concurrent.futures import ThreadPoolExecutor
from socket import SHUT_RDWR
from threading import Barrier

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from torch.nn.utils import parameters_to_vector

from benchmarks.hosts.processes import busy
from lightning_slowmo import BMUF, DiLoCo, Elastic, LocalSGD, SlowMo, SlowMoStrategy, local_steps
from lightning_slowmo.elastic.client import RendezvousClient
from tests.algorithms.presets import configured
from tests.elastic.models import AVERAGING, Net, batch
from tests.elastic.servers import rendezvous
from tests.strategies.models import Regression, data, numbers, trainer

ALGORITHMS = {name: configured(name) for name in AVERAGING if name != "lean_auto"}
ALGORITHMS |= {"fragments": DiLoCo(6, outer_momentum=0.5, fragments=3), "a base": SlowMo(LocalSGD(2), sync_every=6)}


@pytest.fixture(scope="module")
def address():
    with rendezvous(settled=True) as (host, port):
        yield f"{host}:{port}"


def cut_off(engine):
    """Break a worker's connection to the server, and let it find a closed port when it connects again."""
    connection = engine.membership.connection
    connection.config.host_and_port = "127.0.0.1", 0
    if connection.client:
        connection.client.socket.shutdown(SHUT_RDWR)


def reconnect(engine, server):
    connection = engine.membership.connection
    connection.config.host_and_port = server
    connection.retry_now()
    assert connection.listen()


class Validated(Regression):
    def on_validation_start(self):
        self.validated.append(numbers(self))


@pytest.mark.filterwarnings("ignore:.*(one worker|single worker)")
@pytest.mark.parametrize("name", ["slowmo", "lean"])
def test_a_trainer_validates_and_ends_in_an_outage_as_a_single_worker_without_outer_momentum(address, name):
    def fit(algorithm, *callbacks):
        module, elastic = Validated(momentum=0.9), Elastic(address, grace=0.1, run=f"{name} {len(callbacks)}")
        module.validated = []
        strategy = SlowMoStrategy(algorithm, elastic=elastic)
        trainer(1, strategy, max_epochs=4, callbacks=[*callbacks]).fit(module, data(0, 36), data(1))
        return [*module.validated, numbers(module)]

    # While BMUF warms up, it resets SGD's momentum as SlowMo does, and takes no outer step.
    expected = fit(BMUF(4, block_momentum=0.5, warmup_steps=100) if name == "slowmo" else configured(name))
    with pytest.warns(UserWarning, match=r"this worker's own model.* unreachable for 0\.3 s"):
        found = fit(
            configured(name), LambdaCallback(on_train_batch_end=lambda fitting, *_: cut_off(fitting.strategy.engine))
        )
    assert found == expected
    assert len({str(weights) for weights in found}) >= 4


@pytest.mark.filterwarnings("ignore:.*own model")
@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_sync_in_an_outage_leaves_the_weights_where_the_local_steps_have_taken_them(address, request, name):
    net, stepped, trained_on = Net(), [], []
    optimizer = torch.optim.Adam(net.parameters(), lr=0.02)
    optimizer.register_step_post_hook(lambda *_: stepped.append(parameters_to_vector(net.parameters())))
    with local_steps(net, optimizer, ALGORITHMS[name], Elastic(address, grace=0.01, run=request.node.name)) as steps:
        for step in range(27):
            if step == 13:  # the outer optimizer has momentum by now
                cut_off(steps.engine)
            net.zero_grad()
            net(batch(0, step)).backward()
            trained_on.append(parameters_to_vector(net.parameters()))
            optimizer.step()
        assert steps.engine.membership._outage.syncs >= 2
    assert torch.equal(torch.stack(trained_on[14:]), torch.stack(stepped[13:-1]))


def through_an_outage(address, run, algorithm, alone, in_outage=lambda net, step: None):
    """Let two workers take some steps alone; return their weights before and after the merge, and later."""
    barrier = Barrier(2, timeout=60 * busy())

    def train(worker):
        net, elastic = Net(), Elastic(address, 2, 30 * busy(), run=run)
        optimizer, server, seen = torch.optim.Adam(net.parameters(), lr=0.02), elastic.host_and_port, {}
        batches = (batch(worker, step) for step in range(1000))

        def weights():
            return parameters_to_vector(net.parameters()).detach()

        def step():
            net.zero_grad()
            net(next(batches)).backward()
            optimizer.step()

        optimizer.register_step_post_hook(lambda *_: seen.update(before=weights()))  # precedes the sync
        with local_steps(net, optimizer, algorithm, elastic) as steps:
            membership = steps.engine.membership
            for _ in range(12):
                step()
            barrier.wait()
            cut_off(steps.engine)
            for index in range(alone[worker]):
                in_outage(net, index)
                step()
            reconnect(steps.engine, server)
            barrier.wait()
            committed = membership.sync_id
            seen["steps"] = alone[worker]
            while membership.sync_id == committed:
                step()
                seen["steps"] += 1
            steps.engine.before_batch()
            merge = seen | {"after": weights()}
            for _ in range(12):
                step()
            with steps.consensus():
                later = weights()
        return merge | {"later": later}

    with ThreadPoolExecutor() as pool:
        return [result.result(100 * busy()) for result in [pool.submit(train, worker) for worker in (0, 1)]]


@pytest.fixture
def lockstep(monkeypatch):
    """No worker arrives early for another's sync."""
    monkeypatch.setattr(RendezvousClient, "sync_due", lambda client, seconds, left: client.poll() or left <= 0)


@pytest.mark.parametrize(("name", "alone"), [*((name, (26, 9)) for name in ALGORITHMS), ("slowmo", (9, 1))], ids=str)
def test_workers_merge_into_their_weighted_average_and_stay_equal(address, request, lockstep, name, alone):
    first, second = through_an_outage(address, request.node.name, ALGORITHMS[name], alone)
    assert torch.equal(first["after"], second["after"])
    assert torch.equal(first["later"], second["later"])
    assert not torch.equal(first["later"], first["after"])
    share = (first["after"] - second["before"]) / (first["before"] - second["before"])
    torch.testing.assert_close(share, share.median().expand_as(share), rtol=0, atol=1e-4)
    assert share.median() == pytest.approx(first["steps"] / (first["steps"] + second["steps"]), abs=0.05)


def test_a_layer_that_is_frozen_during_an_outage_is_averaged_afterwards(address, request, lockstep):
    def freeze(net, step):
        net.head.requires_grad_(step < 6)

    first, second = through_an_outage(address, request.node.name, SlowMo(sync_every=4), (16, 16), freeze)
    assert not torch.equal(first["before"][-9:], second["before"][-9:])
    assert torch.equal(first["after"], second["after"])
