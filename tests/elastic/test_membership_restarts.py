"""What the guide's recipe for a restart of all machines does with a worker's checkpoint."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from pathlib import Path
from threading import Event

import lightning as L
import pytest
import torch
from torch.utils.data import DataLoader

from benchmarks.hosts.processes import busy
from lightning_slowmo import Elastic, SlowMoStrategy, SyncError, local_steps
from tests.elastic.servers import rendezvous

GUIDE = (Path(__file__).parents[2] / "docs/how-to/elastic.md").read_text(encoding="utf-8")
(RECIPE,) = re.findall(r"```python\n(.*?)```", GUIDE.partition("## Resume after all machines restart")[2], re.S)


class PowerCut(Exception):
    pass


class Model(L.LightningModule):
    def __init__(self, batches=0):
        super().__init__()
        self.layer, self.batches, self.steps = torch.nn.Linear(2, 1), batches, []

    def training_step(self, x):
        if len(self.steps) == self.batches:
            raise PowerCut
        self.steps.append(self.global_step)
        return self.layer(x).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def follow_the_guide(address, model):
    strategy = SlowMoStrategy("slowmo", elastic=Elastic("{}:{}".format(*address), grace=5 * busy()))
    exec(RECIPE, {"L": L, "strategy": strategy, "model": model, "loader": DataLoader(torch.ones(1000, 2))})


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """The checkpoint that a worker has left at step 400, in the working directory. No test replaces it."""
    with chdir(folder := tmp_path_factory.mktemp("worker")):
        with rendezvous(settled=True) as address, pytest.raises(PowerCut):
            follow_the_guide(address, Model(batches=410))
        yield folder / "checkpoints/last.ckpt"


def test_the_same_command_resumes(saved):
    model = Model(batches=3)
    with rendezvous(settled=True) as address, pytest.raises(PowerCut):
        follow_the_guide(address, model)
    assert model.steps == [400, 401, 402]


def test_a_fresh_run_that_was_first_does_not_replace_the_checkpoint(saved):
    before, established, refused = saved.read_bytes(), Event(), Event()

    def train_afresh():
        model = Model()
        optimizer = model.configure_optimizers()
        with local_steps(model, optimizer, "slowmo", Elastic("{}:{}".format(*address), grace=5 * busy())):
            for step in range(380):
                model.layer(torch.ones(2)).sum().backward()
                optimizer.step()
                if step > 120:
                    established.set()
                    if refused.wait(0.05 * busy()):
                        break

    with rendezvous(settled=True) as address, ThreadPoolExecutor(1) as pool:
        fresh = pool.submit(train_afresh)
        assert established.wait(60 * busy())
        try:
            with pytest.raises(SyncError, match="brings a state of 400 steps"):
                follow_the_guide(address, Model(batches=200))
        finally:
            refused.set()
        fresh.result(60 * busy())
    assert saved.read_bytes() == before
