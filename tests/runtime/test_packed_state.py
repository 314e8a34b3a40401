"""Optimizer state that is a tensor subclass, in a plain loop: syncs and the end of training."""

from functools import partial

import pytest
import torch

from lightning_slowmo import Lean, LocalSGD, SlowMo, local_steps
from lightning_slowmo.elastic.quorum import backup
from lightning_slowmo.runtime.packed_state import copied
from tests.algorithms.presets import DISTINCT_PRESETS, TAKES_ADAM, TAKES_PLAIN_SGD, configured
from tests.on_workers import simulate
from tests.runtime.low_bits import (
    ADAMS,
    Wide,
    batches,
    described,
    has_packed_state,
    needs_torchao,
    optimizer_named,
    uncompiled,
)

pytestmark = needs_torchao


@pytest.fixture(autouse=True)
def without_compiling():
    with uncompiled():
        yield


def train(workers, name, algorithm, steps, hook=lambda *_: None, **options):
    """Return the model and the optimizer after a loop that calls ``hook(step, loop, model, optimizer)``."""
    model = Wide(name)
    optimizer = model.configure_optimizers()
    with local_steps(model, optimizer, algorithm, workers, **options) as loop:
        for step, x in enumerate(batches(workers.rank, steps), start=1):
            optimizer.zero_grad()
            model(x).backward()
            optimizer.step()
            hook(step, loop, model, optimizer)
    return model, optimizer


def state_after(steps, name, key, algorithm):
    """Return each of two workers' state of the matrix after some steps, before the loop ends."""

    def run(workers):
        seen = []
        train(workers, name, algorithm, steps, lambda *a: seen.append(a[3].state[a[2].layer.weight][key].dequantize()))
        return seen[-1]

    return simulate(2, run, largest=5000)


@pytest.mark.parametrize("preset", [name for name in DISTINCT_PRESETS if name not in TAKES_ADAM | TAKES_PLAIN_SGD])
def test_a_loop_ends_with_equal_weights_and_equal_packed_state(preset):
    first, second = simulate(2, lambda workers: described(train(workers, "AdamW8bit", configured(preset), 9)[1]))
    assert first == second
    assert has_packed_state(first)


@pytest.mark.parametrize("preset", sorted(TAKES_ADAM | TAKES_PLAIN_SGD))
def test_an_algorithm_that_computes_the_step_itself_refuses_before_training(preset):
    with pytest.raises(ValueError, match="AdamW8bit"):
        simulate(2, lambda workers: train(workers, "AdamW8bit", configured(preset), 1, lambda *_: pytest.fail("late")))


@pytest.mark.parametrize("name", ADAMS)
@pytest.mark.parametrize("key", ["exp_avg", "exp_avg_sq"])
def test_averaged_moments_are_the_mean_of_the_workers_in_their_own_format(name, key):
    kept, averaged = (state_after(3, name, key, SlowMo(sync_every=3, inner_buffers=b)) for b in ("maintain", "average"))
    model, optimizer = simulate(1, lambda workers: train(workers, name, LocalSGD(3), 1))[0]
    expected = optimizer.state[model.layer.weight][key].copy_((kept[0] + kept[1]) / 2).dequantize()
    assert not torch.equal(*kept)
    assert torch.equal(averaged[0], expected)
    assert torch.equal(averaged[1], expected)


def test_a_packed_momentum_is_reset():
    before, after = (state_after(steps, "Momentum8bit", "momentum_buffer", SlowMo(sync_every=3)) for steps in (2, 3))
    assert before[0].any()
    assert not after[0].any()


def test_packed_weight_copies_are_averaged_with_the_weights():
    assert not torch.equal(*state_after(2, "Anchored8bit", "slow", LocalSGD(3)))
    first, second = state_after(3, "Anchored8bit", "slow", LocalSGD(3))
    assert torch.equal(first, second)
    torch.testing.assert_close(first, Wide().layer.weight, rtol=0, atol=0.05)


def test_loading_the_averaged_model_leaves_packed_weight_copies_as_they_were():
    def look(step, loop, *_):
        if step == 2:
            with loop.consensus():
                pass

    def run(workers, *hook):
        return described(train(workers, "Anchored8bit", LocalSGD(3), 4, *hook)[1])

    assert simulate(2, lambda workers: run(workers, look)) == simulate(2, run)


def test_an_elastic_rollback_restores_packed_weight_copies():
    def roll_back(step, loop, model, optimizer):
        before, restore = described(optimizer), backup(loop.engine.replica)
        optimizer.state[model.layer.weight]["slow"].copy_(torch.ones_like(model.layer.weight))
        restore()
        assert described(optimizer) == before

    simulate(2, lambda workers: train(workers, "Anchored8bit", LocalSGD(3), 1, roll_back))


@pytest.mark.parametrize("name", ADAMS)
def test_a_copy_keeps_its_values_when_the_original_changes(name):
    model, optimizer = simulate(1, lambda workers: train(workers, name, LocalSGD(3), 1))[0]
    original = optimizer.state[model.layer.weight]["exp_avg"]
    values, copies = original.dequantize(), [copied(original), copied(original, "cpu")]
    optimizer.step()
    assert not torch.equal(original.dequantize(), values)
    assert all(type(copy) is type(original) and torch.equal(copy.dequantize(), values) for copy in copies)


class Sealed(torch.Tensor):
    """A subclass without any operation."""

    def __new__(cls, inner):
        wrapper = torch.Tensor._make_wrapper_subclass(cls, inner.shape)
        wrapper.inner = inner
        return wrapper

    def __tensor_flatten__(self):
        return ["inner"], None

    @staticmethod
    def __tensor_unflatten__(parts, *_):
        return Sealed(parts["inner"])

    @classmethod
    def __torch_dispatch__(cls, *_):
        return NotImplemented


def test_state_whose_values_cannot_be_read_is_an_error_if_the_algorithm_has_to_average_it():
    def seal(step, loop, model, optimizer):
        optimizer.state[model.layer.weight]["sealed"] = Sealed(torch.ones_like(model.layer.weight))

    with pytest.warns(UserWarning, match="state of type Sealed cannot be averaged"):
        models = simulate(2, lambda workers: train(workers, "AdamW8bit", LocalSGD(3), 4, seal)[0])
    assert torch.equal(*(model.layer.weight for model in models))
    with pytest.raises(TypeError, match="state of type Sealed cannot be averaged"):
        simulate(2, lambda workers: train(workers, "AdamW8bit", SlowMo(sync_every=3, inner_buffers="average"), 4, seal))


def test_lean_reads_the_packed_second_moments_of_an_embedding_table():
    def run(workers):
        torch.manual_seed(0)
        table = torch.nn.Embedding(96, 64)
        optimizer = optimizer_named("AdamW8bit", table.parameters())
        with local_steps(table, optimizer, configured("lean in fragments"), workers):
            for tokens in torch.randint(96, (20, 32), generator=torch.Generator().manual_seed(workers.rank)):
                optimizer.zero_grad()
                table(tokens).square().mean().backward()
                optimizer.step()
        return described(optimizer)

    first, second = simulate(2, run, largest=1000)
    assert first == second
    assert has_packed_state(first)


def test_lean_damps_a_packed_momentum():
    def run(workers, damps):
        return described(train(workers, "Momentum8bit", Lean(4, damp_momentum=damps), 20)[1])

    damped, undamped = (simulate(2, partial(run, damps=damps)) for damps in (True, False))
    assert damped[0] == damped[1] != undamped[0]
