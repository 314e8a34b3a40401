"""A GPU's buckets are few, and DDP's reducer fills them as planned."""

from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.costs import bucket_sizes
from lightning_slowmo.costs.bucket_sizes import Share
from lightning_slowmo.quantized import ddp_hook
from tests.harness import run

MODES = {
    "rebuilt": {},
    "unused parameters": {"find_unused_parameters": True},
    "static graph": {"find_unused_parameters": True, "static_graph": True},
}


def buckets_of_third_pass(options):
    """Return the elements of each bucket of a model that is a thousandth of a usual one, as if it were on a GPU."""
    model = nn.Sequential(nn.Linear(8, 32), *(nn.Linear(32, 32) for _ in range(60)))
    with patch.object(ddp_hook, "_device_of", lambda _: torch.device("cuda")):
        model = DistributedDataParallel(model, **options, **ddp_hook.bucket_options(model, options))
    lengths = []

    def record(_, bucket):
        lengths.append(len(bucket.buffer()))
        future = torch.futures.Future()
        future.set_result(bucket.buffer())
        return future

    model.register_comm_hook(None, record)
    for _ in range(3):
        lengths.clear()
        model(torch.ones(1, 8)).sum().backward()
    return lengths


def in_all_modes(rank):
    with (
        patch.dict(bucket_sizes.BUCKET, cuda=Share(10, 2**12, 2**14)),
        patch.multiple(bucket_sizes, SHORT_BUCKET=Share(32, 2**10, 2**12), _WORTHWHILE_ON_CPU=Share(1, 0, 0)),
    ):
        return {name: buckets_of_third_pass(options) for name, options in MODES.items()}


@pytest.mark.processes
def test_ddp_has_few_buckets_of_which_the_first_and_the_last_are_short():
    for mode, (first, *middle, last) in run(1, in_all_modes)[0].items():
        total = first + sum(middle) + last
        assert len(middle) <= 10, mode
        assert max(first, last) < total / 25, mode
        assert max(middle) < total / 6, mode


@pytest.mark.parametrize("given", [{"bucket_cap_mb": 3}, {"bucket_cap_mb_list": [1, 2]}])
def test_a_size_that_the_user_gives_stays(given):
    assert ddp_hook.bucket_options(nn.Linear(2, 2), given) == {}


def test_a_step_of_gpt2_has_at_most_30_launches_and_20_collectives():
    pytest.importorskip("triton")
    from benchmarks.compute.hook_costs import count

    counted, _ = count("gpt2", "1×4", "triton")
    assert counted["launches"] <= 30
    assert counted["collectives"] <= 20
