"""Wherever a step waits for another process, that counts as a wait. Validations and checkpoints count as nothing."""

import logging
import tempfile
import time
from functools import cache
from logging.handlers import BufferingHandler

import lightning as L
import pytest
import torch
import torch.distributed as dist
from lightning.fabric.plugins.environments import LightningEnvironment
from torch import nn
from torch.distributed import _functional_collectives as functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from lightning_slowmo import QuantizedStrategy, SlowMoStrategy, local_steps
from lightning_slowmo.runtime import time_split
from tests.harness import run

STEPS, PAUSE = 14, 0.1
LONG_PAUSE = 1.5


def outcome(report, lines):
    said = [text for record in lines.buffer if (text := record.getMessage()).startswith("In all")]
    lines.flush()
    return report, " ".join(said)


def loop(name, before=bool, after=bool, norm=False, **options):
    """Train with a function of the step before each forward pass, and one of the loop after some steps."""
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64) if norm else nn.Identity())
    model = DistributedDataParallel(layers, **options)
    optimizer = torch.optim.Adam(model.parameters())
    torch.manual_seed(dist.get_rank())
    with local_steps(model, optimizer, name) as steps:
        for step in range(STEPS):
            before(step)
            model(torch.randn(4, 64)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if step % 4 == 1:
                after(steps)
    return steps.report


def slow(rank, then=lambda: None):
    def before(step):
        time.sleep(PAUSE * (dist.get_rank() == rank))
        then()

    return before


def save_after_consensus(steps):
    with steps.consensus():
        pass
    time.sleep(LONG_PAUSE * (dist.get_rank() == 0))


class Module(L.LightningModule):
    """Rank 0 is slow in validations and in checkpoints, and rank 1 in the training steps."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(64, 64)

    def training_step(self, batch):
        time.sleep(PAUSE * self.global_rank)
        loss = self.layer(batch).square().mean()
        self.log("loss", loss, sync_dist=True)
        return loss

    def validation_step(self, batch):
        time.sleep(LONG_PAUSE * self.trainer.is_global_zero)

    def on_save_checkpoint(self, checkpoint):
        time.sleep(LONG_PAUSE * self.trainer.is_global_zero)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


class Launched(LightningEnvironment):
    creates_processes_externally = True

    def local_rank(self):
        return dist.get_rank()


def fit(strategy):
    with tempfile.TemporaryDirectory() as folder:
        trainer = L.Trainer(
            strategy=strategy,
            accelerator="cpu",
            devices=2,
            plugins=Launched(),
            max_steps=STEPS,
            val_check_interval=9,
            num_sanity_val_steps=0,
            callbacks=L.pytorch.callbacks.ModelCheckpoint(every_n_train_steps=5, save_top_k=-1),
            default_root_dir=folder,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(Module(), DataLoader(torch.randn(128, 64), 4), DataLoader(torch.randn(8, 64), 4))
    return strategy.report


def all_reduce():
    dist.all_reduce(torch.ones(1))


def all_reduce_later():
    dist.all_reduce(torch.ones(1), async_op=True).wait()


def all_reduce_as_if_compiled():
    functional.wait_tensor(functional.all_reduce(torch.ones(1), "sum", dist.group.WORLD))


def all_reduce_in_backward():
    x = torch.ones(1, requires_grad=True)
    x.register_hook(lambda _: all_reduce())
    x.sum().backward()


def teacher():
    model = DistributedDataParallel(nn.Linear(4, 4)).eval()
    return torch.no_grad()(lambda: model(torch.ones(4)))


def reduce_scatter():
    dist.reduce_scatter_single(torch.ones(1), torch.ones(2))


SLOW_RANK = {
    "buffers": (0, lambda: loop("quantized", slow(0), norm=True)),
    "unused parameters": (1, lambda: loop("quantized", slow(1), find_unused_parameters=True)),
    "a blocking collective": (0, lambda: loop("quantized", slow(0, all_reduce))),
    "a collective between local steps": (1, lambda: loop("slowmo", slow(1, all_reduce))),
    "a collective in a backward pass": (1, lambda: loop("quantized", slow(1, all_reduce_in_backward))),
    "a teacher": (1, lambda: loop("quantized", slow(1, teacher()))),
    "saves": (1, lambda: loop("quantized", slow(1), save_after_consensus)),
    "saves between local steps": (1, lambda: loop("lean", slow(1), save_after_consensus)),
    "the Trainer": (1, lambda: fit(QuantizedStrategy())),
    "the Trainer with local steps": (1, lambda: fit(SlowMoStrategy("lean"))),
}
UNTIMED = {
    "no future": ("reduce_scatter", lambda: loop("quantized", slow(1, reduce_scatter))),
    "no future between local steps": ("reduce_scatter", lambda: loop("slowmo", slow(1, reduce_scatter))),
    "an asynchronous collective": ("allreduce", lambda: loop("quantized", slow(1, all_reduce_later))),
    "a compiled collective": ("allreduce", lambda: loop("quantized", slow(1, all_reduce_as_if_compiled))),
}


def run_all(rank):
    lines = BufferingHandler(1000)
    time_split.log.addHandler(lines)
    time_split.log.setLevel(logging.INFO)
    return {name: outcome(train(), lines) for name, (_, train) in (UNTIMED | SLOW_RANK).items()}


@cache
def two_ranks():
    return run(2, run_all)


@pytest.mark.processes
@pytest.mark.parametrize("name", SLOW_RANK)
def test_the_rank_whose_steps_are_slow_is_named(name):
    slow_rank, _ = SLOW_RANK[name]
    assert f"Rank {slow_rank} on" in two_ranks()[0][name][1]
    fast, _ = two_ranks()[1 - slow_rank][name]
    assert fast.rank_wait_seconds > fast.computing_seconds
    assert fast.rank_wait_seconds > fast.link_wait_seconds


@pytest.mark.processes
@pytest.mark.parametrize("name", UNTIMED)
def test_a_wait_that_cannot_be_timed_is_named_and_no_rank_is_blamed(name):
    report, said = two_ranks()[0][name]
    assert said.endswith(f"Its waits in {UNTIMED[name][0]} cannot be timed, and count as computing.")
    assert "slowest" not in said
    assert None not in (report.computing_seconds, report.rank_wait_seconds, report.link_wait_seconds)
