"""Hooks that run when training ends see the mean, and what they set is the model."""

import pytest
import torch
from lightning.pytorch.callbacks import Callback

from lightning_slowmo import SimulatedStrategy
from tests.pairwise import pairwise
from tests.strategies.models import Regression, data, trainer


class AtTheEnd(Callback):
    """Notes the weights, and changes some or all of them."""

    def __init__(self, change):
        self.change = change

    def on_train_end(self, trainer, module):
        self.seen = [p.detach().clone() for p in module.parameters()]
        with torch.no_grad():
            self.change(module)
        self.left = [p.detach().clone() for p in module.parameters()]


def nothing(module):
    pass


def everything(module):
    module.load_state_dict({name: torch.ones_like(value) for name, value in module.state_dict().items()})


def a_little(module):
    for p in module.parameters():
        p.mul_(1.0001)


def one_layer(module):
    module.net[0].weight.zero_()


NAMES = "slowmo", "lean", "osgp", "slowmo_osgp", "squarm_sgd", "allreduce"


@pytest.mark.parametrize("name", NAMES)
def test_weights_that_end_of_training_hooks_set_are_the_final_model(name):
    def fit(change, steps):
        module, callback = Regression(), AtTheEnd(change)
        strategy = SimulatedStrategy(name, workers=2)
        trainer(1, strategy, max_steps=steps, max_epochs=-1, callbacks=[callback]).fit(module, data(0, examples=200))
        return list(module.parameters()), callback

    lengths = 22, 24  # in the middle of a period, and at its end
    cases = [case[1:] for case in pairwise(NAMES, lengths, (everything, a_little, one_layer)) if case[0] == name]
    for steps in lengths:
        mean, callback = fit(nothing, steps)
        assert all(map(torch.equal, callback.seen, mean, strict=True))
        for change in [change for length, change in cases if length == steps]:
            found, callback = fit(change, steps)
            assert all(map(torch.equal, callback.seen, mean, strict=True))
            assert not all(map(torch.equal, callback.left, mean, strict=True))
            assert all(map(torch.equal, callback.left, found, strict=True))
