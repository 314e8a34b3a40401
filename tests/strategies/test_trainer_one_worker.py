"""A single worker under every preset, and checkpoints that go from one worker to three and back."""

import os
import warnings

import pytest
import torch

from lightning_slowmo import SlowMoStrategy
from lightning_slowmo.presets import PRESETS
from tests.harness import run_trainers
from tests.strategies.models import TAKE_ADAM, Regression, all_finite, data, distance, numbers, trainer


class Start(Regression):
    """Remembers the model that training starts from."""

    def on_train_start(self):
        self.start = numbers(self)


def train_all(rank, size, folder, before, epochs):
    """Train every preset, from the checkpoints of another folder if there is one; save it in this one."""
    results = {}
    for name in PRESETS:
        module = Start(adam=name in TAKE_ADAM)
        fitting = trainer(size, name, max_epochs=epochs)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            fitting.fit(module, data(rank, examples=16), ckpt_path=f"{before}/{name}.ckpt" if before else None)
        fitting.save_checkpoint(f"{folder}/{name}.ckpt")
        texts = [str(warning.message) for warning in caught if "worker" in str(warning.message)]
        results[name] = module.start, numbers(module), fitting.global_step, texts
    return results


def weights(path):
    state = torch.load(path, weights_only=True)["state_dict"]
    return [value.double().flatten().tolist() for value in state.values()]


@pytest.mark.slow
@pytest.mark.processes
def test_every_preset_trains_alone_then_with_three_workers_then_alone_again(tmp_path):
    before = None
    for epochs, size in enumerate((1, 3, 1), start=1):
        folder = tmp_path / str(epochs)
        results = run_trainers(size, train_all, size, str(folder), before and str(before), epochs, limit=120)
        for name in PRESETS:
            start, end, steps, texts = results[0][name]
            assert all(result[name][:2] == (start, end) for result in results), name
            assert all_finite(end), name
            assert distance(start, end) > 1e-3, name
            assert steps == 4 * epochs, name
            assert weights(folder / f"{name}.ckpt") == end, name
            if before:
                assert start == weights(before / f"{name}.ckpt"), name
                assert any("is resumed by" in text for text in texts), name
        before = folder


def train_plainly(rank, strategy):
    module = Regression(momentum=0.9)
    trainer(1, strategy).fit(module, data(3))
    return numbers(module)


@pytest.fixture(scope="module")
def with_ddp():
    return run_trainers(1, train_plainly, "ddp")


@pytest.mark.processes
@pytest.mark.parametrize("name", ["local_sgd", "dpsgd", "sgp", "lean", "lean_auto"])
def test_one_worker_that_only_averages_trains_as_without_a_strategy(with_ddp, name):
    assert run_trainers(1, train_plainly, name) == with_ddp


def train_on_one_node(rank, adam):
    results = {}
    for name in ("ddp", "lean", "lean_auto", "slowmo"):
        strategy = name if name == "ddp" else SlowMoStrategy(name, processes_per_worker="all")
        module = Regression(momentum=0.9, adam=adam, batch_norm=True)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            trainer(2, strategy).fit(module, data(rank), data(9, 4))
        results[name] = numbers(module), "".join(str(w.message) for w in caught if "one worker" in str(w.message))
    return results


@pytest.mark.processes
@pytest.mark.parametrize("adam", [False, True])
def test_lean_on_one_node_is_ddp_and_slowmo_says_that_it_is_not(adam):
    results = run_trainers(2, train_on_one_node, adam)[0]
    for name in ("lean", "lean_auto"):
        assert results[name][0] == results["ddp"][0]
        assert "exactly as DDP" in results[name][1]
    assert results["slowmo"][0] != results["ddp"][0]
    assert "keeps its outer step" in results["slowmo"][1]
    assert "devices=2" not in results["slowmo"][1]


def train_alone_then_with_another(rank):
    trainer(1, "slowmo").fit(Regression(), data(0))
    os.environ["WORLD_SIZE"] = "2"  # as a Trainer(devices=2) in the same script sees it
    trainer(2, "slowmo").fit(Regression(), data(0))


@pytest.mark.processes
def test_a_process_group_of_an_earlier_trainer_with_fewer_devices_is_refused():
    (error,) = run_trainers(1, train_alone_then_with_another, expect_failure=True)
    assert "torch.distributed has 1 processes, from an earlier Trainer" in error
    assert "this one has 2" in error
