"""The recipes' Muon: its step, which parameters take it, and the runs that select it."""

from copy import deepcopy

import pytest
import torch
from omegaconf import OmegaConf
from torch import nn

from recipes.configuration.composition import settings_of
from recipes.configuration.inner_optimizer import MUON
from recipes.configuration.targets import check_targets
from recipes.storage.record import Record
from recipes.training import job
from recipes.training.muon import Muon
from tests.recipes.small_runs import configuration, run_all


def test_hidden_matrices_step_along_their_polar_factor_and_the_rest_as_with_adamw():
    torch.manual_seed(0)
    net = nn.Sequential(nn.Conv2d(2, 3, 2), nn.Conv2d(3, 4, 2), nn.Linear(4, 6), nn.Linear(6, 2)).double()
    expected = deepcopy(net)
    momenta = {layer.weight: 0 for layer in expected[1:3]}
    adamw = torch.optim.AdamW([p for p in expected.parameters() if p not in momenta], 0.1, (0.9, 0.95), 1e-8, 0.2)
    muon = Muon(net.to(memory_format=torch.channels_last).parameters(), lr=0.1, weight_decay=0.2, momentum=0.8)
    for _ in range(3):
        for p, other in zip(net.parameters(), expected.parameters(), strict=True):
            p.grad = other.grad = torch.randn_like(p)
        muon.step()
        adamw.step()
        for p in momenta:
            momenta[p] = 0.8 * momenta[p] + p.grad
            u, _, v = torch.linalg.svd((p.grad + 0.8 * momenta[p]).flatten(1), full_matrices=False)
            p.data = 0.98 * p.data - 0.1 * 0.2 * max(len(u), v.shape[1]) ** 0.5 * (u @ v).view_as(p)
    torch.testing.assert_close(net.state_dict(), expected.state_dict())


def test_a_momentum_of_one_is_refused():
    with pytest.raises(ValueError, match=r"in \[0, 1\), got .*momentum=1"):
        Muon(nn.Linear(2, 2).parameters(), momentum=1)


def test_muon_trains_the_matrices_of_a_gpts_blocks_and_not_its_embeddings(tmp_path, monkeypatch):
    monkeypatch.setattr("recipes.text.gpt.scheduled", lambda trainer, optimizer, schedule: optimizer)
    model, _ = job.build(configuration(tmp_path, ["experiment=text/ddp", "optimizer=muon"]))
    model.trainer = object()
    hidden, rest = model.configure_optimizers().param_groups
    assert set(hidden["params"]) == {p for p in model.network.blocks.parameters() if p.dim() == 2}
    assert (hidden["orthogonalize"], rest["orthogonalize"]) == (True, False)


@pytest.mark.parametrize(
    ("words", "target", "rate"),
    [
        ("experiment=cifar10/local_sgd strategy=muloco", MUON, 5e-3),
        ("experiment=text/ddp strategy=muloco optimizer.lr=0.02", MUON, 0.02),
        ("experiment=digits/ddp optimizer=muon", MUON, 5e-3),
        ("experiment=digits/ddp strategy=muloco optimizer=sgd", "torch.optim.SGD", 0.1),
        ("experiment=digits/ddp strategy=diloco", "torch.optim.SGD", 0.1),
    ],
)
def test_muloco_selects_muon_with_its_own_rate_unless_the_user_chooses(words, target, rate):
    found = settings_of(words.split())
    assert (found["optimizer._target_"], found["optimizer.lr"]) == (target, rate)


def test_a_simulated_run_of_muloco_learns_and_resumes_to_the_same_loss(tmp_path):
    words = ["experiment=digits/ddp", "strategy=muloco", "trainer=simulated", "trainer.workers=2", "schedule=constant"]
    words += ["callbacks=checkpoint", "strategy.algorithm.sync_every=3", "+trainer.limit_train_batches=12"]

    def run(name, *more):
        return job.run(configuration(tmp_path / name, [*words, *more]))

    whole = run("whole", "trainer.max_epochs=2")
    run("half", "trainer.max_epochs=1")
    resumed = run("resumed", "trainer.max_epochs=2", f"ckpt_path='{tmp_path}/half/checkpoints/last.ckpt'")
    assert whole.metrics["test/accuracy"] > 50
    assert resumed.metrics["test/loss"] == whole.metrics["test/loss"]
    check_targets({"optimizer": OmegaConf.to_container(configuration(tmp_path, words).optimizer)})


@pytest.mark.processes
def test_a_sharded_gpt_trains_as_a_whole_one(tmp_path):
    short = ["optimizer=muon", "trainer.devices=2", "trainer.max_epochs=1", "+trainer.limit_train_batches=6"]
    sharded = ["experiment=text/slowmo_fsdp", "strategy.workers=1", "strategy.algorithm.slow_momentum=0"]
    run_all({tmp_path / "whole": ["experiment=text/ddp", *short], tmp_path / "sharded": [*sharded, *short]})
    losses = [Record.read(tmp_path / name).value for name in ("whole", "sharded")]
    assert losses[0] == pytest.approx(losses[1], rel=1e-4)
