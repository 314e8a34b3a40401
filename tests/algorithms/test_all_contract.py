"""What every algorithm owes its users, whatever it does: one set of tests over all presets and their variants."""

import io
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import replace
from itertools import product

import numpy as np
import pytest
import torch
from torch.nn import Parameter
from torch.utils._pytree import tree_leaves

from lightning_slowmo import (
    PRESETS,
    Engine,
    LocalSGD,
)
from lightning_slowmo.algorithms.sensed_sgd import Sensing
from lightning_slowmo.commands.check.shortened import PERIOD
from lightning_slowmo.communication.buckets import local_tensor
from tests.algorithms.presets import (
    DISTINCT_PRESETS,
    DISTINCT_SYNCS,
    TAKES_ADAM,
    TAKES_PLAIN_SGD,
    VARIANTS,
    configured,
    optimizer_for,
    training,
)
from tests.algorithms.training import (
    CHANGING,
    Training,
    assert_resumes_bit_exactly,
    normal,
    random_problem,
    same,
)
from tests.on_workers import on_workers, simulate, taking_turns
from tests.pairwise import each_value

PRESETS_THEN_VARIANTS = [*PRESETS, *(pytest.param(name, marks=pytest.mark.slow) for name in VARIANTS)]
SYNCS = [pytest.param(name, marks=[] if name in PRESETS else pytest.mark.slow) for name in DISTINCT_SYNCS]
DISTINCT = [*DISTINCT_PRESETS, *VARIANTS]

SHORT = replace(CHANGING, rates=CHANGING.rates[:13])
"""Three periods and a step: the warm-ups end, and an outer step uses the momentum of the one before."""


def saved(run):
    """What a checkpoint of a run holds, through a file and without unpickling anything but tensors."""
    file = io.BytesIO()
    torch.save([run.engine.shared_state(), run.engine.local_state(), run.optimizer.state_dict()], file)
    file.seek(0)
    return torch.load(file, weights_only=True)


def slow_dtypes(run):
    """The floating-point dtypes of a run's slow state, apart from scalars such as Adam's step."""
    leaves = tree_leaves([[*runtime.state.values()] for runtime in run.engine.replica.all_runtimes()])
    return {t.dtype for t in leaves if isinstance(t, torch.Tensor) and t.is_floating_point() and t.dim() and t.numel()}


def everywhere(workers, numbers):
    """Whether numbers are the same on all workers, to the last bit."""
    rows = workers.gather_objects([float(number) for number in numbers])
    return all(row == rows[0] for row in rows)


# Workers of one process and of many -----------------------------------------------------------------------------------


@on_workers(2, each=[name for name in DISTINCT_PRESETS if name != "lean_auto"])  # which follows the link
def test_simulated_workers_are_bit_identical_to_processes(workers, case):
    own = training(workers, case, SHORT).trajectory()
    simulated = simulate(2, lambda one_of_two: training(one_of_two, case, SHORT).trajectory(), largest=2**22)
    np.testing.assert_array_equal(simulated[workers.rank], own)


# Resuming -------------------------------------------------------------------------------------------------------------


@taking_turns(3, each=PRESETS_THEN_VARIANTS)
def test_a_run_resumes_bit_exactly_from_saved_state(workers, case):
    problem = replace(random_problem(7), rates=CHANGING.rates[:18])  # two more syncs
    assert_resumes_bit_exactly(lambda: training(workers, case, problem), at=10)


@pytest.mark.parametrize(
    ("name", "before", "after"),
    [
        *((name, 3, 2) for name in DISTINCT),
        *(pytest.param(name, 1, 3, marks=pytest.mark.slow) for name in DISTINCT_PRESETS),
    ],
)
def test_another_number_of_workers_resumes_from_the_averaged_model_with_the_shared_state(name, before, after):
    def save(workers):
        run = training(workers, name)
        for _ in range(9):
            run.step()
        run.engine.finish()
        return run.values(), saved(run)

    start, (shared, *_) = simulate(before, save)[0]

    def go_on(workers):
        run = training(workers, name, replace(CHANGING, rates=CHANGING.rates[:18]), start=start)
        run.engine.load_state(shared)
        run.steps = 9
        rows = run.trajectory()
        run.engine.finish()
        assert everywhere(workers, run.values())
        return rows

    for rows in simulate(after, go_on):
        assert np.isfinite(rows).all()
        assert np.abs(rows[-1] - start).max() > 1e-3


@taking_turns(2, each=["lean", "slowmo, overlapped in fragments", "diloco"])
def test_workers_that_resume_from_the_averaged_model_have_equal_global_parameters(workers, case):
    """Also if that was saved while means were on their way, which only the workers' own files have."""
    run = training(workers, case)
    for _ in range(6):
        run.step()
    with run.engine.consensus():
        start, (shared, *_) = run.values(), saved(run)
    run = training(workers, case, start=start)
    run.engine.load_state(shared)
    run.steps = 6
    run.trajectory()
    anchors = [t for entries in run.engine.runtimes[0].state.values() for t in entries["anchor"].flatten()]
    assert everywhere(workers, anchors)


@pytest.mark.parametrize("name", ["slowmo", "sgp", "dpsgd"])
def test_workers_with_equal_batches_are_warned(name):
    with pytest.warns(UserWarning, match="All workers have taken the same steps"):
        simulate(2, lambda workers: training(workers, name, replace(CHANGING, shared=True)).trajectory())


# Weights that change before a step ------------------------------------------------------------------------------------


@taking_turns(2, each=list(product(DISTINCT_PRESETS, (True, False))))
def test_a_step_starts_from_the_weights_as_they_are_at_the_step(workers, case):
    """They may be loaded after the backward pass, or before a step without one, as StochasticWeightAveraging does."""
    name, backward = case

    def final_values(*calls):
        run = training(workers, name)
        for _ in range(9):
            run.step()
        for p in run.parameters:
            p.grad = torch.full_like(p, 0.1)
        for group in run.optimizer.param_groups:
            group["lr"] = 1e-9
        for call in calls:
            call(run.engine)
        run.engine.before_update()
        run.optimizer.step()
        run.engine.after_step()
        run.engine.finish()
        return run.values()

    def load(engine):
        for p in engine.replica.parameters():
            p.data.fill_(50)

    expected = 50
    if name.endswith("osgp"):  # the messages in flight still have the earlier weights
        expected = final_values(load, Engine.exchange_gradients, Engine.prepare_step)
    found = final_values(*[Engine.exchange_gradients] * backward, Engine.prepare_step, load)
    np.testing.assert_allclose(found, expected, atol=1e-4)


# Uneven inputs --------------------------------------------------------------------------------------------------------


@taking_turns(3, each=DISTINCT)
def test_a_worker_without_batches_takes_part_in_the_syncs_of_the_others(workers, case):
    run = training(workers, case)
    if any(runtime.in_lockstep for runtime in run.engine.replica.all_runtimes()):
        return  # they refuse: see test_fixed.py
    for _ in range((12, 5, 9)[workers.rank]):
        run.step()
    with run.engine.consensus():
        assert everywhere(workers, run.values())
    run.engine.finish()
    assert everywhere(workers, run.values())
    assert np.isfinite(run.values()).all()


# Parameters that join -------------------------------------------------------------------------------------------------


@taking_turns(2, each=DISTINCT)
def test_added_or_unfrozen_parameters_are_synced_automatically(workers, case):
    first, frozen, late = (Parameter(torch.full((size,), 1.0, dtype=torch.float64)) for size in (6, 3, 4))
    frozen.requires_grad_(False)
    make = optimizer_for(case)
    optimizer = make([first, frozen], lr=0.1) if make is torch.optim.Adam else make([first, frozen])
    algorithm = configured(case)
    if (getattr(algorithm, "fragments", 1) or 1) > 1:
        algorithm = replace(algorithm, fragments=1)
    engine = Engine(algorithm, [optimizer], workers)

    def step():
        for parameter in (first, frozen, late):
            parameter.grad = torch.full_like(parameter, 1.0 + workers.rank) if parameter.requires_grad else None
        engine.after_backward()
        optimizer.step()
        engine.after_step()

    step(), step(), step()
    assert frozen.tolist() == [1.0] * 3
    frozen.requires_grad_(True)
    optimizer.add_param_group({"params": [late], "lr": 0.2})
    for _ in range(8):
        step()
    engine.finish()
    for parameter in (first, frozen, late):
        assert everywhere(workers, parameter.tolist())
        assert parameter.max() < 1 or case in ("apmsqueeze", "sketched_sgd", "sensed_sgd")


@taking_turns(2, each=[*product(DISTINCT_PRESETS, (False, True)), *each_value(VARIANTS, (False, True))])
def test_global_parameters_stay_identical_when_a_layer_is_frozen_or_unfrozen(workers, case):
    name, trained_first = case
    layers = [Parameter(torch.ones(4, dtype=torch.float64)) for _ in range(4)]
    layers[0].requires_grad_(trained_first)
    optimizer = optimizer_for(name)(layers, lr=0.1)
    engine = Engine(configured(name), [optimizer], workers)
    for step in range(20):
        layers[0].requires_grad_(trained_first == (step < 7))
        for parameter in layers:
            parameter.grad = parameter.detach() - workers.rank if parameter.requires_grad else None
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    (runtime,) = engine.runtimes
    for entries in runtime.state.values() if "anchor" in runtime.replicated_keys else ():
        assert "anchor" not in entries or everywhere(workers, entries["anchor"].tolist())


# The parameters' memory -----------------------------------------------------------------------------------------------

VIEWS = torch.t, lambda x: x[1:, ::2]  # of all elements, and of some


def train_through_a_view(workers, name, view, as_parameter):
    """Return a matrix after each step. A view of it is a second parameter, or is taken in the forward pass."""
    matrix = Parameter(torch.linspace(-1, 1, 30, dtype=torch.float64).view(5, 6))
    parameters = [matrix, Parameter(view(matrix.data))] if as_parameter else [matrix]
    optimizer = optimizer_for(name)(parameters, lr=0.05)
    algorithm = configured(name)
    if name in TAKES_PLAIN_SGD:  # a sketch would choose among the gradients of both
        algorithm = replace(algorithm, uncompressed_below=100)
    engine = Engine(algorithm, [optimizer], workers, torch.nn.ParameterList(parameters))
    rows = []
    for step in range(13):
        target = torch.tensor(normal((5, 6), workers.rank, step))
        second = parameters[1] if as_parameter else view(matrix)
        ((matrix - target).square().sum() / 2 + (second - view(target.sin())).square().sum() / 2).backward()
        engine.after_backward()
        optimizer.step()
        engine.after_step()
        optimizer.zero_grad()
        with engine.consensus() if step == 9 else nullcontext():
            rows.append(matrix.detach().clone())
    engine.finish()
    assert torch.equal(view(matrix), parameters[1] if as_parameter else view(matrix))
    return torch.stack([*rows, matrix.detach()])


@taking_turns(2, each=SYNCS)
def test_parameters_that_share_memory_train_as_one_tied_parameter_or_are_refused(workers, case):
    for view in VIEWS:
        if case == "apmsqueeze":
            with pytest.raises(ValueError, match="0 and 1 share memory"):
                train_through_a_view(workers, case, view, as_parameter=True)
            continue
        tied, shared = (train_through_a_view(workers, case, view, as_parameter) for as_parameter in (False, True))
        assert everywhere(workers, shared[-1].flatten())
        if case in (*TAKES_ADAM, "dq_sgd", "allreduce, compressed"):  # which step or compress each parameter by itself
            assert (shared[-1] - tied[-1]).norm() < (tied[-1] - tied[0]).norm()
        else:
            same(shared, tied)


@taking_turns(2, each=PRESETS_THEN_VARIANTS)
def test_parameters_that_overlap_in_part_are_refused_unless_only_gradients_or_exact_averages_are_exchanged(
    workers, case
):
    memory = torch.zeros(9, dtype=torch.float64)
    module = torch.nn.ParameterDict({"left": Parameter(memory[:6]), "right": Parameter(memory[3:])})
    optimizer = optimizer_for(case)(module.parameters(), lr=0.1)
    averaging = ("local_sgd", "des_loc", "local_sgd in fragments", "local_sgd, post-local")
    if case not in ("allreduce", "allreduce, compressed", "sketched_sgd", "sensed_sgd", "dq_sgd", *averaging):
        with pytest.raises(ValueError, match=r"left and right (overlap in|share) memory"):
            Engine(configured(case), [optimizer], workers, module)
        return
    engine = Engine(configured(case), [optimizer], workers, module)
    for _ in range(8):
        for p in module.values():
            p.grad = p.detach() - 1 - workers.rank
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    if case in averaging:
        engine.finish()
    assert everywhere(workers, memory)
    assert memory.mean() > 0.1


@taking_turns(2)
def test_local_sgd_in_every_step_moves_parameters_that_overlap_in_part_as_an_all_reduce_does(workers):
    def final_memory(algorithm):
        memory = torch.zeros(9, dtype=torch.float64)
        parameters = [Parameter(memory[:6]), Parameter(memory[3:])]
        optimizer = torch.optim.SGD([{"params": [p]} for p in parameters], lr=0.1)
        engine = Engine(algorithm, [optimizer], workers)
        for _ in range(8):
            for p in parameters:
                p.grad = p.detach() - 1 - workers.rank
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        return memory

    same(final_memory(LocalSGD(1)), final_memory("allreduce"))


@taking_turns(2, each=SYNCS)
def test_the_memory_of_the_parameters_may_be_replaced_in_any_hook(workers, case):
    dtype = torch.float32  # in which the fused kernels work on addresses

    def trajectory(replaces):
        run = Training(workers, configured(case), CHANGING, optimizer_for(case), dtype, defer_outer_step=True)
        engine, rows = run.engine, []

        def backward():
            for index, p in enumerate(run.parameters):
                gradient = CHANGING.gradient(workers.rank, len(rows), index, p.detach().double().numpy())
                p.grad = torch.as_tensor(gradient, dtype=dtype)

        def hook():
            for p in run.parameters if replaces else ():
                previous, p.data = p.data, p.data.clone()
                previous.fill_(torch.nan)

        step = engine.before_batch, backward, engine.exchange_gradients, engine.prepare_step, engine.before_update
        step += run.optimizer.step, engine.after_step
        validation = engine.enter_consensus, engine.leave_consensus
        for calls in (*[step] * 9, validation, *[step] * 7, [engine.expose_final_average, engine.finish]):
            for call in calls:
                hook()
                call()
            rows.append(run.values())
        return np.stack(rows)

    same(trajectory(replaces=True), trajectory(replaces=False), tolerance=0)


# Other dtypes ---------------------------------------------------------------------------------------------------------


@taking_turns(2, each=DISTINCT_SYNCS)
def test_other_dtypes_train_and_end_equal(workers, case):
    for dtype in (torch.float32, torch.bfloat16):
        run = training(workers, case, SHORT, dtype)
        run.trajectory()
        run.engine.finish()
        assert everywhere(workers, run.values()), dtype
        assert np.isfinite(run.values()).all(), dtype
        assert all(parameter.dtype == dtype for parameter in run.parameters), dtype


VANISHING = [0.1, 1e-10, 1e-18, 1e-20, 1e-38, 1e-39, 1e-44, 1e-160, 1e-310, 0.0, -1e-40, 1e-44, 0.01]
"""Around the limits of float32 and float64, and their roots. A schedule that is rounded may end just below 0."""


@pytest.mark.filterwarnings("ignore:APMSqueeze froze")
@taking_turns(2, each=[*SYNCS, *(name for name in VARIANTS if "QSR" in name)])
def test_no_learning_rate_is_too_small(workers, case):
    problem = replace(CHANGING, rates=tuple((rate, rate) for rate in VANISHING for _ in range(PERIOD)))
    start = np.arange(20) % 2  # steps of any size move a zero
    for dtype in (torch.float32, torch.float16) if "slowmo" in case else (torch.float32,):
        run = training(workers, case, problem, dtype, start)
        assert np.abs(run.trajectory()).max() < 5, dtype
        run.engine.finish()
        assert everywhere(workers, run.values()), dtype


@taking_turns(2, each=SYNCS)
def test_a_run_resumes_in_another_precision(workers, case):
    assert_resumes_in(workers, case, torch.float32, [torch.float64])
    assert_resumes_in(workers, case, torch.float64, [torch.float32, torch.bfloat16])


def assert_resumes_in(workers, name, dtype, others):
    problem = replace(CHANGING, rates=CHANGING.rates[:17])  # two more syncs
    whole = training(workers, name, problem, dtype)
    for _ in range(9):  # overlapped all-reduces are in flight
        whole.step()
    start, (shared, local, inner) = whole.values(), saved(whole)
    expected = whole.trajectory()
    for other in others:
        run = training(workers, name, problem, other, start)
        run.optimizer.load_state_dict(deepcopy(inner))
        run.engine.load_state(shared)
        run.engine.load_state(local)
        run.steps = 9
        rows = run.trajectory()
        run.engine.finish()
        assert everywhere(workers, run.values())
        assert np.isfinite(rows).all()
        if other is not torch.bfloat16:
            assert slow_dtypes(run) <= {other}
            same(rows, expected, tolerance=1e-5)


PAIRS = torch.linspace(-1, 1, 40, dtype=torch.float64).view(4, 5, 2)


def trained_pairs(workers, name, start=PAIRS, of_pairs=torch.clone):
    """The weights after 12 steps towards a target of each worker. SensedSGD's recovery has exact ties on the way."""
    parameter = Parameter(of_pairs(start.clone()))
    optimizer = optimizer_for(name)([parameter])
    engine = Engine(configured(name), [optimizer], workers)
    for step in range(12):
        target = torch.randn(4, 5, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(workers.rank))
        parameter.grad = parameter.detach() - of_pairs(target * (1 + step % 2))
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    engine.finish()
    return local_tensor(parameter)


@taking_turns(2, each=DISTINCT_SYNCS)
def test_complex_parameters_train_as_pairs_of_real_numbers(workers, case):
    as_complex = trained_pairs(workers, case, of_pairs=torch.view_as_complex)
    torch.testing.assert_close(as_complex, trained_pairs(workers, case), rtol=0, atol=1e-12)


@taking_turns(2, each=SYNCS)
def test_the_last_bit_of_the_weights_does_not_change_the_course_of_training(workers, case):
    """Instruction sets and devices round differently, so no selection may depend on how a tie is rounded."""
    expected = trained_pairs(workers, case)
    directions = torch.randint(-1, 2, PAIRS.shape, generator=torch.Generator().manual_seed(0))
    for sign in (1, -1):  # which break a tie in both ways
        nudged = torch.nextafter(PAIRS, PAIRS + sign * directions)
        torch.testing.assert_close(trained_pairs(workers, case, nudged), expected, rtol=0, atol=1e-12)


def test_sensed_sgd_does_not_magnify_the_rounding_of_its_matrix_products(monkeypatch):
    transform, generator = Sensing._transform, torch.Generator().manual_seed(0)

    def rounding_otherwise(sensing, x):
        y = transform(sensing, x)
        return torch.nextafter(y, y * torch.randint(3, y.shape, generator=generator))

    def trained():
        return simulate(2, lambda workers: trained_pairs(workers, "sensed_sgd"))[0]

    expected = trained()
    monkeypatch.setattr(Sensing, "_transform", rounding_otherwise)
    for _ in range(4):
        torch.testing.assert_close(trained(), expected, rtol=0, atol=1e-13)
