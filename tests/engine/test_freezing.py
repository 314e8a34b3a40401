"""A layer that is frozen for good takes no further outer step, and one that is toggled goes on syncing."""

from functools import partial

import pytest
import torch
from torch import nn

from lightning_slowmo import Engine, Lean, SlowMo
from lightning_slowmo.checkpoints import checkpoint as checkpoints
from tests.algorithms.presets import DISTINCT_PRESETS, configured, optimizer_for
from tests.engine.combinations import Files
from tests.engine.small_loop import equal
from tests.on_workers import simulate, taking_turns
from tests.pairwise import each_value

pytestmark = pytest.mark.core

OUTER_STEPS = "slowmo", "lean", "diloco, compressed", "slowmo, overlapped in fragments", "noloco"
OTHERS = "osgp", "choco_sgd", "slowmo_osgp", "slowmo over allreduce"
HALF_MOMENTUM = partial(torch.optim.SGD, momentum=0.5)


class Run:
    """Two layers in a loop that defers its outer steps to the next batch, as the Trainer does."""

    def __init__(self, workers, algorithm, optimizer=HALF_MOMENTUM):
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        self.layer, self.rank, self.steps = self.net[0], workers.rank, 0
        self.optimizer = optimizer(self.net.parameters(), lr=0.05)
        self.engine = Engine(algorithm, [self.optimizer], workers, self.net, defer_outer_step=True)

    def train(self, steps, before_forward=bool):
        for _ in range(steps):
            self.engine.before_batch()
            before_forward()
            x = torch.randn(8, 4, generator=torch.Generator().manual_seed(100 * self.steps + self.rank))
            self.optimizer.zero_grad()
            (self.net(x) - x).square().mean().backward()
            self.engine.after_backward()
            self.optimizer.step()
            self.engine.after_step()
            self.steps += 1

    def values(self):
        return [p.tolist() for p in self.net.parameters()]


AT_A_SYNC, BETWEEN_SYNCS = 8, 9


@pytest.mark.parametrize(
    ("name", "steps"),
    [
        *each_value([*OUTER_STEPS, *OTHERS], [AT_A_SYNC, BETWEEN_SYNCS]),
        ("slowmo", BETWEEN_SYNCS),
        ("lean", AT_A_SYNC),
    ],
)
def test_a_layer_that_is_frozen_in_the_averaged_model_keeps_those_values(name, steps):
    def train(workers):
        run = Run(workers, configured(name))
        run.train(steps)
        with run.engine.consensus():
            seen = run.layer.requires_grad_(False).weight.clone()
        for _ in range(10):
            run.train(1)
            with run.engine.consensus():
                assert torch.equal(run.layer.weight, seen)
            assert torch.equal(run.layer.weight, seen)
        assert run.engine.replica.parameters() == [*run.net[1].parameters()]
        run.engine.finish()
        assert torch.equal(run.layer.weight, seen)

    simulate(3, train)


@pytest.mark.parametrize("steps", [AT_A_SYNC, BETWEEN_SYNCS], ids=["at a sync", "between syncs"])
@pytest.mark.parametrize("name", OUTER_STEPS)
def test_a_layer_that_is_frozen_between_two_steps_ends_as_the_mean_of_that_moment(name, steps):
    def train(workers):
        run = Run(workers, configured(name))
        run.train(steps)
        own = run.layer.requires_grad_(False).weight.tolist()
        run.train(10)
        assert equal(workers, run.layer.weight)
        torch.testing.assert_close(run.layer.weight, torch.tensor(workers.gather_objects(own)).mean(0))

    simulate(3, train)


@taking_turns(2, each=["slowmo", "lean", "slowmo_osgp"])
def test_freezing_a_layer_between_its_steps_or_for_each_validation_changes_nothing(workers, case):
    plain, toggled = Run(workers, configured(case)), Run(workers, configured(case))
    plain.train(14)
    for step in range(14):
        toggled.train(1, toggled.layer.requires_grad_)
        if step < 5:
            toggled.layer.requires_grad_(False)  # as a GAN's critic, during the generator's pass
            continue
        with toggled.engine.consensus():
            toggled.layer.requires_grad_(False)
    assert toggled.values() == plain.values()


@taking_turns(2, each=["slowmo", "lean"])
def test_a_layer_that_returns_soon_leaves_the_syncs_only_once(workers, case):
    run, absences, was_synced = Run(workers, configured(case)), 0, True
    for _ in range(48):
        run.train(1, lambda: run.layer.requires_grad_(not 5 <= run.steps % 8 <= 7))
        is_synced = len(run.engine.replica.parameters()) == 4
        absences += was_synced and not is_synced
        was_synced = is_synced
    assert absences <= 1
    assert was_synced


@taking_turns(2, each=["slowmo", "lean"])
def test_a_toggled_layer_stays_so_after_a_long_pause(workers, case):
    run = Run(workers, configured(case))
    run.train(34, lambda: run.layer.requires_grad_(run.steps in (0, 2, 30)))
    assert run.engine.replica.freezing.toggled == {*run.layer.parameters()}


@taking_turns(2, each=[*DISTINCT_PRESETS, "slowmo, compressed between", "qprsgd with feedback"])
def test_a_layer_that_has_left_the_syncs_has_no_slow_state_and_can_return(workers, case):
    run = Run(workers, configured(case), optimizer_for(case))
    run.train(36, lambda: run.layer.requires_grad_(run.steps < 12))
    (runtime,) = run.engine.runtimes
    kept = {key for part in runtime.with_bases() for p in run.layer.parameters() for key in part.state[p]}
    assert kept == ({"v"} if case == "apmsqueeze" else set())
    run.train(8, run.layer.requires_grad_)
    assert not runtime.in_lockstep or equal(workers, run.layer.weight)
    run.engine.finish()
    assert equal(workers, run.layer.weight)


@taking_turns(2, each=["slowmo", "lean", "diloco, compressed", "noloco", "osgp"])
def test_no_earlier_progress_moves_a_layer_that_returns_with_other_weights(workers, case):
    def in_two_groups(parameters, lr):
        weight, bias, *others = parameters
        return torch.optim.Adam([{"params": [weight, bias]}, {"params": others}], lr)

    run = Run(workers, configured(case), in_two_groups)
    run.train(32, lambda: run.layer.requires_grad_(run.steps < 12))
    nn.init.ones_(run.layer.weight)
    run.optimizer.param_groups[0]["lr"] = 0.0
    run.train(16, run.layer.requires_grad_)
    torch.testing.assert_close(run.layer.weight, torch.ones(4, 4))


@taking_turns(2, each=["slowmo", "lean", "slowmo over allreduce"])
def test_a_layer_that_one_worker_freezes_goes_on_following_the_other(workers, case):
    run = Run(workers, configured(case))
    run.train(8)
    run.layer.requires_grad_(bool(workers.rank))
    run.train(12)
    before = run.layer.weight.clone()
    run.train(8)
    assert len(run.engine.replica.parameters()) == 4
    assert not torch.equal(run.layer.weight, before)
    assert case == "lean" or equal(workers, run.layer.weight)


@pytest.mark.parametrize(
    "algorithm", [SlowMo(sync_every=4), Lean(4), configured("osgp")], ids=["slowmo", "lean", "osgp"]
)
def test_a_checkpoint_that_follows_the_freezing_hook_resumes_exactly(algorithm):
    files = Files()

    def train(workers):
        whole, resumed = Run(workers, algorithm), Run(workers, algorithm)
        whole.train(9)
        with whole.engine.consensus():
            whole.layer.requires_grad_(False)
            saved = {"model": whole.net.state_dict(), "optimizers": [whole.optimizer.state_dict()]}
            checkpoints.save(whole.engine, saved, "memory://", workers.rank, files, lambda: None)
            files.save_checkpoint(saved, f"main {workers.rank}")
        saved = files.load_checkpoint("main 0")
        resumed.net.load_state_dict(saved["model"])
        resumed.optimizer.load_state_dict(saved["optimizers"][0])
        checkpoints.load(resumed.engine, saved, workers.rank, "memory://", files, [resumed.optimizer])
        resumed.steps = 9
        resumed.train(10, lambda: resumed.layer.requires_grad_(False))
        whole.train(10)
        assert resumed.values() == whole.values()
        assert torch.equal(resumed.layer.weight, saved["model"]["0.weight"])

    simulate(2, train)
