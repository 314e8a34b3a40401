"""A sync replays its fragment's plan, in buffers that it reuses only where nothing else can still refer to them."""

from collections import Counter
from functools import partial

import pytest
import torch
from torch import nn
from torch.profiler import ProfilerActivity, _ExperimentalConfig, profile

from lightning_slowmo import Engine, Lean, Workers
from lightning_slowmo.algorithms.lean.plan import BucketPlan, Views
from lightning_slowmo.elastic.quorum import backup
from tests.algorithms.training import Problem, Training, same
from tests.on_workers import simulate

PROBLEM = Problem((((130, 33), (7,)), ((40, 60), (9, 3, 2))), ((0.01, 0.02),) * 30)
ADAM = partial(torch.optim.Adam, eps=0.1)


def steps(training, count):
    for _ in range(count):
        training.step()


@pytest.mark.parametrize(("largest", "exchanges"), [(10**6, 1), (300, 2)])
def test_blocks_and_tables_share_an_exchange_unless_they_need_a_pipeline(largest, exchanges):
    def run(workers):
        model = nn.ModuleList([nn.Embedding(9, 4), nn.Linear(20, 10), nn.Embedding(5, 4), nn.Linear(20, 10)])
        optimizer, calls = ADAM([{"params": layer.parameters()} for layer in model]), Counter()
        engine = Engine(Lean(1), [optimizer], workers, model)
        for name in ("send_to_owners", "gather_from_owners"):
            launch = getattr(workers, name)
            setattr(workers, name, lambda *args, name=name, launch=launch: calls.update([name]) or launch(*args))
        for p in model.parameters():
            p.grad = torch.full_like(p, workers.rank)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        return calls

    assert simulate(2, run, largest=largest)[0] == {"send_to_owners": exchanges, "gather_from_owners": exchanges}


def test_a_profile_of_all_threads_names_the_phases_of_a_sync():
    workers = Workers()
    workers.lanes = [{}]  # so that a background thread runs the phases
    training = Training(workers, Lean(2, outer_lr=0.5), PROBLEM, ADAM)
    all_threads = _ExperimentalConfig(profile_all_threads=True)
    with profile(activities=[ProfilerActivity.CPU], experimental_config=all_threads) as found:
        steps(training, 2)
        training.engine.runtimes[0].apply_now()
    threads = {event.name: event.thread for event in found.events() if event.name.startswith("slowmo::")}
    background = {name for name, thread in threads.items() if thread != threads["slowmo::outer_step"]}
    assert background == {f"slowmo::{phase}" for phase in ("transfer", "encode", "reduce", "decode")}


def test_after_the_first_periods_a_sync_makes_no_plan_no_view_and_no_buffer(monkeypatch):
    made, plan, views = [], BucketPlan.__init__, Views.of
    monkeypatch.setattr(BucketPlan, "__init__", lambda *args: made.append("plan") or plan(*args))
    monkeypatch.setattr(Views, "of", lambda *args: made.append("views") or views(*args))

    def run(workers):
        training, sent = Training(workers, Lean(), PROBLEM, ADAM), []
        steps(training, 18)
        workers.gather_objects(None)
        before = len(made)
        for _ in range(12):
            training.step()
            sent += [each.sent for each in training.engine.runtimes[0].in_flight]  # kept, so that no address recurs
        assert len(made) == before > 0
        assert len({x.untyped_storage().data_ptr() for x in sent}) == 1

    simulate(2, run, largest=10**6)


def test_later_syncs_leave_the_buffers_of_a_checkpoint_alone():
    def run(workers):
        training = Training(workers, Lean(), PROBLEM, ADAM, torch.float32)
        steps(training, 15)
        ((_, _, sent, result),) = training.engine.local_state()["units"][0]["pending_syncs"][0]["in_flight"]
        training.step()  # applies that sync
        saved = sent.clone(), result.clone()
        steps(training, 8)
        assert all(map(torch.equal, (sent, result), saved, strict=True))

    simulate(2, run, largest=10**6)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_plan_follows_parameters_that_move_to_other_memory(dtype):
    def run(workers, moves):
        training = Training(workers, Lean(), PROBLEM, ADAM, dtype)
        for step in range(24):
            training.step()
            for p in training.parameters if moves and step in (12, 15) else ():
                p.data = p.data.clone()
        return training.values()

    same(*(simulate(2, partial(run, moves=moves), largest=10**6)[0] for moves in (True, False)), 0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_sync_that_is_rolled_back_leaves_no_trace_and_keeps_its_messages(dtype):
    """The collective of a failed elastic sync is abandoned, and may still be reading its message."""

    def run(workers, fails):
        training, messages = Training(workers, Lean(4, overlap=0, fragments=1), PROBLEM, ADAM, dtype), []
        replica, runtime, send = training.engine.replica, training.engine.runtimes[0], workers.send_to_owners
        replica.expect_changing_workers({})
        steps(training, 14)
        if fails:
            roll_back = backup(replica)
            workers.send_to_owners = lambda x, sizes: messages.append((x, x.clone())) or send(x, sizes)
            workers.gather_from_owners = lambda *_: 1 / 0
            with pytest.raises(ZeroDivisionError):
                runtime.sync()
            del workers.send_to_owners, workers.gather_from_owners
            roll_back()
        steps(training, 12)
        assert [torch.equal(*pair) for pair in messages] == [True] * fails
        return training.values()

    same(*(simulate(2, partial(run, fails=fails), largest=10**6)[0] for fails in (True, False)), 0)
