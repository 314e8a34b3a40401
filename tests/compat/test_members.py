"""Every member that an earlier version has frozen still works, or names its alternative."""

import inspect
import sys
import warnings
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from traceback import walk_stack

import pytest
import torch

from lightning_slowmo import PRESETS, Algorithm, Elastic, Engine, Gossip, Lean, SlowMo, Uniform, Workers, together
from lightning_slowmo.algorithms.base import Running
from lightning_slowmo.algorithms.outer_loop import OuterLoop
from lightning_slowmo.algorithms.slowmo import SlowMomentum
from lightning_slowmo.compat.deprecated import Removed
from lightning_slowmo.compat.deprecated import _warned as already_warned
from tests.algorithms.presets import training
from tests.compat.interface import find, member_names, members, parameters

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated:DeprecationWarning")

FROZEN = sorted(Path(__file__).parent.glob("members_of_*.txt"))

WITHOUT_REPLACEMENT = {"Engine.placed", "outer.OuterLoop.go_on_from", "Elastic.engine", "Elastic.unite"}
"""The members that may raise, besides those that Elastic inherited from Workers."""

RENAMED = {
    ("Uniform", "codes", "root"): "sqrt_lengths",
    ("algorithm.Running", "state_dict", "common"): "replicated",
    ("outer.OuterLoop", "state_dict", "common"): "replicated",
}
"""Arguments whose earlier name is an alias that the signature does not show."""


def frozen(path):
    """Yield the name of the class, the member, and a method's arguments from each line of a file."""
    for line in path.read_text().splitlines():
        name, _, arguments = line.partition("(")
        yield *name.rsplit(".", 1), arguments[:-1].split("; ") if arguments else None


def may_raise(name, member):
    return f"{name}.{member}" in WITHOUT_REPLACEMENT or (name == "Elastic" and member in member_names(Workers))


@pytest.mark.parametrize("path", FROZEN, ids=lambda path: path.stem)
def test_members_exist_and_methods_take_their_earlier_arguments(path):
    names, problems = cache(member_names), []
    for name, member, before in frozen(path):
        now = getattr(cls := find(name), member, None)
        exists = member in names(cls) or now is not None  # a hook may be inherited from Lightning now
        if not exists or (isinstance(now, Removed) and not may_raise(name, member)):
            problems.append(f"{name}.{member} is missing")
        elif before and not isinstance(now, Removed):
            current = parameters(now)[1:-1].split("; ") if callable(now) else ["not a method"]
            before, arguments = ([each for each in listed if each[:1] not in "*"] for listed in (before, current))
            required = [argument for argument in arguments[len(before) :] if "=" not in argument]
            if required or arguments[: len(before)] != [RENAMED.get((name, member, old), old) for old in before]:
                problems.append(f"{name}.{member} took {before}, and takes {arguments}")
    assert not problems, "\n".join(problems)


def test_a_release_freezes_the_documented_members_and_no_others():
    to_freeze = dict(members())
    assert {"Engine.after_step", "SlowMoStrategy.consensus", "runtime.base.Runtime.sync"} <= to_freeze.keys()
    assert "barrier" in member_names(Engine)
    assert "Engine.barrier" not in to_freeze


def new_engine(algorithm, workers, **options):
    model = torch.nn.Linear(4, 4)
    return Engine(algorithm, [torch.optim.SGD(model.parameters(), 0.1)], workers, model, **options)


def step(engine):
    engine.before_batch()
    engine.module.zero_grad()
    engine.module(torch.full((2, 4), 1.0 + engine.workers.rank)).square().mean().backward()
    engine.after_backward()
    engine.runtimes[0].optimizer.step()
    return engine.after_step()


@pytest.mark.parametrize("path", FROZEN, ids=lambda path: path.stem)
def test_members_can_be_read_while_an_all_reduce_is_in_flight(path):
    def read(workers):
        engine = new_engine(SlowMo(sync_every=2, overlap=1), workers)
        report = step(engine) or step(engine)
        objects = [engine, workers, engine.runtimes[0], report, Elastic("localhost:1"), *PRESETS.values()]
        for name, member, _ in frozen(path):
            for instance in (each for each in objects if isinstance(each, find(name))):
                if isinstance(inspect.getattr_static(instance, member, None), Removed):
                    with pytest.raises(AttributeError, match=rf"\.{member} was removed in .*\. \w+ .*\."):
                        getattr(instance, member)
                else:
                    getattr(instance, member)

    together(Workers.simulated(2), read)


def test_a_loop_with_the_method_names_of_0_5_trains_as_with_the_current_ones():
    def train(workers, names):
        torch.manual_seed(0)
        engine = new_engine(Lean(sync_every=2), workers, late=True)
        halfway, gather, settle, rest = names(engine)
        for _ in range(5):
            step(engine)
            halfway(0.5)
        gather()
        settle()
        exposed = engine.module.weight.tolist()
        engine.finish()
        rest()
        return exposed, engine.module.weight.tolist(), engine.total.bytes_sent

    def old(engine):
        return engine.halfway, engine.gather, engine.settle, engine.rest

    def new(engine):
        return lambda _: None, engine.barrier, engine.expose_final_average, lambda: None

    first, second = together(Workers.simulated(2), lambda workers: train(workers, old))
    assert first == second == together(Workers.simulated(2), lambda workers: train(workers, new))[0]


def test_meet_syncs_an_optimizer_that_is_due_on_one_worker():
    def train(workers):
        engine = new_engine(SlowMo(sync_every=8), workers)
        step(engine)
        assert engine.meet() is None
        return engine.meet(due=None if workers.rank else 0).count, engine.module.weight.tolist()

    first, second = together(Workers.simulated(2), train)
    assert first == second
    assert first[0] == 1


def test_the_methods_of_workers_forward_and_name_their_replacement():
    workers, launched = Workers(), []
    already_warned.clear()
    result = workers.later(lambda: launched.append(1) or 7)
    assert not launched
    with pytest.warns(DeprecationWarning, match=r"Workers.go_on is deprecated. Use launch_deferred\(\)") as caught:
        workers.go_on()
    assert (launched, result(), caught[0].filename) == ([1], 7, __file__)
    first, second = Workers.simulated(2)
    assert (second.called(3), first.call(3, step=10), second.call(3, 12), second.called(3)) == (None, 10, 10, 10)
    assert workers.all_come("here", seconds=1)


def test_a_renamed_argument_is_accepted_under_its_earlier_name():
    rows, roots = torch.arange(8.0).view(2, 4), torch.full((2,), 2.0)
    torch.testing.assert_close(Uniform().codes(rows.clone(), root=roots), Uniform().codes(rows.clone(), roots))


def test_a_subclass_of_0_6_extends_the_keys_of_its_base_and_overrides_begin():
    class Counting(OuterLoop):
        common = (*OuterLoop.common, "outer steps")
        anywhere = (*OuterLoop.anywhere, "outer steps")

        def begin(self):
            for p in self.trained_parameters() if self.outer_step_due and not self.pending else ():
                self.state[p]["outer steps"] = self.state[p].get("outer steps", 0) + 1
            super().begin()

        def state_dict(self, names, common):
            return super().state_dict(names, common=common)

    class Custom(Algorithm):
        def bind(self, optimizer, workers):
            return Counting(optimizer, workers, 2, alone=False)

    engine = new_engine(Custom(), Workers(), late=True)
    for _ in range(5):
        step(engine)
    (saved,) = engine.shared_state()["units"]
    assert (saved["state"]["weight"], saved["counters"]["pending"]) == ({"outer steps": 2}, 1)
    assert engine.defer_outer_step
    assert engine.runtimes[0].offloadable_keys == ("anchor", "outer", "mean", "error", "error of means", "outer steps")


def test_overrides_under_the_names_of_0_5_take_effect():
    already_warned.clear()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")

        class Halved(Running):
            holds, owed = False, False

            def sync(self):
                self.mean()

            def show(self):
                super().show()
                self.trained_parameters()[0].data.mul_(0.5)

        @dataclass(frozen=True)
        class Custom(Algorithm):
            @property
            def hidden(self):
                return super().hidden + 3

            def bind(self, optimizer, workers):
                return Halved(optimizer, workers, sync_every=4)

    def evaluate(workers):
        engine = new_engine(Custom(), workers)
        step(engine)
        mean = workers.mean(engine.module.weight.detach().clone())()
        with engine.consensus():
            assert torch.equal(engine.module.weight, mean / 2)
        runtime = engine.runtimes[0]
        runtime.owed = True
        assert (runtime.blocking_sync, runtime.outer_step_due) == (False, True)

    together(Workers.simulated(2), evaluate)
    assert Custom().overlap_steps == 3
    assert Lean().hidden == Lean().overlap_steps > 0
    assert "Defining Halved.show is deprecated. Name it load_eval_average." in [str(w.message) for w in caught]


@pytest.mark.parametrize("loop", [OuterLoop, type("Subclass", (OuterLoop,), {})])
def test_an_outer_loop_with_a_base_argument_runs_that_base(loop):
    class Custom(Algorithm):
        def bind(self, optimizer, workers):
            return loop(optimizer, workers, 3, SlowMomentum, base=Gossip().bind(optimizer, workers))

    def train(workers, algorithm):
        torch.manual_seed(0)
        engine = new_engine(algorithm, workers)
        return [step(engine).bytes_sent for _ in range(7)], engine.module.weight.tolist()

    custom, built_in = (
        together(Workers.simulated(3), partial(train, algorithm=a)) for a in (Custom(), SlowMo(Gossip(), 3))
    )
    assert custom == built_in


@pytest.mark.parametrize("name", PRESETS)
def test_no_sync_passes_through_the_compatibility_layer(name):
    entered = set()

    def record(frame, event, _):
        if event == "call" and "lightning_slowmo" in (module := frame.f_globals.get("__name__", "")):
            callers = {caller.f_code.co_name for caller, _ in walk_stack(frame)}
            if "after_step" in callers:
                entered.add(module.split(".")[1])

    def train(workers):
        run = training(workers, name)
        sys.setprofile(record)
        for _ in range(8):
            run.step()

    try:
        together(Workers.simulated(2), train)
    finally:
        sys.setprofile(None)
    assert "communication" in entered
    assert "compat" not in entered
