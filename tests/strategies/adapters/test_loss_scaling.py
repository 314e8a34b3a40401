"""A step that a GradScaler skips on one worker counts in every loop, as it does in the Trainer."""

from contextlib import nullcontext
from functools import partial

import pytest
import torch
import torch.distributed as dist
from lightning import Fabric
from lightning.fabric.plugins import MixedPrecision
from torch import nn

from lightning_slowmo import AllReduce, LocalSGD, SlowMoCallback, SlowMoFabricStrategy, Workers, local_steps
from tests.harness import run_trainers
from tests.on_workers import simulate, timeout

STEPS, OVERFLOW = 8, 2
SYNCS = [0, 0, 0, 1, 1, 1, 1, 2]
"""The number of syncs after each step, with a period of 4."""

OPTIMIZERS = {
    "SGD": partial(torch.optim.SGD, lr=0.1, momentum=0.9, weight_decay=0.1),
    "AdamW": partial(torch.optim.AdamW, lr=0.1),
    "fused AdamW": partial(torch.optim.AdamW, lr=0.1, fused=True),
    "SparseAdam": partial(torch.optim.SparseAdam, lr=0.1),
}


def new_scaler():
    return torch.amp.GradScaler("cpu", init_scale=3.0)


def loss_of(outputs, step, rank):
    """Return a float16 loss whose gradient overflows in one step of rank 0."""
    return (outputs - rank).half().square().mean().float() * (2**17 if (step, rank) == (OVERFLOW, 0) else 1)


def plain_loop(workers, optimizer_name, unscale):
    """Return the weights and the sync count after each step; without workers, of a loop without this package."""
    torch.manual_seed(0)
    model, scaler = nn.Embedding(3, 2, sparse=optimizer_name == "SparseAdam"), new_scaler()
    optimizer, weights, syncs = OPTIMIZERS[optimizer_name](model.parameters()), [], []
    with local_steps(model, optimizer, LocalSGD(4), workers) if workers else nullcontext() as steps:
        for step in range(STEPS):
            optimizer.zero_grad()
            scaler.scale(loss_of(model(torch.arange(3)), step, workers.rank if workers else 0)).backward()
            if unscale:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
            assert model.weight.grad is not None
            weights.append(model.weight.tolist())
            syncs.append(steps and steps.report.count)
    return weights, syncs


@pytest.mark.core
@pytest.mark.parametrize("unscale", [False, True])
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_local_steps_counts_a_skipped_step_and_takes_the_steps_of_the_scaler(optimizer, unscale):
    (skipping, syncs), (other, other_syncs) = simulate(2, lambda workers: plain_loop(workers, optimizer, unscale))
    assert syncs == other_syncs == SYNCS
    assert skipping[OVERFLOW] == skipping[OVERFLOW - 1]
    assert other[OVERFLOW] != other[OVERFLOW - 1]
    assert plain_loop(Workers(), optimizer, unscale)[0] == plain_loop(None, optimizer, unscale)[0]


def fabric_loop(rank, algorithm):
    strategy = SlowMoFabricStrategy(algorithm, timeout=timeout())
    precision = MixedPrecision("16-mixed", "cpu", new_scaler())
    fabric = Fabric(accelerator="cpu", devices=2, strategy=strategy, plugins=precision)
    fabric.launch()
    model = nn.Linear(2, 2)
    model, optimizer = fabric.setup(model, OPTIMIZERS["AdamW"](model.parameters()))
    syncs = []
    for step in range(STEPS):
        optimizer.zero_grad()
        fabric.backward(loss := loss_of(model(torch.ones(2)), step, rank))
        fabric.clip_gradients(model, optimizer, max_norm=1.0, error_if_nonfinite=False)
        optimizer.step()
        fabric.all_reduce(loss.detach())
        syncs.append(strategy.report.count)
    strategy.finish()
    return syncs[-1], int(optimizer.state[model.weight]["step"])


@pytest.mark.processes
@pytest.mark.parametrize(
    ("algorithm", "syncs_and_steps"), [(LocalSGD(4), [(2, 7), (2, 8)]), (AllReduce(), [(8, 7), (8, 7)])], ids=str
)
def test_fabric_clips_and_all_reduces_the_loss_through_an_overflow(algorithm, syncs_and_steps):
    assert run_trainers(2, fabric_loop, algorithm) == syncs_and_steps


def transformers_loop(rank, folder):
    import transformers

    class Model(nn.Linear):
        def forward(self, x):
            loss = loss_of(super().forward(x), trainer.state.global_step, rank)
            dist.all_reduce(loss.detach().clone())
            return {"loss": loss}

    arguments = transformers.TrainingArguments(
        folder, max_steps=STEPS, use_cpu=True, disable_tqdm=True, report_to="none", save_strategy="no",
        optim="adamw_torch", ddp_timeout=timeout().seconds,
    )  # fmt: skip
    callback, rows = SlowMoCallback(LocalSGD(4)), [{"x": torch.ones(2)}] * 128
    trainer = transformers.Trainer(Model(2, 2), arguments, train_dataset=rows, callbacks=[callback])
    trainer.accelerator.scaler = new_scaler()  # which fp16=True creates only on a GPU
    trainer.train()
    steps = int(trainer.optimizer.state[trainer.model.weight]["step"])
    return callback.report.count, steps, trainer.lr_scheduler.last_epoch


@pytest.mark.slow
@pytest.mark.processes
def test_transformers_counts_a_skipped_step_and_keeps_the_schedulers_equal(tmp_path):
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    assert run_trainers(2, transformers_loop, str(tmp_path)) == [(2, 7, STEPS), (2, 8, STEPS)]


def accelerate_loop(rank):
    from accelerate import Accelerator

    accelerator, found = Accelerator(cpu=True), []
    for algorithm in None, AllReduce(), LocalSGD(4):
        accelerator.scaler, model = new_scaler(), nn.Linear(2, 2)
        model, optimizer = accelerator.prepare(model, OPTIMIZERS["AdamW"](model.parameters()))
        found.append([])
        with local_steps(model, optimizer, algorithm) if algorithm else nullcontext():
            for step in range(STEPS):
                optimizer.zero_grad()
                accelerator.backward(loss_of(model(torch.ones(2)), step, rank))
                optimizer.step()
                found[-1] += [step] if optimizer.step_was_skipped else []
    return found


@pytest.mark.processes
def test_accelerate_reports_the_steps_that_all_workers_skip():
    pytest.importorskip("accelerate")
    assert run_trainers(2, accelerate_loop) == [[[OVERFLOW], [OVERFLOW], []]] * 2
