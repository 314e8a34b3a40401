"""What an optimizer does is found without a change to its parameters and its state."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
import torch
import torch.distributed as dist
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils._python_dispatch import is_in_torch_dispatch_mode

from lightning_slowmo import SlowMo, local_steps
from lightning_slowmo.runtime.optimizer_probes import runs_collectives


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
    assert all(map(torch.equal, after, parameters))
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
