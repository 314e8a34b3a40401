"""Gossip's computed mixing time is that of its runs, and a run that is too short for it gets a warning with a cure."""

import math
import re
import warnings
from dataclasses import replace

import lightning as L
import pytest
import torch
from lightning.pytorch.demos.boring_classes import BoringModel
from torch import nn

import lightning_slowmo as ls
from lightning_slowmo import (
    PRESETS,
    Engine,
    Gossip,
    SignTopK,
    SimulatedStrategy,
    SlowMo,
    SQuARM,
    Threshold,
    Workers,
    together,
)
from lightning_slowmo.engine.monitors.mixing import mixing_time, warn_of_slow_mixing

SPARSE = replace(PRESETS["squarm_sgd"], sync_every=5, compressor=SignTopK(0.01))
RARELY = "mix too rarely"
SIZE = 1000


def distances(algorithm, size, steps):
    """Return the workers' distance from their mean after each step, relative to that of their only gradients.

    These form one wave around the ring, which is the difference that shrinks most slowly.
    """
    angles = 2 * math.pi * torch.arange(size, dtype=torch.float64) / size
    directions = torch.randn(2, SIZE, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    gradients = torch.stack([angles.cos(), angles.sin()], 1) @ directions

    def train(workers):
        p = nn.Parameter(torch.zeros(SIZE, dtype=torch.float64))
        optimizer, models = torch.optim.SGD([p], 1.0), []
        engine = Engine(algorithm, [optimizer], workers)
        for step in range(steps):
            p.grad = gradients[workers.rank] * (step == 0)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
            models.append(p.detach().clone())
        engine.finish()
        return torch.stack(models)

    models = torch.stack(together(Workers.simulated(size), train))
    return (models - models.mean(0)).norm(dim=(0, 2)) / gradients.norm()


@pytest.mark.parametrize(
    "algorithm",
    [
        PRESETS["dpsgd"],
        Gossip("ring", overlap=2),
        PRESETS["choco_sgd"],
        SQuARM(sync_every=1, compressor=SignTopK(0.3), consensus_step=0.15, trigger=Threshold()),
        replace(PRESETS["qprsgd_gossip"], sync_every=2),
        replace(PRESETS["noloco"], sync_every=4, outer_momentum=0.0),
        SlowMo(PRESETS["dpsgd"], average=False, slow_momentum=0.0),
    ],
    ids=["dpsgd", "overlap", "choco_sgd", "sparse", "qprsgd_gossip", "noloco", "slowmo without its average"],
)
def test_the_workers_distance_shrinks_by_a_factor_of_e_in_a_mixing_time(algorithm):
    time = mixing_time(algorithm, 10, [SIZE])
    times = 1.5 if isinstance(algorithm, SQuARM) else 6  # a biased compressor's error dominates later on
    steps = 4 * math.ceil(times * time / 4)  # whole periods
    assert -steps / distances(algorithm, 10, steps)[-1].log().item() == pytest.approx(time, rel=0.25)


def test_an_all_reduce_mixes_the_workers_at_once():
    assert mixing_time(PRESETS["slowmo_dpsgd"], 64) == 48
    assert mixing_time(PRESETS["sgp"], 64) == 1
    assert {mixing_time(PRESETS[name], 64) for name in ("slowmo", "lean", "qprsgd", "allreduce")} == {0}


def warning_for(algorithm, workers, steps):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        warn_of_slow_mixing(algorithm, workers, [SIZE], steps)
    return "".join(str(each.message) for each in caught)


@pytest.mark.parametrize(
    ("algorithm", "workers", "steps"),
    [
        (SPARSE, 8, 3120),
        (SPARSE, 32, math.inf),
        (replace(PRESETS["choco_sgd"], consensus_step=0.0), 4, 1000),
        *((PRESETS[name], 64, 1000) for name in ("dpsgd", "choco_sgd", "sparq_sgd", "squarm_sgd", "qprsgd_gossip")),
        (PRESETS["squarm_sgd"], 61, 1000),  # neither a torus nor a hypercube connects a prime number
        (PRESETS["noloco"], 16, 500),
        (SlowMo(PRESETS["dpsgd"], average=False), 64, 1000),
    ],
)
def test_the_setting_in_the_warning_cures_it(algorithm, workers, steps):
    (fix,) = re.findall(rf"{RARELY}.* Use (.*)\.$", warning_for(algorithm, workers, steps))
    public = {name: getattr(ls, name) for name in re.findall(r"(\w+)\(", fix)}
    cured = eval(f"replace(algorithm, {fix})", public | {"replace": replace, "algorithm": algorithm})
    assert not warning_for(cured, workers, steps)
    cured.bind(torch.optim.SGD([nn.Parameter(torch.zeros(SIZE))]), Workers.simulated(workers)[0])


@pytest.mark.parametrize("name", PRESETS)
def test_no_preset_warns_with_eight_workers_for_3000_steps_or_in_a_smoke_test(name):
    assert not warning_for(PRESETS[name], 8, 3000) + warning_for(PRESETS[name], 64, 20)


@pytest.mark.filterwarnings(f"error:.*{RARELY}")
@pytest.mark.parametrize(("algorithm", "workers", "steps"), [(SPARSE, 8, 3120), (PRESETS["dpsgd"], 64, 1000)])
def test_the_trainer_warns_before_its_first_step(algorithm, workers, steps):
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "limit_val_batches": 0}
    trainer = L.Trainer(strategy=SimulatedStrategy(algorithm, workers), devices=1, max_steps=steps, **quiet)
    with pytest.raises(UserWarning, match=f"The {workers} workers {RARELY}.* this run has {steps:,}"):
        trainer.fit(BoringModel(), torch.utils.data.DataLoader(torch.zeros(workers, 32)))
    assert trainer.global_step == 0
