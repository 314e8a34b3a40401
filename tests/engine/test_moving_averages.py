"""Copies of the weights are averaged with the model, and a worker's other tensors are not."""

from copy import deepcopy
from types import SimpleNamespace

import torch
from torch import nn

from lightning_slowmo import Engine
from tests.on_workers import taking_turns


class Shadow:
    def __init__(self, tensors):
        self.tensors = tensors


@taking_turns(2)
def test_only_copies_of_the_weights_that_all_workers_keep_are_averaged(workers):
    model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2))
    for p in model.parameters():
        nn.init.ones_(p)  # so that the constant copies correlate with the weights
    model.register_parameter("own", nn.Parameter(torch.zeros(7)))
    model._ddp_params_and_buffers_to_ignore = ["own"]
    engine = Engine("slowmo", [torch.optim.SGD(model.parameters())], workers, model)

    def filled():
        return {name: torch.full_like(p, workers.rank) for name, p in model.named_parameters()}

    def means(tensors):
        return [t.mean().item() for t in tensors]

    owner = SimpleNamespace(named=filled(), shadow=Shadow([*filled().values()]), module=deepcopy(model))
    owner.module.load_state_dict(filled())
    owner.features, owner.counts = [filled()["0.weight"] for _ in range(3)], {"classes": filled()["1.bias"]}
    if workers.rank == 1:
        owner.alone = filled()
    engine.averaged_model.owners = [owner]
    with engine.consensus():
        pass
    for copy in (owner.named.values(), owner.shadow.tensors, owner.module.parameters()):
        assert means(copy) == [workers.rank, *[0.5] * 4]
    others = *owner.features, *owner.counts.values(), *getattr(owner, "alone", {}).values()
    assert set(means(others)) == {workers.rank}
