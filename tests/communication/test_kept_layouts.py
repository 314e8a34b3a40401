"""A GPU keeps short layouts for each stream, until training has ended."""

import gc
import weakref

import pytest
import torch
from torch import nn

from benchmarks.emulated_gpu.device import CARD, Pretend
from benchmarks.emulated_gpu.streams import PretendWithStreams, Stream
from lightning_slowmo import Workers, local_steps, together
from lightning_slowmo.commands.check.shortened import shortened
from lightning_slowmo.communication.kept_layouts import LONGEST, _built, forget_layouts, kept


def positions(length, device):
    return torch.arange(length, device=device)


def layout(length, device=CARD):
    return kept(positions, length, device=device, length=length)


def test_only_a_gpu_keeps_layouts_and_only_short_ones():
    with Pretend():
        assert layout(LONGEST) is layout(LONGEST)
        assert layout(LONGEST + 1) is not layout(LONGEST + 1)
        assert layout(3, torch.device("cpu")) is not layout(3, torch.device("cpu"))
        alive = weakref.ref(layout(3))
        forget_layouts()
        gc.collect()
        assert alive() is None


def test_streams_that_do_not_wait_for_each_other_have_no_race():
    with PretendWithStreams() as card:
        for stream in (Stream(), Stream()):
            with card.use(stream):
                layout(5).sum()
    assert not card.races


@pytest.mark.parametrize("preset", ["lean", "iso_loco"])
def test_no_layout_outlives_training(preset):
    def train(workers):
        model = nn.Linear(40, 2003).to(CARD)
        optimizer = torch.optim.Adam(model.parameters())
        with local_steps(model, optimizer, shortened(preset), workers):
            for _ in range(5):
                model(torch.ones(40, device=CARD) + workers.rank).square().sum().backward()
                optimizer.step()
            return _built.cache_info().currsize

    forget_layouts()
    with Pretend():
        during = together(Workers.simulated(2), train)
    assert max(during) > 0 == _built.cache_info().currsize
