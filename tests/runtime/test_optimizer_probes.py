"""What an optimizer does is found without a change to its parameters and its state."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.core.optimizer import _MockOptimizer
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils._python_dispatch import is_in_torch_dispatch_mode

from lightning_slowmo import Engine, SlowMo, local_steps
from lightning_slowmo.runtime.optimizer_probes import proportional, runs_collectives
from tests.on_workers import taking_turns


class Averaging(torch.optim.SGD):
    """Averages the gradients itself."""

    def step(self, closure=None):
        for p in (p for group in self.param_groups for p in group["params"]):
            dist.all_reduce(p.grad)
        return super().step(closure)


class Shared(torch.optim.Optimizer):
    """Each rank steps some parameters, and sends them to the others, as distributed versions of Muon do."""

    def __init__(self, groups):
        assert all("matrices" in group for group in groups)  # so it cannot be made of parameters alone
        super().__init__(groups, {})

    @torch.no_grad()
    def step(self):
        for p in (p for group in self.param_groups for p in group["params"][dist.get_rank() :: dist.get_world_size()]):
            self.state[p].setdefault("momentum", torch.zeros_like(p)).add_(p.grad)
            p.sub_(self.state[p]["momentum"])
            dist.all_gather([torch.empty_like(p) for _ in range(dist.get_world_size())], p)


@pytest.fixture
def alone(tmp_path):
    dist.init_process_group("gloo", store=dist.FileStore(str(tmp_path / "store"), 1), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def test_optimizers_that_run_collectives_are_detected(alone):
    net = torch.nn.Linear(3, 5)
    parameters, before = list(net.parameters()), [p.detach().clone() for p in net.parameters()]
    scheduled = torch.optim.SGD(parameters, lr=0.1, momentum=0.9)
    torch.optim.lr_scheduler.StepLR(scheduled, 1)
    net(torch.ones(1, 3)).sum().backward()
    scheduled.step()
    after, momentum = (
        [p.detach().clone() for p in parameters],
        scheduled.state[parameters[0]]["momentum_buffer"].clone(),
    )
    assert not torch.equal(before[0], after[0])
    shared = Shared([{"params": parameters, "matrices": True}])
    zero = ZeroRedundancyOptimizer(parameters, torch.optim.Adam, lr=0.1)
    assert [runs_collectives(each) for each in (Averaging(parameters, 0.1), shared, zero)] == [True] * 3
    alone = torch.optim.AdamW(parameters), torch.optim.LBFGS(parameters), torch.optim.Muon([net.weight]), scheduled
    assert [runs_collectives(each) for each in alone] == [False] * 4
    assert all(map(torch.equal, after, parameters, strict=True))
    assert torch.equal(momentum, scheduled.state[parameters[0]]["momentum_buffer"])
    assert not shared.state
    with pytest.raises(ValueError, match="Shared steps for all processes at once"), local_steps(net, shared, SlowMo()):
        pass


def test_probes_in_two_threads_leave_no_dispatch_mode_that_would_disable_torch_compile():
    first_started, second_started, first_ended = Event(), Event(), Event()

    def probe(started, awaited):
        class Waiting(torch.optim.SGD):
            def step(self, closure=None):
                started.set()
                awaited.wait(0.5)  # if both run at once, the first to start is also the first to end

        return runs_collectives(Waiting(torch.nn.Linear(1, 1).parameters()))

    with ThreadPoolExecutor() as pool:
        first = pool.submit(probe, first_started, second_started)
        assert first_started.wait(60)
        pool.submit(probe, second_started, first_ended)
        assert not first.result()
        first_ended.set()
    assert not is_in_torch_dispatch_mode()


class Preset(torch.optim.SGD):
    """Has a constructor argument that its defaults lack, so it cannot be probed."""

    def __init__(self, params, rate):
        super().__init__(params, rate, momentum=0.9)


class Counting(Preset):
    """Also has its own step, and further state."""

    def step(self, closure=None):
        super().step(closure)
        for state in self.state.values():
            state["count"] = state.get("count", 0) + 1


class Wrapping(torch.optim.Optimizer):
    def __init__(self, params, rate):
        super().__init__(params, {})
        self.inner = Preset(self.param_groups, rate)

    def step(self, closure=None):
        self.inner.step(closure)


@pytest.mark.filterwarnings("error:.*treated like Adam")
@taking_turns(2, each=["lean", "iso_loco", "slowmo"])
def test_subclasses_and_wrappers_of_sgd_train_as_sgd_does(workers, preset):
    def train(make):
        p = torch.nn.Parameter(torch.ones(3))
        optimizer = make([p], 0.01)
        engine = Engine(preset, [optimizer], workers)
        for _ in range(30):
            p.grad = p.detach() + workers.rank
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        return p.tolist()

    expected = train(lambda params, rate: torch.optim.SGD(params, rate, momentum=0.9))
    assert [train(make) for make in (Preset, Counting, Wrapping)] == [expected] * 3


def test_a_subclass_with_its_own_step_is_probed_in_training_mode():
    class Signs(torch.optim.SGD):
        training = False

        def train(self):
            self.training = True

        def step(self, closure=None):
            assert self.training
            self.param_groups[0]["params"][0].grad.sign_()
            super().step(closure)

    assert not proportional(Signs([torch.zeros(2)]))


def test_an_unknown_optimizer_that_cannot_be_probed_causes_one_warning():
    class Opaque(torch.optim.Optimizer):
        def __init__(self, params, settings):
            super().__init__(params, settings)

    optimizer = Opaque([torch.zeros(2)], {"lr": 0.1})
    with pytest.warns(UserWarning, match="Opaque is treated like Adam.*TypeError.*settings") as caught:
        assert [proportional(optimizer), proportional(optimizer)] == [False, False]
    assert len(caught) == 1


@taking_turns(2, each=["Muon", "RMSprop"])
def test_slowmo_resets_the_momentum_of_muon_but_not_of_rmsprop(workers, name):
    p = torch.nn.Parameter(torch.ones(2, 2))
    optimizer = getattr(torch.optim, name)([p], momentum=0.9)
    engine = Engine(SlowMo(sync_every=1), [optimizer], workers)
    p.grad = torch.eye(2) + workers.rank
    engine.after_backward()
    optimizer.step()
    engine.after_step()
    assert optimizer.state[p]["momentum_buffer"].any() == (name == "RMSprop")


@pytest.mark.filterwarnings("error:.*treated like Adam")
def test_lightnings_placeholder_for_no_optimizer_causes_no_warning():
    assert not proportional(_MockOptimizer())
