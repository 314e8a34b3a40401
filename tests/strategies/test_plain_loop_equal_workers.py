"""The warning for workers that stay equal names each cause, and its remedies end it."""

import warnings

import torch
import torch.distributed as dist
from torch.distributed._composable.replicate import replicate
from torch.distributed._composable.replicate_with_fsdp import replicate as replicate_with_fsdp
from torch.distributed.device_mesh import init_device_mesh

from lightning_slowmo import Gossip, SlowMo, local_steps
from tests.on_workers import on_workers
from tests.strategies.models import Regression, data

CAUSES = {
    "equal batches": "they train on the same batches: give each rank its own data",
    "replicate": "torch's replicate()",
    "replicate with FSDP2": "torch's replicate()",
    "all_reduce": "a dist.all_reduce in the loop: remove it",
}
"""Each cause, with the words that name it."""


def warnings_with(cause, workers, algorithm):
    model = Regression().net
    if cause == "replicate":
        replicate(model)
    elif cause == "replicate with FSDP2":
        replicate_with_fsdp(model, mesh=init_device_mesh("cpu", (workers.size,), mesh_dim_names=("replicate",)))
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with local_steps(model, optimizer, algorithm):
            for inputs, targets in data(0 if cause == "equal batches" else workers.rank):
                (model(inputs) - targets).square().mean().backward()
                if cause == "all_reduce":
                    for p in model.parameters():
                        dist.all_reduce(p.grad)
                optimizer.step()
                optimizer.zero_grad()
    return [str(each.message) for each in caught if "taken the same steps" in str(each.message)]


@on_workers(2, each=[*CAUSES])
def test_the_warning_names_the_cause(workers, cause):
    for algorithm in (SlowMo(sync_every=3), Gossip()):
        (message,) = warnings_with(cause, workers, algorithm)
        assert CAUSES[cause] in message


@on_workers(2)
def test_a_bare_model_with_each_ranks_own_data_is_not_warned(workers):
    assert not warnings_with(None, workers, SlowMo(sync_every=3))
