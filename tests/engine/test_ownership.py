"""Any optimizer's step on a parameter counts, and what DDP would leave alone stays local."""

import gc
import weakref

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.optim import SGD, Adam

from lightning_slowmo import (
    AllReduce,
    APMSqueeze,
    Lean,
    LocalSGD,
    SimulatedStrategy,
    SlowMo,
    SlowMoFabricStrategy,
    local_steps,
)
from tests.engine.small_loop import equal
from tests.harness import run_trainers
from tests.on_workers import simulate, taking_turns
from tests.strategies.models import Regression, data, numbers, trainer


def take_steps(workers, model, optimizer, count, extra=lambda: 0):
    for x, y in data(10 * count + workers.rank, 4 * count):
        model.zero_grad()
        optimizer.zero_grad()
        (model(x) + extra() - y).square().mean().backward()
        optimizer.step()


def all_equal(workers, model):
    return all(equal(workers, p) for p in model.parameters())


# A change of optimizer ------------------------------------------------------------------------------------------------


@taking_turns(2, each=[SlowMo(sync_every=4), Lean(), AllReduce()])
def test_a_new_optimizer_in_each_epoch_trains_as_one_optimizer_does(workers, case):
    def train(renews):
        model = Regression().net
        optimizer = SGD(model.parameters(), 0.05)
        with local_steps(model, optimizer, case, workers):
            for count in (5, 6, 7):
                optimizer = SGD(model.parameters(), 0.05) if renews else optimizer
                take_steps(workers, model, optimizer, count)
        return numbers(model)

    assert train(renews=True) == train(renews=False)


@taking_turns(2)
def test_the_optimizers_of_earlier_epochs_are_freed(workers):
    model, references = Regression().net, []
    with local_steps(model, SGD(model.parameters()), "slowmo", workers):
        for _ in range(3):
            take_steps(workers, model, optimizer := Adam(model.parameters()), 1)
            references.append(weakref.ref(optimizer))
        gc.collect()
        assert [each() for each in references] == [None, None, optimizer]


@taking_turns(2, each=["both are given", "only Adam is given"])
def test_slow_momentum_restarts_when_sgd_follows_adam_and_the_syncs_go_on(workers, case):
    model = Regression().net
    adam, sgd = Adam(model.parameters(), 0.002), SGD(model.parameters(), 0.1)
    given = [adam, sgd] if case == "both are given" else [adam]
    with local_steps(model, given, SlowMo(sync_every=4, slow_momentum=0.8), workers) as loop:
        take_steps(workers, model, adam, 8)
        take_steps(workers, model, sgd, 4)
        assert all_equal(workers, model)
        average = numbers(model)
        loop.engine.before_batch()
        assert numbers(model) == average  # Adam's momentum would be scaled by 50
        take_steps(workers, model, sgd, 4)
        assert all_equal(workers, model)
        assert loop.engine.runtimes[0].rates == [0.1]


@taking_turns(2)
def test_lean_takes_its_settings_for_sgd_after_a_switch(workers):
    model, rates = Regression().net, []
    with local_steps(model, adam := Adam(model.parameters()), Lean(), workers):
        take_steps(workers, model, adam, 2)
        sgd = SGD(model.parameters(), 0.1, momentum=0.9)
        sgd.register_step_post_hook(lambda *_: rates.append(sgd.param_groups[0]["lr"]))
        take_steps(workers, model, sgd, 2)
    assert rates == [0.05, 0.05]
    assert sgd.param_groups[0]["lr"] == 0.1


@taking_turns(2, each=["a part", "more", "the rest"])
def test_a_later_optimizer_of_other_parameters_is_synced(workers, case):
    model = Regression().net
    first, second = {"a part": (model, model[0]), "more": (model[2], model), "the rest": (model[2], model[0])}[case]
    with local_steps(model, optimizer := SGD(first.parameters(), 0.05), LocalSGD(4), workers) as loop:
        take_steps(workers, model, optimizer, 4)
        take_steps(workers, model, optimizer := SGD(second.parameters(), 0.05), 3)
        assert not equal(workers, model[0].weight)
        take_steps(workers, model, optimizer, 1)
        loop.engine.before_batch()
        assert all_equal(workers, model)


@taking_turns(2)
def test_asking_for_the_route_of_an_optimizer_neither_follows_it_nor_communicates(workers):
    model = Regression().net
    with local_steps(model, given := SGD(model[2].parameters(), 0.05), AllReduce(), workers) as loop:
        take_steps(workers, model, given, 1)
        later = SGD(model.parameters(), 0.05)
        sent = loop.engine.workers.payload
        assert loop.engine.replica.ownership.route(later) == [0]
        assert loop.engine.runtimes[0].optimizer is given
        assert loop.engine.workers.payload == sent
        take_steps(workers, model, later, 1)
        assert loop.engine.runtimes[0].optimizer is later


@taking_turns(2)
def test_a_later_optimizer_that_the_algorithm_does_not_support_is_refused(workers):
    model = Regression().net
    with pytest.raises(ValueError, match=r"APMSqueeze needs torch\.optim\.Adam"):  # noqa: SIM117
        with local_steps(model, Adam(model.parameters()), APMSqueeze(), workers):
            take_steps(workers, model, SGD(model.parameters()), 1)


class Switching(Regression):
    automatic_optimization = False

    def configure_optimizers(self):
        return [Adam(self.parameters(), 0.01), SGD([{"params": [p]} for p in self.parameters()], 0.05, momentum=0.5)]

    def training_step(self, batch, _):
        self.zero_grad()
        self.manual_backward(self.loss(batch))
        self.optimizers()[self.global_step >= 6].step()


@pytest.mark.parametrize(
    ("algorithm", "saved_at"), [(SlowMo(sync_every=4), 8), (SlowMo(sync_every=4), 12), ("lean", 12)]
)
def test_the_trainer_resumes_exactly_after_a_switch(algorithm, saved_at, tmp_path):
    def fit(checkpoint=None):
        options = {"callbacks": [ModelCheckpoint(tmp_path, "{step}", save_top_k=-1)], "enable_checkpointing": True}
        fitting = trainer(1, SimulatedStrategy(algorithm, 2), max_epochs=5, **options)
        fitting.fit(module := Switching(), data(0), ckpt_path=checkpoint)
        assert fitting.strategy.engine.runtimes[0].steps == 20
        return numbers(module)

    assert fit() == fit(tmp_path / f"step={saved_at}.ckpt")


def train_in_stages(rank, file):
    def train(resumes):
        fabric = Fabric(accelerator="cpu", devices=2, strategy=SlowMoFabricStrategy(SlowMo(sync_every=4)))
        fabric.launch()
        model, optimizer = fabric.setup(net := Regression().net, Adam(net.parameters(), 0.01))
        workers = fabric.strategy.engine.workers
        if not resumes:
            take_steps(workers, model, optimizer, 7)
        optimizer = fabric.setup_optimizers(SGD(net.parameters(), 0.05, momentum=0.5))
        if resumes:
            fabric.load(file, {"model": model, "optimizer": optimizer})
        else:
            take_steps(workers, model, optimizer, 7)
            fabric.save(file, {"model": model, "optimizer": optimizer})
        take_steps(workers, model, optimizer, 10)
        found = numbers(net), fabric.strategy.engine.replica.steps
        fabric.strategy.finish()
        return found

    return train(resumes=False), train(resumes=True)


@pytest.mark.processes
def test_fabric_keeps_its_period_over_stages_and_resumes_exactly(tmp_path):
    (whole, resumed), (other, _) = run_trainers(2, train_in_stages, str(tmp_path / "stage.ckpt"))
    assert whole == resumed == other
    assert whole[1] == 24


# What stays local -----------------------------------------------------------------------------------------------------


@taking_turns(2)
def test_each_models_ignore_list_holds_beside_other_models(workers):
    first, second = (Regression(seed=workers.rank + seed).net for seed in (0, 2))
    first._ddp_params_and_buffers_to_ignore, second[0]._ddp_params_and_buffers_to_ignore = ["2.bias"], ["weight"]
    both = nn.ModuleList([first, second])
    with local_steps([first, second], optimizer := SGD(both.parameters(), 0.05), LocalSGD(2), workers):
        take_steps(workers, first, optimizer, 3, lambda: second(torch.ones(first[0].in_features)))
    assert [name for name, p in both.named_parameters() if not equal(workers, p)] == ["0.2.bias", "1.0.weight"]


def train_beside_the_model(workers, case):
    model, temperature = Regression().net, nn.Parameter(torch.ones(()))
    shard, uneven = nn.Parameter(torch.full((2,), float(workers.rank))), nn.Parameter(torch.ones(1 + workers.rank))
    optimizer, group = SGD(model.parameters(), 0.05), {"params": [temperature, shard, uneven]}
    if case == "at the start":
        optimizer.add_param_group(group)
    with local_steps(model, optimizer, SlowMo(sync_every=2), workers):
        if case == "later":
            take_steps(workers, model, optimizer, 3)
            optimizer.add_param_group(group)
        take_steps(workers, model, optimizer, 5, lambda: temperature + 0 * (shard.sum() + uneven.sum()))
    return temperature.item(), shard.tolist()


@pytest.mark.parametrize("case", ["at the start", "later"])
def test_a_parameter_outside_the_model_stays_local_and_is_named_once_if_it_starts_equal(case):
    with pytest.warns(UserWarning, match=r"at 0\.1\.0 \(optimizer.* make them attributes of the model") as said:
        first, second = simulate(2, lambda workers: train_beside_the_model(workers, case))
    assert len(said) == 1
    assert len({first[0], second[0], 1.0}) == 3
    assert (first[1], second[1]) == ([0, 0], [1, 1])


@taking_turns(2)
def test_a_parameter_that_was_outside_one_model_is_synced_as_a_part_of_the_next(workers):
    model = Regression(seed=workers.rank).net
    optimizer = SGD(model.parameters(), 0.05)
    for given in (model[0], model):
        with local_steps(given, optimizer, LocalSGD(2), workers) as loop:
            take_steps(workers, model, optimizer, 4)
            assert all_equal(workers, model) == (given is model)
            assert len(loop.engine.replica.local_tensors()) == 2 * (given is not model)
