"""What the engine passes to a runtime reaches its base algorithm and its other phases, whenever outer steps apply."""

import torch
from torch import nn

from lightning_slowmo import Engine, Gossip, Lean, PostLocal, SketchedSGD, SlowMo, SQuARM, Threshold, TopK
from lightning_slowmo.runtime.outer_loop import OuterLoop
from tests.engine.combinations import normal
from tests.on_workers import taking_turns


def new_model():
    return nn.ParameterList([normal(8, 8, seed=0), normal(8, seed=1)])


def take_step(engine, optimizer, step, loss_scale=1.0):
    engine.before_batch()
    for p in engine.module:
        p.grad = loss_scale * (p.detach() + normal(*p.shape, seed=100 * step + engine.workers.rank))
    engine.replica.ownership.replace(0, optimizer)
    engine.before_step(optimizer)
    engine.after_backward(loss_scale)
    for p in engine.module:
        p.grad /= loss_scale
    optimizer.step()
    engine.after_step()


def values(model):
    return [p.tolist() for p in model]


@taking_turns(2, each=[4, PostLocal(4, 4)])
def test_a_gossip_base_syncs_the_parameters_of_a_replaced_optimizer(workers, sync_every):
    model = new_model()
    first, second = torch.optim.SGD(model[:1], 0.1), torch.optim.SGD(model, 0.1)
    engine = Engine(SlowMo(Gossip(), sync_every), [first], workers, model)
    for step in range(16):
        take_step(engine, first if step < 2 else second, step)
    own, other = workers.gather_objects(values(model))
    assert own == other
    assert own[1] != values(new_model())[1]


@taking_turns(2)
def test_a_changing_loss_scale_does_not_change_a_sketched_base(workers):
    def train(scales):
        optimizer = torch.optim.SGD(model := new_model(), 0.1)
        engine = Engine(SlowMo(SketchedSGD(), 8), [optimizer], workers, model)
        for step, scale in enumerate(scales):
            take_step(engine, optimizer, step, scale)
        return values(model)

    assert train([8, 8, 4, 4, 2, 2]) == train([1] * 6)


@taking_turns(2)
def test_the_event_trigger_of_a_base_follows_the_learning_rate(workers):
    def train(initial_rate):
        optimizer = torch.optim.SGD(model := new_model(), initial_rate)
        base = SQuARM(sync_every=2, compressor=TopK(0.5), trigger=Threshold(1.0))
        engine = Engine(SlowMo(base, 8), [optimizer], workers, model)
        optimizer.param_groups[0]["lr"] = 0.1
        for step in range(6):
            take_step(engine, optimizer, step)
        return values(model)

    assert train(1e6) == train(0.1)


@taking_turns(2)
def test_deferring_the_outer_step_does_not_change_the_local_steps(workers):
    def train(defer):
        optimizer = torch.optim.SGD(model := new_model(), 0.1, momentum=0.9)
        engine = Engine(Lean(4), [optimizer], workers, model, defer_outer_step=defer)
        for step in range(9):
            take_step(engine, optimizer, step)
        engine.before_batch()
        return values(model)

    assert train(True) == train(False)


@taking_turns(2)
def test_a_custom_loop_over_a_base_keeps_its_class_and_runs_both_syncs(workers):
    class Custom(OuterLoop):
        def __init__(self, optimizer, workers):
            super().__init__(optimizer, workers, 4, base=Gossip().bind(optimizer, workers))

    class Configuration(SlowMo):
        def bind(self, optimizer, workers):
            return Custom(optimizer, workers)

    optimizer = torch.optim.SGD(model := new_model(), 0.1)
    engine = Engine(Configuration(), [optimizer], workers, model)
    for step in range(9):
        take_step(engine, optimizer, step)
    (loop,) = engine.runtimes
    assert (type(loop), loop.syncs, loop.base.syncs) == (Custom, 2, 9)
