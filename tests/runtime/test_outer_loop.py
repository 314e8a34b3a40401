"""Averages that overlap with steps and go by fragments: against numpy, and their special cases."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch.nn import Parameter

from lightning_slowmo import BMUF, AllReduce, DiLoCo, Engine, Gossip, IsoLoCo, LocalSGD, SlowMo, Stages
from lightning_slowmo.compression import Identity, Uniform
from tests.algorithms import reference
from tests.algorithms.inner_optimizers import INNER
from tests.algorithms.training import CHANGING as FEW
from tests.algorithms.training import MOMENTUM, Problem, Training, assert_resumes_bit_exactly, same, train
from tests.on_workers import taking_turns

EVERY = 6

CHANGING = replace(FEW, groups=(((3, 2), (), (5,)), ((7,), (0,), (2, 1, 3), (4, 4))))
"""Enough parameters for six fragments."""

SETTINGS = [(1, 1), (5, 1), (0, 2), (0, 6), (3, 2), (1, 3)]
"""Overlap and fragments."""

FAMILIES = [LocalSGD, SlowMo, BMUF, DiLoCo]


@pytest.mark.core
@taking_turns(3, each=SETTINGS)
def test_every_algorithm_follows_the_reference(workers, case):
    overlap, fragments = case
    pairs = [
        (LocalSGD(EVERY), reference.Average()),
        (
            SlowMo(sync_every=EVERY, slow_momentum=0.6, slow_lr=0.8, inner_buffers="maintain"),
            reference.SlowMo(0.6, 0.8),
        ),
        (BMUF(EVERY, 0.6, 0.8, nesterov=True, inner_buffers="maintain"), reference.BMUF(0.6, 0.8, True)),
        (DiLoCo(EVERY, outer_momentum=0.9), reference.DiLoCo()),
    ]
    for algorithm, outer in pairs:
        expected = reference.trajectory(
            CHANGING, workers.size, EVERY, outer, partial(reference.SGD, 0.9), "maintain", overlap, fragments
        )
        ours = train(workers, replace(algorithm, overlap=overlap, fragments=fragments), CHANGING, MOMENTUM)
        same(ours, expected[workers.rank])


STAGES, PARTS = Stages({0: 2, 6: 4, 12: 8}), [1, 1, 2, 2, 2, 4, 4, 4, 4, 4, 4, 4]
"""Something is sent every second step; which parts there are at the end of each two."""


@taking_turns(3, each=[0, 1, 2])
def test_fragments_follow_a_schedule_of_periods(workers, case):
    algorithm = DiLoCo(STAGES, outer_momentum=0.9, overlap=case, fragments=4)
    expected = reference.trajectory(
        CHANGING, workers.size, [2] * 12, reference.DiLoCo(), partial(reference.SGD, 0.9), overlap=case, fragments=PARTS
    )
    same(train(workers, algorithm, CHANGING, MOMENTUM), expected[workers.rank])


@taking_turns(2)
def test_training_resumes_bit_exactly_in_every_phase(workers):
    for compressor in (None, Uniform(3)):
        algorithm = IsoLoCo(STAGES, compressor=compressor, overlap=2, fragments=4)
        make = partial(Training, workers, algorithm, CHANGING, MOMENTUM)
        expected, before = make().trajectory(), make()
        for step in (5, 6, 7, 12, 15):
            assert_resumes_bit_exactly(make, step, before, expected)


@taking_turns(2, each=["reset", "average"])
def test_inner_buffers_are_reset_or_averaged_when_their_parameters_are_sent(workers, case):
    for name in ("nesterov", "adam"):
        optimizer, inner = INNER[name]
        for overlap, fragments in SETTINGS:
            slowmo = SlowMo(sync_every=EVERY, slow_momentum=0.6, inner_buffers=case)
            expected = reference.trajectory(
                CHANGING, workers.size, EVERY, reference.SlowMo(0.6), inner, case, overlap, fragments
            )
            ours = train(workers, replace(slowmo, overlap=overlap, fragments=fragments), CHANGING, optimizer)
            same(ours, expected[workers.rank])


@taking_turns(2)
def test_the_learning_rate_of_an_outer_step_is_that_of_the_send(workers):
    """The rate falls to a tenth while the average is on its way, which must not touch the momentum's units."""
    rates = tuple((0.1, 0.05) if step % EVERY in (5, 0) else (0.01, 0.02) for step in range(24))
    for fragments in (1, 2):
        problem = replace(CHANGING, rates=rates)
        expected = reference.trajectory(
            problem, workers.size, EVERY, reference.SlowMo(0.6), overlap=2, fragments=fragments
        )
        slowmo = SlowMo(sync_every=EVERY, slow_momentum=0.6, overlap=2, fragments=fragments)
        same(train(workers, slowmo, problem), expected[workers.rank])


@taking_turns(2)
def test_loading_the_averaged_model_does_not_change_training(workers):
    for kind in FAMILIES:
        for overlap, fragments in ((2, 1), (1, 2)):
            algorithm = kind(sync_every=EVERY, overlap=overlap, fragments=fragments)
            training, rows = Training(workers, algorithm, CHANGING), []
            for _ in CHANGING.rates:
                training.step()
                rows.append(training.values())
                with training.engine.consensus():
                    same(training.values(), np.mean(workers.gather_objects(rows[-1]), axis=0))
            np.testing.assert_array_equal(np.stack(rows), train(workers, algorithm, CHANGING))


@taking_turns(1, 2)
def test_half_precision_parameters_follow_the_float_trajectory(workers):
    parameter = Parameter(torch.ones(50, dtype=torch.bfloat16))
    optimizer = torch.optim.SGD([parameter], lr=2.0**-7)
    engine = Engine(SlowMo(sync_every=2, slow_momentum=0.0, overlap=1), [optimizer], workers)
    for _ in range(40):
        parameter.grad = torch.full_like(parameter, 1.0 + workers.rank)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    assert engine.runtimes[0].state[parameter]["anchor"].dtype == torch.float32
    mean = 1 - 40 * 2.0**-7 * (1 + (workers.size - 1) / 2)
    torch.testing.assert_close(parameter.detach().float(), torch.full((50,), mean), atol=2.0**-4, rtol=0)


@taking_turns(2, each=FAMILIES)
def test_training_resumes_bit_exactly_from_any_step_of_a_period(workers, case):
    for overlap, fragments in ((2, 1), (1, 3)):
        algorithm = case(sync_every=EVERY, overlap=overlap, fragments=fragments)
        make = partial(Training, workers, algorithm, CHANGING, MOMENTUM)
        expected, before = make().trajectory(), make()
        for step in (EVERY + 1, EVERY + 3, 2 * EVERY):
            assert_resumes_bit_exactly(make, step, before, expected)


@taking_turns(2, each=FAMILIES)
def test_parameters_may_be_added_while_an_all_reduce_is_in_flight(workers, case):
    for overlap, fragments in ((2, 1), (1, 2)):
        first, other, late = (Parameter(torch.full((size,), 1.0, dtype=torch.float64)) for size in (2, 3, 4))
        optimizer = torch.optim.SGD([first, other], lr=0.1)
        engine = Engine(case(sync_every=4, overlap=overlap, fragments=fragments), [optimizer], workers)
        for step in range(13):
            if step == 4:
                optimizer.add_param_group({"params": [late], "lr": 0.2})
            for parameter in (first, other, late):
                parameter.grad = torch.full_like(parameter, 1.0 + workers.rank)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        engine.finish()
        for parameter in (first, other, late):
            rows = workers.gather_objects(parameter.tolist())
            assert rows[0] == rows[1]
            assert parameter.max() < 0.5


@taking_turns(2)
def test_each_of_two_optimizers_has_its_own_all_reduce_in_flight(workers):
    def rows(periods):
        parameters = [Parameter(torch.zeros(3, dtype=torch.float64)) for _ in periods]
        optimizers = [torch.optim.SGD([parameter], lr=0.1) for parameter in parameters]
        engine = Engine(LocalSGD(4, overlap=2), optimizers, workers)
        seen = []
        for step in range(1, 25):
            for index, period in enumerate(periods):
                if step % period == 0:
                    parameters[index].grad = torch.full_like(parameters[index], (1.0 + workers.rank) * step)
                    engine.after_backward()
                    optimizers[index].step()
                    engine.after_step(index)
            seen.append([parameter.tolist() for parameter in parameters])
        return seen

    both, first, second = rows([1, 2]), rows([1]), rows([2])
    assert [row[0] for row in both] == [row[0] for row in first]
    assert [row[1] for row in both] == [row[0] for row in second]


@taking_turns(3, each=[1, 2, 4])
def test_each_sync_sends_one_fragment(workers, case):
    problem = Problem((((100, 10),) * 5, ((1000,),) * 3), ((0.1, 0.1),) * 16)
    training = Training(workers, SlowMo(sync_every=8, overlap=1, fragments=case), problem)
    sent = []
    for _ in problem.rates:
        before = training.engine.total.bytes_sent
        training.step()
        sent.append(training.engine.total.bytes_sent - before)
    assert [step for step, amount in enumerate(sent, 1) if amount] == list(range(8 // case, 17, 8 // case))
    fragment = 2 * (workers.size - 1) / workers.size * training.values().nbytes / case
    assert [amount for amount in sent if amount] == pytest.approx([fragment] * 2 * case, rel=0.05)


@taking_turns(3)
def test_drift_is_reported_for_overlapped_syncs(workers):
    drifts = []
    for algorithm in (DiLoCo(4), DiLoCo(4, overlap=1), IsoLoCo(4, compressor=Identity(), divided=True)):
        training = Training(workers, algorithm, replace(FEW, groups=(((3, 2), (5,)),) * 2))
        for _ in range(4):
            training.step()
        drifts.append(training.engine.total.drift)
    assert drifts[0] > 0.1
    assert drifts == pytest.approx([drifts[0]] * 3)


@taking_turns(2)
def test_a_sync_that_overlaps_waits_for_none_of_its_messages(workers):
    asked, mean = [], workers.mean

    def watched(x):
        arrived = mean(x)
        return lambda: asked.append(len(x)) or arrived()

    workers.mean = watched
    training = Training(workers, DiLoCo(4, overlap=2), CHANGING)
    seen = []
    for _ in range(8):
        training.step()
        seen.append(len(asked))
    assert seen[4] == 0 < seen[5]  # sent after the fourth step, used after the sixth


# Settings that cannot be ----------------------------------------------------------------------------------------------

BAD = [
    *[(kind, {"overlap": value}, "overlap must be an integer") for kind in FAMILIES for value in (-1, 1.0, True, None)],
    *[(kind, {"fragments": value}, "fragments must be an integer") for kind in FAMILIES for value in (0, 2.0, "all")],
    *[(kind, {"sync_every": 6, "overlap": 7}, r"overlap must be at most the 6 steps.*got 7") for kind in FAMILIES],
    *[(kind, {"sync_every": 6, "overlap": 4, "fragments": 2}, "at most the 3 steps") for kind in FAMILIES],
    *[(kind, {"sync_every": 6, "fragments": 4}, "fragments must divide sync_every, which is 6") for kind in FAMILIES],
    (DiLoCo, {"sync_every": Stages({0: 6, 9: 8}), "fragments": 2}, r"which is 8, and .* Valid are \[4, 8\], got 2"),
    *[
        (SlowMo, arguments, "need plain local steps and an exact average")
        for arguments in (
            {"base": Gossip(), "overlap": 1},
            {"base": AllReduce(), "fragments": 2},
            {"base": LocalSGD(3), "fragments": 2},
            {"average": False, "overlap": 1},
        )
    ],
]


@pytest.mark.parametrize(("kind", "arguments", "message"), BAD, ids=str)
def test_invalid_settings_are_refused(kind, arguments, message):
    with pytest.raises(ValueError, match=message):
        kind(**arguments)
