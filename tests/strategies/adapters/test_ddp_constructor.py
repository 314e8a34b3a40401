"""With ``init_sync=False``, a start has the checks and the buffers that DDP's constructor would have given it."""

import warnings
from itertools import product

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import SyncError, local_steps, register_quantized_hook
from lightning_slowmo.strategies.adapters.ddp_constructor import SKIPPED
from tests.on_workers import on_workers

pytestmark = pytest.mark.processes


def with_the_hook(wrapper):
    register_quantized_hook(wrapper)._close()


def with_local_steps(wrapper, **options):
    with local_steps(wrapper, torch.optim.SGD(wrapper.parameters()), "slowmo", **options):
        return wrapper.module.codes.tolist()


def in_one_worker(wrapper):
    return with_local_steps(wrapper, processes_per_worker=2)


STARTS = with_the_hook, with_local_steps, in_one_worker

OPTIONS = [
    {},
    {"broadcast_buffers": False},
    {"forward_sync_buffers": False},
    {"forward_sync_buffers": False, "broadcast_buffers": False},
]


def model_of(rank):
    model = nn.Sequential(nn.Conv2d(4, 4, 3), nn.Conv2d(4, 4, 3))
    model.register_buffer("codes", torch.full([3], float(rank)))
    return model


@on_workers(2)
def test_the_buffers_are_those_that_the_constructor_would_have_left(workers):
    for start, options in product(STARTS, OPTIONS):
        expected = DistributedDataParallel(model_of(workers.rank), **options).module.codes.tolist()
        wrapper = DistributedDataParallel(model_of(workers.rank), init_sync=False, **options)
        assert (start(wrapper) or wrapper.module.codes.tolist()) == expected, (start, options)


@on_workers(2)
def test_init_sync_may_be_given_by_position(workers):
    wrapper = DistributedDataParallel(model_of(workers.rank), None, None, 0, True, False)
    with_the_hook(wrapper)
    assert wrapper.module.codes.tolist() == [0] * 3


@on_workers(2)
def test_buffers_that_a_rank_sets_after_the_first_copy_stay(workers):
    for init_sync in True, False:
        wrapper = DistributedDataParallel(model := model_of(0), init_sync=init_sync, **OPTIONS[-1])
        if not init_sync:
            with_the_hook(wrapper)
        model.codes += workers.rank
        with_the_hook(wrapper)
        assert model.codes.tolist() == [workers.rank] * 3


@on_workers(2)
def test_buffers_that_differ_under_unknown_options_stay_with_a_warning(workers):
    warned = []
    for value in 0, workers.rank:
        wrapper = DistributedDataParallel(model := model_of(value), init_sync=False, broadcast_buffers=False)
        del SKIPPED[wrapper]  # as if the package had been imported later
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            with_the_hook(wrapper)
        assert model.codes.tolist() == [value] * 3
        warned.append(any("init_sync=True" in str(each.message) for each in caught))
    assert workers.rank or warned == [False, True]


@on_workers(2)
def test_other_strides_and_other_trained_parameters_are_refused(workers):
    for start in STARTS:
        model = model_of(0).to(memory_format=(torch.contiguous_format, torch.channels_last)[workers.rank])
        with pytest.raises(SyncError, match="other strides on rank 1 than on rank 0"):
            start(DistributedDataParallel(model, init_sync=False))
        model = model_of(0)
        model[workers.rank].requires_grad_(False)
        with pytest.raises(SyncError, match="other values of requires_grad on rank 1"):
            start(DistributedDataParallel(model, init_sync=False))


@on_workers(2)
def test_a_frozen_parameter_may_have_other_strides_as_under_ddp(workers):
    model = model_of(0)
    model[0].requires_grad_(False).to(memory_format=(torch.contiguous_format, torch.channels_last)[workers.rank])
    with_the_hook(DistributedDataParallel(model, init_sync=False))
    first, second = workers.gather_objects(model[0].weight.tolist())
    assert first == second
