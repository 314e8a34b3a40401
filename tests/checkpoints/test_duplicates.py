"""A checkpoint of ``lean`` has no tensor twice, and the sizes that the manual gives."""

from pathlib import Path

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader

from lightning_slowmo import SimulatedStrategy
from lightning_slowmo.checkpoints.worker_files import worker_file
from tests.checkpoints.saving import INEXACT
from tests.strategies.models import Regression, numbers, trainer

pytestmark = pytest.mark.filterwarnings(f"error:{INEXACT}")

WIDTH, STEPS = 256, 16


class Wide(Regression):
    def __init__(self):
        super().__init__(lr=1e-3, adam=True)
        torch.manual_seed(0)
        self.net = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(12)))

    def training_step(self, batch, _):
        return (self.net(batch) - batch).square().mean()


def fit(folder, resume=None):
    """Train epochs of one step, and save at a sync, between two, and after the fit."""

    def save(fitting, _):
        if fitting.global_step in (12, 13) and not resume:
            fitting.save_checkpoint(folder / f"{fitting.global_step}.ckpt")

    strategy, callback = SimulatedStrategy("lean", workers=2), LambdaCallback(on_train_epoch_end=save)
    fitting = trainer(1, strategy, max_epochs=STEPS, callbacks=callback, use_distributed_sampler=True)
    batches = DataLoader(torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(0)), 4)
    fitting.fit(Wide(), batches, ckpt_path=resume)
    fitting.save_checkpoint(folder / "end.ckpt")
    return numbers(fitting.lightning_module)


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("saved")
    return folder, fit(folder)


@pytest.mark.parametrize(
    ("name", "copies"), [("12", [4.33, 3, 5]), ("13", [4.33, 3.33, 5.33]), ("end", [4, 2, 4])], ids=str
)
def test_the_files_hold_so_many_copies_of_the_model(saved, name, copies):
    main, model = saved[0] / f"{name}.ckpt", sum(p.nbytes for p in Wide().parameters())
    files = main, *(Path(worker_file(main, rank)) for rank in (0, 1))
    assert [file.stat().st_size / model for file in files] == pytest.approx(copies, abs=0.04)


@pytest.mark.parametrize("name", ["12", "13"])
def test_the_resume_is_exact(saved, name, tmp_path):
    folder, whole = saved
    assert fit(tmp_path, folder / f"{name}.ckpt") == whole
