"""What an optimizer does is found without a change to it, or to anything that it holds."""

import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from threading import Event
from typing import TYPE_CHECKING

import numpy as np
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.core.optimizer import _MockOptimizer
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils._python_dispatch import is_in_torch_dispatch_mode

from lightning_slowmo import Engine, SlowMo, local_steps
from lightning_slowmo.runtime.optimizer_probes import compensation_key, proportional, runs_collectives, weight_copy_keys
from lightning_slowmo.runtime.trial_optimizers import Withheld, copy_of
from tests.on_workers import taking_turns
from tests.runtime.low_bits import needs_torchao, optimizer_named

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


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


@pytest.mark.filterwarnings("error:Trial steps")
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


@pytest.mark.filterwarnings("error:Trial steps")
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
    with pytest.warns(UserWarning, match="Trial steps of Opaque failed with TypeError.*settings.*like Adam") as caught:
        assert not any(probe(optimizer) for probe in (proportional, proportional, weight_copy_keys, runs_collectives))
    assert len(caught) == 1


class Keeping(torch.optim.Optimizer):
    """Steps master weights with SGD, and adds a buffer for Kahan summation."""

    def __init__(self, params: Iterable, lr=0.1):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Callable | None = None):
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                master = state.setdefault("master", p.float().clone()).sub_(p.grad, alpha=group["lr"])
                p.sub_(p.grad, alpha=group["lr"]).add_(state.setdefault("rest", torch.zeros_like(p)))
                state["rest"].zero_()
                assert master.isfinite().all()


class WithArgument(Keeping):
    def __init__(self, params, settings):
        super().__init__(params, **settings)


class WithoutClosure(Keeping):
    def step(self):
        super().step()


class WithFlags(WithArgument):
    def __init__(self, params, settings):
        super().__init__(params, settings)
        self.state[params[0]]["is_matrix"] = True

    def step(self, closure=None):
        assert self.state[self.param_groups[0]["params"][0]]["is_matrix"]
        super().step()


@pytest.mark.filterwarnings("error:Trial steps")
@pytest.mark.parametrize("kind", [Keeping, WithoutClosure, WithArgument, WithFlags])
def test_the_answers_depend_neither_on_annotations_nor_on_the_arguments_of_constructor_and_step(kind):
    p = torch.nn.Parameter(torch.ones(3, 3, dtype=torch.float16))
    optimizer = kind([p], {"lr": 0.5}) if issubclass(kind, WithArgument) else kind([p])
    with torch.inference_mode():
        assert answers(optimizer) == OF_KEEPING
    assert p.eq(1).all()
    assert "master" not in optimizer.state[p]


def answers(optimizer):
    return [probe(optimizer) for probe in (weight_copy_keys, compensation_key, proportional, runs_collectives)]


OF_KEEPING = [("master",), "rest", True, False]


def halves():
    return [torch.nn.Parameter(torch.ones(3, 3, dtype=torch.float16))]


class Scheduled(Keeping):
    def __init__(self, params, total_steps):
        super().__init__(params)
        self.scheduler = torch.optim.lr_scheduler.LinearLR(self, total_iters=total_steps)

    def step(self, closure=None):
        super().step()
        self.scheduler.step()


class ScheduledWrapper(torch.optim.Optimizer):
    def __init__(self, inner, total_steps):
        super().__init__(inner.param_groups, {})
        self.inner, self.state = inner, inner.state
        self.scheduler = torch.optim.lr_scheduler.LinearLR(inner, total_iters=total_steps)

    def step(self, closure=None):
        self.inner.step()
        self.scheduler.step()


@pytest.mark.parametrize("wraps", [False, True])
def test_a_scheduler_of_the_optimizer_stands_still_and_the_wrapped_optimizer_or_the_base_class_decides(wraps):
    optimizer = ScheduledWrapper(Keeping(halves()), 40) if wraps else Scheduled(halves(), 40)
    rate = optimizer.param_groups[0]["lr"]
    with pytest.warns(UserWarning, match="Trial steps of Scheduled") as caught:
        assert answers(optimizer) == OF_KEEPING
    assert len(caught) == 1
    assert (optimizer.scheduler.last_epoch, optimizer.param_groups[0]["lr"]) == (0, rate)


@pytest.mark.filterwarnings("ignore:Trial steps")
def test_the_collectives_of_a_wrapped_optimizer_are_detected_although_the_wrapper_cannot_be_probed(alone):
    assert runs_collectives(ScheduledWrapper(ZeroRedundancyOptimizer(halves(), torch.optim.SGD), 40))


@pytest.mark.filterwarnings("ignore:Trial steps")
@pytest.mark.parametrize("place", ["attribute", "list", "defaults"])
def test_no_callback_is_called(place):
    class Reporting(Keeping):
        def __init__(self, params, report=bool):
            torch.optim.Optimizer.__init__(self, params, {"lr": 0.1, "report": report if place == "defaults" else None})
            self.report, self.reports = report if place == "attribute" else None, [report] * (place == "list")

        def step(self, closure=None):
            super().step()
            for report in filter(None, [self.report, self.param_groups[0]["report"], *self.reports]):
                report(self)

    calls = []
    assert answers(Reporting(halves(), calls.append)) == OF_KEEPING
    assert not calls


def test_a_step_hook_of_all_optimizers_is_not_called(alone):
    calls = []
    with register_optimizer_step_post_hook(lambda *arguments: calls.append(arguments)):
        assert runs_collectives(ZeroRedundancyOptimizer(halves(), torch.optim.SGD))
        assert answers(torch.optim.ASGD(halves())) == [("ax",), None, True, False]
        with pytest.warns(UserWarning, match="Trial steps of Counting .* step hook of all optimizers"):
            assert answers(Counting(halves(), 0.1)) == [(), None, True, False]
    assert not calls


def test_a_copy_takes_no_memory_for_master_weights():
    optimizer = Keeping(halves())
    optimizer.master = torch.zeros(2**20)
    assert isinstance(copy_of(optimizer, {}).optimizer.master, Withheld)


@pytest.mark.filterwarnings("error:Trial steps")
def test_a_copy_has_its_own_containers_tensors_settings_and_random_numbers():
    @dataclass
    class Settings:
        seen: int = 0

    class Recording(Keeping):
        def __init__(self, params, settings):
            super().__init__(params)
            self.settings, self.weights = settings, params
            self.history, self.count = {"draws": []}, torch.zeros(())

        def step(self, closure=None):
            super().step()
            self.history["draws"].append(random.random() + np.random.rand() + torch.rand(()))  # noqa: NPY002
            self.settings.seen += 1
            self.count += 1
            self.weights[0].grad = None

    def generators():
        return random.getstate(), np.random.get_state()[2], torch.get_rng_state().tolist()  # noqa: NPY002

    optimizer, before = Recording(weights := halves(), Settings()), generators()
    weights[0].grad = gradient = torch.ones_like(weights[0])
    assert answers(optimizer) == OF_KEEPING
    assert (optimizer.history, optimizer.count, optimizer.settings) == ({"draws": []}, 0, Settings())
    assert weights[0].grad is gradient
    assert generators() == before


@pytest.mark.filterwarnings("error:Trial steps")
def test_sparse_and_compiled_steps_can_be_probed():
    class Compiled(torch.optim.SGD):
        def step(self, closure=None):
            torch.compile(torch.sin, fullgraph=True)(self.param_groups[0]["params"][0])

    p = torch.nn.Parameter(torch.ones(2))
    assert weight_copy_keys(torch.optim.SparseAdam([p])) == ()
    assert not runs_collectives(Compiled([p]))


@needs_torchao
@pytest.mark.filterwarnings("error:Trial steps")
def test_a_rate_that_is_a_tensor_stays_one_in_the_trial_and_keeps_its_value():
    optimizer = optimizer_named("AdamW8bit", halves())
    assert answers(optimizer) == [(), None, False, False]
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.01)


class Ascending(torch.optim.Optimizer):
    """Takes its gradient at other weights, and keeps the real ones meanwhile, as SAM does."""

    def __init__(self, params, base):
        super().__init__(params, {})
        self.base = base(self.param_groups, lr=0.1)
        self.param_groups = self.base.param_groups

    @torch.no_grad()
    def step(self, closure):
        parameters = self.param_groups[0]["params"]
        for p in parameters:
            self.state[p]["before"] = p.clone()
            p.add_(p.grad)
        self.zero_grad()
        closure()
        for p in parameters:
            self.restore(p, self.state[p]["before"])
        self.base.step()

    def restore(self, p, before):
        p.copy_(before)


class AscendingWithViews(Ascending):
    def restore(self, p, before):
        p.data = before


@pytest.mark.filterwarnings("error:Trial steps")
def test_a_step_that_needs_a_closure_gets_one_and_its_scratch_copy_is_no_weight_copy(alone):
    bases = torch.optim.SGD, torch.optim.Adam, Averaging
    over_sgd, over_adam, averaging = (Ascending([torch.nn.Parameter(torch.ones(2))], base) for base in bases)
    assert [proportional(over_sgd), proportional(over_adam)] == [True, False]
    assert [runs_collectives(over_sgd), runs_collectives(averaging)] == [False, True]
    with_views = AscendingWithViews([torch.nn.Parameter(torch.ones(2))], torch.optim.SGD)
    assert weight_copy_keys(over_sgd) == weight_copy_keys(with_views) == ()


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


@pytest.mark.filterwarnings("error:Trial steps")
def test_lightnings_placeholder_for_no_optimizer_causes_no_warning():
    assert not proportional(_MockOptimizer())
