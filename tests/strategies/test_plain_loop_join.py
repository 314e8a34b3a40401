"""DDP's ``join()`` ends with equal models, or with an error that names it."""

import pickle
from contextlib import nullcontext
from copy import deepcopy
from itertools import product
from unittest.mock import patch

import pytest
import torch
from lightning.fabric import Fabric
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

from lightning_slowmo import Gossip, Lean, SlowMo, SlowMoFabricStrategy, Stages, SyncError, Workers, local_steps
from tests.harness import run, run_trainers
from tests.on_workers import on_workers
from tests.strategies.hugging_face_fits import needs_transformers
from tests.strategies.models import Regression, data, numbers

pytestmark = pytest.mark.processes

SLOWMO = SlowMo(sync_every=4)


def prepare(**options):
    module = Regression(batch_norm=True)
    return DistributedDataParallel(module.net, **options), module.configure_optimizers()


def run_epochs(model, optimizer, rank, lengths, join, epochs=2, backward=torch.Tensor.backward):
    for _ in range(epochs):
        with join():
            for inputs, targets in [*data(rank)][: lengths[rank]]:
                backward((model(inputs) - targets).square().mean())
                optimizer.step()
                optimizer.zero_grad()


UNEVEN = {
    "slowmo": (SLOWMO, (3, 5), True),
    "lean": (Lean(Stages({0: 4})), (5, 3), True),
    "gossip": (Gossip(), (3, 4), True),
    "no batch": (SLOWMO, (0, 4), True),
    "untracked": (SLOWMO, (3, 5), False),
    "untracked, no batch": (SLOWMO, (0, 4), False),
}
"""An algorithm, each rank's batches in an epoch, and whether skipped steps are tracked."""


@on_workers(2, each=[*UNEVEN])
def test_uneven_inputs_end_with_equal_models_after_the_syncs_of_the_longest(workers, case):
    algorithm, lengths, tracks = UNEVEN[case]
    workers.poll_seconds = 0.05
    model, optimizer = prepare()
    with local_steps(model, optimizer, algorithm, workers, track_skipped_steps=tracks) as steps:
        run_epochs(model, optimizer, workers.rank, lengths, model.join)
    assert steps.engine.replica.steps == 2 * max(lengths)
    assert steps.report.count >= 2
    assert workers.gather_objects(numbers(model)) == [numbers(model)] * 2


PENDING = {
    "it has no inputs": ([(3, 5)], True),
    "its sync follows its last batch": ([(1, 2), (3, 3)], False),
}
"""Epochs after which only rank 1 has stepped since the sync, and whether skipped steps are tracked."""


@on_workers(2, each=[*PENDING])
def test_a_rank_applies_its_outer_step_before_join_overwrites_its_weights(workers, case):
    (epochs, tracks), (model, optimizer) = PENDING[case], prepare()
    with local_steps(model, optimizer, SLOWMO, workers, track_skipped_steps=tracks) as steps:
        for lengths in [*epochs, (1, 1)]:
            run_epochs(model, optimizer, workers.rank, lengths, model.join, epochs=1)
        (runtime,) = steps.engine.runtimes
        anchors = [runtime.state[p]["anchor"].tolist() for p in model.parameters()]
    assert workers.gather_objects(anchors) == [anchors] * 2


@on_workers(2, each=[True, False])
def test_join_ends_with_the_average_and_keeps_the_slow_momentum(workers, tracks):
    model, optimizer = prepare()
    with local_steps(model, optimizer, SLOWMO, workers, track_skipped_steps=tracks) as steps:
        run_epochs(model, optimizer, workers.rank, (6, 6), nullcontext)
        with model.join():
            run_epochs(model, optimizer, workers.rank, (1, 2), nullcontext, epochs=1)
            local = parameters_to_vector(model.parameters()).detach()
        first, second = workers.gather_objects(local)
        assert not torch.allclose(first, second)
        torch.testing.assert_close(parameters_to_vector(model.parameters()), (first + second) / 2)
        steps.engine.before_update()
        steps.engine.replica.check_overwrites()
        assert not steps.engine.runtimes[0].overwritten


@on_workers(2, each=[*product(["slowmo", "allreduce"], [True, False])])
def test_all_ranks_throw_on_early_termination_and_can_finish(workers, case):
    (algorithm, tracks), (model, optimizer) = case, prepare()
    steps = local_steps(model, optimizer, algorithm, workers, track_skipped_steps=tracks)
    with steps, pytest.raises(RuntimeError, match="exhausted"):
        run_epochs(model, optimizer, workers.rank, (5, 7), lambda: model.join(throw_on_early_termination=True))
    assert workers.gather_objects(numbers(model)) == [numbers(model)] * 2


@on_workers(2)
def test_a_wrapper_that_is_watched_for_join_can_be_copied_and_is_left_as_it_was(workers):
    model, optimizer = prepare()
    with local_steps(model, optimizer, SLOWMO, workers, track_skipped_steps=False):
        copies = deepcopy(model), pickle.loads(pickle.dumps(model))
    assert not [each for each in (model, *copies) if {"join_hook", "__getstate__"} & vars(each).keys()]


def exchange_gradients(rank, tracks):
    model, optimizer = prepare()
    with local_steps(model, optimizer, "allreduce", track_skipped_steps=tracks):
        run_epochs(model, optimizer, rank, (3, 3), model.join)
        with pytest.raises(SyncError, match=r"join\(\) cannot make up .* with 'quantized' or 'slowmo' it can"):
            run_epochs(model, optimizer, rank, (3, 5), model.join)


@pytest.mark.parametrize("tracks", [True, False])
def test_an_algorithm_that_exchanges_gradients_refuses_uneven_inputs_on_all_ranks(tracks):
    assert run(2, exchange_gradients, tracks) == [None, None]


def exchange_gradients_without_a_batch(rank, tracks):
    model, optimizer = prepare()
    with local_steps(model, optimizer, "allreduce", track_skipped_steps=tracks):
        run_epochs(model, optimizer, rank, (0, 3), model.join)


@pytest.mark.parametrize("tracks", [True, False])
def test_an_algorithm_that_exchanges_gradients_refuses_a_rank_without_any_batch(tracks):
    first, second = run(2, exchange_gradients_without_a_batch, tracks, expect_failure=True)
    assert "join() cannot make up" in first
    assert "Give all workers the same number of batches" in second


def train_one_worker(rank, lengths, epochs):
    workers = Workers.from_world(per_node=2)
    model, optimizer = prepare(process_group=workers.node)
    with local_steps(model, optimizer, SLOWMO, workers):
        run_epochs(model, optimizer, rank, lengths, model.join, epochs)
    return numbers(model)


@pytest.mark.parametrize(
    ("lengths", "epochs"), [((3, 5), 1), ((1, 2), 3), ((0, 5), 1)], ids=["in join", "after it", "no batch"]
)
def test_uneven_inputs_within_a_worker_are_refused_before_a_sync(lengths, epochs):
    error, _ = run(2, train_one_worker, lengths, epochs, expect_failure=True)
    assert "run out of inputs in join() before the others of its worker" in error


def test_uneven_inputs_within_a_worker_may_end_training_between_two_syncs():
    first, second = run(2, train_one_worker, (5, 6), 1)
    assert first == second


def train_with_fabric(rank, lengths, tracks):
    fabric = Fabric(accelerator="cpu", devices=2, strategy=SlowMoFabricStrategy(SLOWMO, track_skipped_steps=tracks))
    fabric.launch()
    module = Regression()
    model, optimizer = fabric.setup(module.net, module.configure_optimizers())
    run_epochs(model, optimizer, rank, lengths, lambda: Join([model._forward_module]), backward=fabric.backward)
    fabric.strategy.finish()
    return fabric.strategy.report.count, numbers(model)


@pytest.mark.parametrize(("lengths", "tracks"), [((3, 5), True), ((0, 5), False)])
def test_uneven_inputs_end_with_equal_models_under_fabric(lengths, tracks):
    first, second = run_trainers(2, train_with_fabric, lengths, tracks)
    assert first == second
    assert first[0] == 2


def train_with_accelerate(rank):
    from accelerate import Accelerator

    accelerator, module = Accelerator(cpu=True), Regression()
    model, optimizer = accelerator.prepare(module.net, module.configure_optimizers())

    def join():
        return accelerator.join_uneven_inputs([model], even_batches=False)

    # Accelerate enters Join only on GPUs.
    with patch.object(Accelerator, "multi_device", True), local_steps(model, optimizer, SLOWMO) as steps:
        run_epochs(model, optimizer, rank, (3, 5), join, backward=accelerator.backward)
    assert model._join_config.enable
    return steps.report.count, numbers(model)


@needs_transformers
def test_accelerates_join_uneven_inputs_ends_with_equal_models():
    first, second = run_trainers(2, train_with_accelerate)
    assert first == second
    assert first[0] == 2
