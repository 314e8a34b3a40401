"""The real Trainer on several pretend GPUs, with streams and NCCL: it validates, saves and resumes as on CPUs."""

import os

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.environments import LightningEnvironment

from benchmarks.emulated_gpu.device import CARD, PretendAccelerator
from lightning_slowmo import SlowMoStrategy
from tests.gpu.emulated_trainer import Scaling, emulated_gpu_with_nccl
from tests.harness import run_trainers
from tests.on_workers import timeout
from tests.strategies.models import Regression, data, distance, numbers, trainer

CASES = {
    "slowmo with a gradient scaler": (1, {"algorithm": "slowmo"}),
    "slowmo over gloo": (1, {"algorithm": "slowmo", "process_group_backend": "gloo"}),
    "slowmo_osgp": (1, {"algorithm": "slowmo_osgp"}),
    "lean on 2 x 2": (2, {"algorithm": "lean", "processes_per_worker": "all"}),
}
"""The number of GPUs on each of two nodes, and the options of the strategy."""


class Model(Regression):
    """Keeps its validation losses. With a scaler, a gradient of rank 1 overflows."""

    def __init__(self):
        super().__init__(momentum=0.5, batch_norm=True)
        self.losses, self.devices = [], set()

    def training_step(self, batch, batch_idx):
        self.devices.add(batch[0].device.type)
        overflows = self.trainer.scaler and (self.global_rank, self.global_step) == (1, 2)
        return self.loss(batch) * (torch.inf if overflows else 1)

    def on_validation_epoch_end(self):
        self.losses.append(float(self.trainer.callback_metrics["loss"]))

    def validation_step(self, batch, batch_idx):
        self.log("loss", self.loss(batch), sync_dist=True)


def fit(rank, case, accelerator, folder, resume=None):
    """Train for two epochs of five steps, which end between two syncs."""
    (devices, options), module = CASES[case], Model()
    strategy = SlowMoStrategy(sync_every=4, timeout=timeout(), **options)
    plugins = [LightningEnvironment(), *([Scaling()] if "scaler" in case else [])]
    saving = {"callbacks": ModelCheckpoint(folder, "{step}", save_top_k=-1), "enable_checkpointing": True}
    fitting = trainer(devices, strategy, accelerator=accelerator, num_nodes=2, plugins=plugins, **saving)
    fitting.fit(module, data(rank, 20), data(9, 8), ckpt_path=resume)
    return module


def fit_on_gpus_and_cpus(rank, case, folder):
    devices = CASES[case][0]
    os.environ |= {"GROUP_RANK": str(rank // devices), "LOCAL_RANK": str(rank % devices)}
    with emulated_gpu_with_nccl() as (card, nccl):
        whole = fit(rank, case, PretendAccelerator(), folder / "whole")
        resumed = fit(rank, case, PretendAccelerator(), folder / "resumed", folder / "whole/step=5.ckpt")
        assert dist.group.WORLD.bound_device_id == CARD
    assert (whole.devices, card.races, card.contexts, nccl.in_flight) == ({"cuda"}, [], {CARD}, set())
    assert bool(nccl.groups) == bool(nccl.launched) == ("gloo" not in case)
    assert (numbers(resumed), resumed.losses[-1]) == (numbers(whole), whole.losses[-1])
    on_cpu = fit(rank, case, "cpu", folder / "cpu")
    assert distance(numbers(whole), numbers(on_cpu)) < 1e-5
    assert whole.losses == pytest.approx(on_cpu.losses, abs=1e-5)
    return numbers(whole)


@pytest.mark.processes
@pytest.mark.parametrize("case", CASES)
def test_a_trainer_validates_saves_and_resumes_without_a_race_and_with_the_results_of_cpus(case, tmp_path):
    first, *others = run_trainers(2 * CASES[case][0], fit_on_gpus_and_cpus, case, tmp_path)
    assert all(other == first for other in others)
