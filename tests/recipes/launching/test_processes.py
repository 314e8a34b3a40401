"""The default folder of a run: its own, and the same on all of its ranks."""

from datetime import datetime
from itertools import count
from types import SimpleNamespace

import pytest

from recipes.configuration.tables import compose_train
from recipes.training.ranks import name_launch


@pytest.fixture(autouse=True)
def one_second(monkeypatch):
    """Let all readings of Hydra's clock fall into the same second."""
    ticks = count()
    clock = SimpleNamespace(now=lambda: datetime(2025, 1, 31, 12, 0, 0, next(ticks)))
    monkeypatch.setattr("hydra.core.utils.datetime", clock)


def default_folder(kind):
    name_launch()
    return compose_train([]).hydra[kind].dir


@pytest.mark.parametrize("kind", ["run", "sweep"])
def test_commands_that_start_in_the_same_second_get_their_own_folders(kind):
    first, second = default_folder(kind), default_folder(kind)
    assert "/2025-01-31/12-00-00" in first
    assert first != second


@pytest.mark.parametrize(
    ("rank", "launch"), [("LOCAL_RANK", "MASTER_PORT"), ("SLURM_PROCID", "SLURM_STEP_ID")], ids=["torchrun", "srun"]
)
def test_the_ranks_of_one_launch_share_a_folder(rank, launch, monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    folders = []
    for values in ("01", "11", "02"):
        for name, value in zip((rank, launch), values, strict=True):
            monkeypatch.setenv(name, value)
        folders.append(default_folder("run"))
    assert folders[0] == folders[1] != folders[2]
