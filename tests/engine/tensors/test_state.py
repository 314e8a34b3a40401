"""What becomes of buffers, of copies of the weights and of memories of places when workers agree."""

import copy
import gc
import math
import warnings
import weakref
from contextlib import nullcontext

import pytest
import torch
from lightning.fabric.plugins import TorchCheckpointIO
from torch.nn.utils.parametrizations import spectral_norm

from lightning_slowmo import AllReduce, DiLoCo, Engine, LocalSGD, SlowMo, SyncError, Workers, local_steps
from lightning_slowmo.checkpoints.checkpoint import KEY, load, save
from lightning_slowmo.compression import QSGD
from lightning_slowmo.engine.tensors.overwrites import WeightOverwriteDetector
from lightning_slowmo.engine.tensors.state import weight_copies
from lightning_slowmo.runtime.optimizer_probes import weight_copy_keys
from tests.algorithms.optimizers import ScheduleFreeSGD
from tests.on_workers import simulate, taking_turns

pytestmark = pytest.mark.core


class Switching(ScheduleFreeSGD):
    """As the package ``schedulefree`` has it: ``eval()`` puts x in the place of y, and ``train()`` undoes it."""

    def __init__(self, params, lr=0.05, beta=0.9):
        super().__init__(params, lr, beta)
        for group in self.param_groups:
            group["train_mode"] = True

    def _swap(self, weight, training):
        for group in self.param_groups:
            if group["train_mode"] != training:
                group["train_mode"] = training
                for p in group["params"]:
                    if p in self.state:
                        p.data.lerp_(self.state[p]["z"], weight)

    def eval(self):
        self._swap(1 - 1 / 0.9, False)

    def train(self):
        self._swap(1 - 0.9, True)


class Lookahead(torch.optim.Optimizer):
    """Zhang et al., arXiv:1907.08610, around another optimizer."""

    def __init__(self, optimizer, k=5):
        self.optimizer, self.k, self.count = optimizer, k, 0
        super().__init__(optimizer.param_groups, {})
        self.param_groups = optimizer.param_groups

    @torch.no_grad()
    def step(self, closure=None):
        self.optimizer.step(closure)
        self.count += 1
        for p in (p for group in self.param_groups for p in group["params"] if self.count % self.k == 0):
            slow = self.state[p].setdefault("slow", p.detach().clone())
            p.copy_(slow.lerp_(p, 0.5))


class MasterWeights(torch.optim.Optimizer):
    """Steps in float32, whatever the parameters are."""

    def __init__(self, params, lr=0.05):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for p in (p for group in self.param_groups for p in group["params"]):
            if p.dtype != torch.float32:
                p.copy_(self.state[p].setdefault("master", p.float()).sub_(p.grad.float(), alpha=0.05))


def regression(workers, net, seed=0):
    """Batches of this worker, and the mean squared error on some that all workers share."""
    generator = torch.Generator().manual_seed(seed + workers.rank)
    dtype = next(net.parameters()).dtype
    for _ in range(12):
        x = torch.randn(16, 6, generator=generator).to(dtype)
        yield (net(x) - x.sum(1, keepdim=True)).square().mean()


def step(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step(lambda: loss)


KEEP_COPIES = {
    "schedule-free": (Switching, torch.float32, "z"),
    "Lookahead": (lambda params: Lookahead(torch.optim.SGD(params, 0.05)), torch.float32, "slow"),
    "master weights": (MasterWeights, torch.bfloat16, "master"),
    "ASGD": (torch.optim.ASGD, torch.float32, "ax"),
}


@taking_turns(2, each=list(KEEP_COPIES))
def test_copies_of_the_weights_are_averaged_with_them(workers, case):
    make, dtype, name = KEEP_COPIES[case]
    torch.manual_seed(0)
    net = torch.nn.Linear(6, 1).to(dtype)
    optimizer = make(net.parameters())
    assert weight_copy_keys(optimizer) == (name,)
    found = set()  # whether weights, and their copies, are equal on all workers
    with local_steps(net, optimizer, LocalSGD(sync_every=6), workers) as steps:
        for loss in regression(workers, net):
            step(optimizer, loss)
            running = steps.engine.runtimes[0]
            held = [copy.flatten().tolist() for copy, _ in weight_copies(running)]
            rows = workers.gather_objects(held)
            found |= {(running.parameters_identical, rows[0] == rows[1])} if held else set()
    assert len(held) == 2
    assert {(True, True), (False, False)} <= found
    assert (True, False) not in found


@pytest.mark.parametrize("algorithm", [LocalSGD(5), SlowMo(sync_every=5)])
def test_an_evaluation_does_not_change_training_with_a_schedule_free_optimizer(algorithm):
    def train(workers, evaluates):
        torch.manual_seed(0)
        net = torch.nn.Linear(6, 1)
        optimizer, seen = Switching(net.parameters()), []
        with local_steps(net, optimizer, algorithm, workers) as steps:
            for index, loss in enumerate(regression(workers, net)):
                step(optimizer, loss)
                if evaluates and index in (4, 7):  # right after a sync, and between two
                    with steps.consensus():
                        optimizer.eval()
                        seen.append(net.weight.tolist())
                        if index == 4:
                            optimizer.train()
                    optimizer.train()
        optimizer.eval()
        return net.weight.tolist(), seen

    first, second = simulate(2, lambda workers: train(workers, True))
    assert first == second
    assert first[0] == simulate(2, lambda workers: train(workers, False))[0][0]


@taking_turns(2, each=[(0,), (0, 1)])
def test_an_optimizer_stays_in_the_evaluation_mode_that_the_user_has_last_asked_for(workers, case):
    torch.manual_seed(0)
    net = torch.nn.Linear(6, 1)
    optimizer = Switching(net.parameters())
    with local_steps(net, optimizer, SlowMo(sync_every=5), workers) as steps:
        for loss in regression(workers, net):
            step(optimizer, loss)
        with steps.consensus():
            if workers.rank in case:
                optimizer.eval()
            seen = net.weight.tolist()
        with steps.consensus():
            assert net.weight.tolist() == seen
    assert net.weight.tolist() == seen
    assert optimizer.param_groups[0]["train_mode"] == (workers.rank not in case)


@taking_turns(2)
def test_an_optimizer_stays_in_the_training_mode_to_which_it_returns_within_the_average(workers):
    torch.manual_seed(0)
    net = torch.nn.Linear(6, 1)
    optimizer = Switching(net.parameters())
    with local_steps(net, optimizer, LocalSGD(5), workers) as steps:
        for loss in regression(workers, net):
            step(optimizer, loss)
        optimizer.eval()
        with steps.consensus():
            optimizer.train()
            seen = net.weight.tolist()
        assert optimizer.param_groups[0]["train_mode"]
        assert net.weight.tolist() == seen


@taking_turns(2, each=["lean", DiLoCo(4, overlap=2)])
def test_worker_0s_buffer_does_not_arrive_after_the_loop_has_reset_it(workers, case):
    net = torch.nn.Linear(6, 1)
    net.register_buffer("tokens", torch.zeros(2))
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    with local_steps(net, optimizer, case, workers):
        for index, loss in enumerate(regression(workers, net)):
            if index % 5:
                net.tokens += 1 + workers.rank
            else:
                assert index == 0 or net.tokens.all()
                net.tokens.zero_()
            assert (net.tokens <= 2 * (index % 5)).all()
            step(optimizer, loss)


@taking_turns(2, each=["before the end", "after the end"])
def test_weights_that_only_worker_0_loads_after_the_final_average_are_not_averaged(workers, case):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(6, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 1))
    best, optimizer = copy.deepcopy(net.state_dict()), torch.optim.SGD(net.parameters(), 0.05)
    with local_steps(net, optimizer, "lean", workers) as steps:
        for loss in regression(workers, net):
            step(optimizer, loss)
        steps.engine.expose_final_average() if case == "before the end" else steps.finish()
        if workers.rank == 0:
            net.load_state_dict(best)
    assert all(torch.equal(value, best[name]) for name, value in net.state_dict().items())


@pytest.mark.parametrize("missing", [None, "name", "file"])
def test_a_checkpoint_in_an_optimizers_evaluation_mode_resumes_exactly(tmp_path, missing):
    file, io = tmp_path / "model.ckpt", TorchCheckpointIO()

    def train(workers, resumes):
        torch.manual_seed(0)
        net, common = torch.nn.Linear(6, 1), {}
        optimizer = Switching(net.parameters())
        with local_steps(net, optimizer, SlowMo(sync_every=5), workers) as steps:
            if resumes:
                common = io.load_checkpoint(file) if missing is None or workers.rank == 0 else {}
                if missing == "name" and workers.rank:
                    common = {KEY: io.load_checkpoint(file)[KEY] | {"name": "another"}}
                if "model" in common:
                    net.load_state_dict(common.pop("model"))
                    optimizer.load_state_dict(common.pop("optimizer"))
                load(steps.engine, common, workers.rank, file, io, [optimizer])
            for index, loss in enumerate(regression(workers, net)):
                if resumes and index < 8:
                    continue
                step(optimizer, loss)
                if not resumes and index == 7:  # between two syncs
                    with steps.consensus():
                        optimizer.eval()
                        common = {"model": net.state_dict(), "optimizer": optimizer.state_dict()}
                        save(steps.engine, common, file, workers.rank, io, lambda: None)
                        if workers.rank == 0:
                            io.save_checkpoint(common, file)
                    optimizer.train()
        return net.weight.tolist()

    whole = simulate(2, lambda workers: train(workers, False))
    with pytest.raises(ValueError, match="is not the same on all machines") if missing else nullcontext():
        assert simulate(2, lambda workers: train(workers, True)) == whole


@taking_turns(2)
def test_lbfgs_estimates_curvature_only_within_a_batch(workers):
    def draw(*size, seed):
        return torch.randn(*size, generator=torch.Generator().manual_seed(seed))

    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(1, 20), torch.nn.Tanh(), torch.nn.Linear(20, 1))
    optimizer = torch.optim.LBFGS(net.parameters(), lr=0.2, max_iter=6)
    with local_steps(net, optimizer, LocalSGD(sync_every=5), workers):
        for index in range(30):
            x = draw(64, 1, seed=2 * index + workers.rank)

            def closure(x=x):
                optimizer.zero_grad()
                loss = (net(x) - (3 * x).sin()).square().mean()
                loss.backward()
                return loss

            optimizer.step(closure)
    x = draw(512, 1, seed=100)
    assert (net(x) - (3 * x).sin()).square().mean() < 0.1


@taking_turns(2)
def test_an_optimizer_may_keep_numbers_that_belong_to_no_parameter(workers):
    """As MADGRAD does."""

    class Counting(torch.optim.SGD):
        def step(self, closure=None):
            self.state.setdefault("k", torch.tensor([0])).add_(1)
            return super().step(closure)

    net = torch.nn.Linear(6, 1)
    optimizer = Counting(net.parameters(), 0.05)
    with local_steps(net, optimizer, LocalSGD(sync_every=5), workers):
        for loss in regression(workers, net):
            step(optimizer, loss)
    assert optimizer.state["k"] == 12


@taking_turns(3)
def test_the_averaged_model_has_worker_0s_unit_vectors_and_training_continues_with_local_ones(workers):
    torch.manual_seed(0)
    net = torch.nn.Sequential(spectral_norm(torch.nn.Linear(6, 5)), torch.nn.BatchNorm1d(5), torch.nn.Linear(5, 1))
    optimizer = torch.optim.SGD(net.parameters(), 0.05)

    def buffers():
        return copy.deepcopy(dict(net.named_buffers()))

    with local_steps(net, optimizer, LocalSGD(sync_every=5), workers) as steps:
        for loss in regression(workers, net):
            step(optimizer, loss)
        own = buffers()
        with steps.consensus():
            shown = buffers()
        assert all(torch.equal(own[name], value) for name, value in buffers().items())
    everyones = workers.gather_objects(own)
    for name, value in shown.items():
        rows = torch.stack([other[name] for other in everyones]).double()
        assert name.endswith("tracked") or not torch.equal(rows[0], rows[1])
        right = rows.mean(0) if "running" in name else rows[0]
        torch.testing.assert_close(value.double(), right, rtol=0, atol=1e-6)


# Weights that somebody else changes -----------------------------------------------------------------------------------


def momentum_of(running):
    """The slow momentum, whose norm is 0 after a new start."""
    outer = [t for entries in running.state.values() for t in entries.get("outer", {}).values()]
    return sum(float(t.norm()) for t in outer if isinstance(t, torch.Tensor))


def clamp(net):
    for p in net.parameters():
        p.data.clamp_(-0.2, 0.2)


def unit_norm(net):
    net.weight.data.div_(net.weight.data.norm())


def not_negative(net):
    net.weight.data.relu_()


@taking_turns(2, each=[clamp, unit_norm, not_negative])
def test_small_edits_at_every_step_count_as_training(workers, case):
    torch.manual_seed(0)
    net = torch.nn.Linear(6, 1)
    case(net)  # the first projection would be a jump
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    with local_steps(net, optimizer, SlowMo(sync_every=4), workers) as steps:
        running = steps.engine.runtimes[0]
        for index, loss in enumerate((*regression(workers, net), *regression(workers, net, 9))):
            step(optimizer, loss)
            case(net)
            assert not running.externally_modified
            assert index < 4 or momentum_of(running)


def load_good(net, good):
    net.load_state_dict(good)


def copy_by_hand(net, good):
    for p, value in zip(net.parameters(), good.values(), strict=True):
        p.data.copy_(value)


@taking_turns(2, each=[(load_good, 5), (load_good, 7), (load_good, 8), (copy_by_hand, 5), (copy_by_hand, 7)])
def test_overwritten_weights_reset_the_outer_optimizer(workers, case):
    change, at = case  # syncs follow the steps 3, 7 and 11
    torch.manual_seed(0)
    net = torch.nn.Linear(6, 1)
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    with local_steps(net, optimizer, SlowMo(sync_every=4), workers) as steps:
        running = steps.engine.runtimes[0]
        for index, loss in enumerate((*regression(workers, net), *regression(workers, net, 9))):
            step(optimizer, loss)
            if index == at:
                change(net, {name: value + 5 for name, value in net.state_dict().items()})
                there = net.weight.detach().clone()
            elif index == at + 1:
                assert (net.weight - there).norm() < 2  # slow momentum would have taken it further
            elif index == (8 if at == 5 else 12):
                assert not momentum_of(running)
        assert momentum_of(running)


def turned(net):
    net.weight.data.neg_()


def one_element(net):
    net.weight.data[7, 0] += 0.25


@pytest.mark.parametrize("change", [turned, one_element])
def test_edits_during_a_validation_are_kept(change):
    net = torch.nn.Embedding(1_000_000, 16)
    with local_steps(net, torch.optim.SGD(net.parameters(), lr=0.1), LocalSGD(1000)) as steps:
        net(torch.tensor([1, 2])).square().mean().backward()
        with steps.consensus():
            change(net)
            there = net.weight.detach().clone()
        assert torch.equal(net.weight, there)


@taking_turns(2)
def test_loaded_weights_are_not_compressed_where_workers_also_average_between_slow_steps(workers):
    torch.manual_seed(0)
    net = torch.nn.Linear(6, 1)
    optimizer = torch.optim.SGD(net.parameters(), 1e-6)
    algorithm = SlowMo(LocalSGD(2), sync_every=4, compressor=QSGD(3))
    with local_steps(net, optimizer, algorithm, workers):
        for index, loss in enumerate(regression(workers, net)):
            step(optimizer, loss)
            if index == 4:
                net.load_state_dict({name: torch.randn_like(value) for name, value in net.state_dict().items()})
                there = net.weight.detach().clone()
                workers.broadcast(there)()
                net.weight.data.copy_(there)
            elif index == 6:
                torch.testing.assert_close(net.weight.detach(), there, rtol=0, atol=1e-3)


@taking_turns(2)
def test_a_skipped_worker_also_copies_the_buffers_of_the_others(workers):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.BatchNorm1d(6), torch.nn.Linear(6, 1))
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        with local_steps(net, optimizer, LocalSGD(4), workers, on_nonfinite="skip"):
            for index, loss in enumerate(regression(workers, net)):
                step(optimizer, loss * (math.nan if (index, workers.rank) == (1, 1) else 1))
    assert all(value.isfinite().all() for value in net.state_dict().values())


@taking_turns(2)
def test_weights_that_are_loaded_for_a_moment_do_not_disturb_the_training(workers):
    torch.manual_seed(0)
    net = torch.nn.Linear(6, 1)
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    with local_steps(net, optimizer, SlowMo(sync_every=4), workers) as steps:
        for loss in regression(workers, net):
            step(optimizer, loss)
            own = copy.deepcopy(net).state_dict()
            net.load_state_dict({name: torch.zeros_like(value) for name, value in own.items()})
            net.load_state_dict(own)
            assert not steps.engine.runtimes[0].externally_modified
        assert momentum_of(steps.engine.runtimes[0])


def test_a_layer_without_parameters_is_refused_before_training():
    net = torch.nn.LazyLinear(1)
    with (
        pytest.raises(ValueError, match="weight has no shape yet: call the model with a batch"),
        local_steps(net, torch.optim.SGD(net.parameters(), 0.1)),
    ):
        pass


def test_a_change_of_the_memory_format_is_no_overwrite():
    """Weights that are drawn anew are taken for new ones."""
    net = torch.nn.Sequential(torch.nn.Conv2d(8, 16, 3), torch.nn.BatchNorm2d(16), torch.nn.Conv2d(16, 8, 3))
    detector = WeightOverwriteDetector(net)
    detector.reset(net.parameters())

    def overwritten():
        detector.before_update()
        detector.after_update()
        detector.evaluate()
        return detector.overwritten

    net.to(memory_format=torch.channels_last)
    assert not overwritten()
    torch.nn.init.normal_(net[2].weight[5])  # one neuron
    assert overwritten() == {net[2].weight}


def small(workers, algorithm, **options):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(6, 3), torch.nn.Linear(3, 1))
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    return net, optimizer, Engine(algorithm, [optimizer], workers, module=net, **options)


def trained(workers, net, optimizer, engine, steps):
    """Take some steps, each with a batch of its own."""
    for _ in range(steps):
        torch.manual_seed(100 * engine.runtimes[0].steps + workers.rank)
        net(torch.randn(4, 6)).square().mean().backward()
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        optimizer.zero_grad()


@taking_turns(2, each=[2, 6, "resumed"])
def test_a_layer_that_is_frozen_between_two_syncs_is_averaged_at_the_next(workers, case):
    """Also before the first sync, and if training is resumed in between."""
    net, *driving = small(workers, LocalSGD(4))
    trained(workers, net, *driving, 6 if case == "resumed" else case)
    net[0].requires_grad_(False)
    if case == "resumed":
        weights, states = net.state_dict(), (driving[1].shared_state(), driving[1].local_state())
        net, *driving = small(workers, LocalSGD(4))
        net.load_state_dict(weights)
        net[0].requires_grad_(False)
        for state in states:
            driving[1].load_state(state)
    trained(workers, net, *driving, 2)
    first, second = workers.gather_objects(net[0].weight.tolist())
    assert first == second


@taking_turns(2)
def test_a_diverged_run_resumes_from_an_earlier_state(workers):
    net, optimizer, engine = small(workers, AllReduce())
    trained(workers, net, optimizer, engine, 3)
    weights, state = copy.deepcopy(net.state_dict()), engine.shared_state()
    net[0].weight.data.fill_(math.nan)
    with pytest.raises(SyncError, match="rank 0, 1 have become NaN"):
        trained(workers, net, optimizer, engine, 3)
    optimizer.zero_grad()
    net.load_state_dict(weights)
    engine.load_state(state)
    trained(workers, net, optimizer, engine, 3)
    assert net[0].weight.isfinite().all()


def test_a_model_keeps_no_engine_of_an_earlier_training():
    net, _, engine = small(Workers(), SlowMo())
    engine.finish()
    gone = weakref.ref(engine)
    del engine
    gc.collect()
    assert gone() is None
    assert not net._load_state_dict_pre_hooks
