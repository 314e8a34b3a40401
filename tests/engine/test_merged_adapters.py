"""A layer that merges its adapter is evaluated as the average, and keeps its frozen weights."""

from itertools import product

import torch

from lightning_slowmo import SlowMo, local_steps
from tests.engine.merging import Merging
from tests.on_workers import taking_turns


@taking_turns(2, each=[*product(["before", "inside"], ["inside", "after", "after the outer step"])])
def test_eval_and_train_may_be_called_on_either_side_of_consensus(workers, case):
    merges, unmerges = case
    model, x = Merging(), torch.randn(5, generator=torch.Generator().manual_seed(workers.rank))
    optimizer = torch.optim.SGD([model.a, model.b], 0.01)
    with local_steps(model, optimizer, SlowMo(sync_every=4), workers) as steps:
        for _ in range(4):
            model.train()
            for _ in range(2):
                model(x).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
            local = model.a.clone()
            model.train(merges != "before")
            with steps.consensus():
                torch.testing.assert_close(model.eval().base, model.pretrained + model.a @ model.b)
                model.train(unmerges == "inside")
            assert torch.equal(model.a, local)
            assert model.training == (unmerges == "inside")
            if unmerges == "after the outer step":
                steps.engine.before_batch()
    assert model.damage() < 1e-5
