"""Lean's side stream, on the pretend GPU with real processes: no data race, and the CPU's results."""

import weakref
from threading import Event

import pytest
import torch
from torch import nn

from benchmarks.emulated_gpu.device import CARD
from benchmarks.emulated_gpu.streams import PretendWithStreams, Stream
from lightning_slowmo import Lean, Stages, Workers, local_steps
from lightning_slowmo.communication.transfer import Transfer, side_stream, single_phase
from tests.harness import run


@pytest.mark.parametrize("mistake", [None, "reads", "writes", "reuses memory"])
def test_the_race_detector_finds_a_missing_wait(mistake):
    with PretendWithStreams() as card:
        main, side, x = card.current, Stream(), torch.ones(2, device=CARD)
        if mistake != "reads":
            side.wait_stream(main)
        with card.use(side):
            x.sum()
        if mistake in (None, "reads"):
            main.wait_stream(side)
        if mistake == "writes":
            x.zero_()
        else:
            del x
            torch.ones(2, device=CARD)
    assert [race.split(" ", 1)[1] for race in card.races] == [f"{mistake} too early"] * bool(mistake)


def test_a_transfer_opens_no_cuda_context_on_another_gpu():
    with PretendWithStreams() as card:
        x = torch.ones(2, device=CARD)
        wait = Transfer(Workers().run_in_background).add(single_phase(lambda: x.sum), CARD)
        assert wait().item() == 2
    assert card.contexts == {CARD}


def test_a_dropped_transfer_keeps_its_tensors_until_the_side_stream_has_finished_with_them(monkeypatch):
    with PretendWithStreams():
        workers, x, dropped, kept = Workers(), torch.ones(2, device=CARD), Event(), []
        alive = weakref.ref(x)
        monkeypatch.setattr(Stream, "synchronize", lambda _: kept.append(dropped.wait(60) and alive() is not None))
        transfer = Transfer(workers.run_in_background)
        transfer.add(single_phase(lambda x=x: x.sum), CARD)
        transfer.start()
        del x, transfer
        dropped.set()
        wait_for_the_next_job = workers.run_in_background(bool)
        wait_for_the_next_job()
    assert kept == [True, True]
    assert alive() is None


def train(workers, device, shard_syncs):
    """Train through a change of fragments, a validation, a checkpoint's state and an overwrite of the weights."""
    torch.manual_seed(0)
    model = nn.ModuleList([nn.Embedding(9, 4), nn.Linear(4, 20), nn.Linear(20, 3)]).double().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    with local_steps(
        model, optimizer, Lean(sync_every=Stages({0: 4, 16: 8})), workers, shard_syncs=shard_syncs
    ) as loop:
        for step in range(30):
            loop.engine.before_batch()
            if step == 5:
                loop.engine.local_state()
            if step == 9:
                with loop.engine.consensus():
                    pass
            if step == 21:
                model[1].weight.data.add_(5.0)
            for p in model.parameters():
                p.grad = p.detach() - workers.rank + 0.1 * torch.sin(3 * p.detach() + step)
            optimizer.step()
    return [p.detach().cpu() for p in model.parameters()]


def train_on_both(rank, per_node, shard_syncs):
    expected = train(Workers.from_world(per_node=per_node), "cpu", shard_syncs)
    workers = Workers.from_world(per_node=per_node)  # gloo
    with PretendWithStreams() as card:
        found, side = train(workers, CARD, shard_syncs), side_stream(CARD)
    return max(float((a - b).abs().max()) for a, b in zip(found, expected, strict=True)), card.races, side.clock[side]


@pytest.mark.processes
@pytest.mark.parametrize(("per_node", "shard_syncs"), [(1, False), (2, False), (2, True)])
def test_the_side_stream_has_no_race_and_gives_the_results_of_the_cpu(per_node, shard_syncs):
    for difference, races, side_kernels in run(2 * per_node, train_on_both, per_node, shard_syncs):
        assert side_kernels > 500
        assert not races
        assert difference < 1e-6
