"""Per-worker files stay unless their checkpoint is certainly gone."""

import errno
from pathlib import Path

import pytest
import torch

from lightning_slowmo.checkpoints.cleanup import Change, Cleanup
from tests.checkpoints.saving import fit, owners


@pytest.fixture
def deletion(tmp_path, monkeypatch):
    """Save ``last.ckpt``, and return the change that says that it was deleted."""
    monkeypatch.chdir(tmp_path)
    fit(lambda save, _: save("last.ckpt"), epochs=1)
    return Change(torch.load("last.ckpt")["slowmo"]["name"], Path("last.ckpt"), None)


def test_a_removal_spares_the_files_that_a_later_save_has_written_to_the_same_path(deletion):
    fit(lambda save, _: save("last.ckpt"), epochs=2)
    Cleanup(Path("next.ckpt"), changes=[deletion]).apply(rank=0, processes=1)
    assert len([*Path().glob(".slowmo/workers/last.ckpt.slowmo/*")]) == 2


@pytest.mark.parametrize(("code", "left"), [(errno.ENOENT, []), (errno.EIO, ["last.ckpt"])], ids=["gone", "failing"])
def test_a_node_removes_its_files_if_the_checkpoint_is_gone_and_not_if_the_disk_fails(
    deletion, code, left, monkeypatch
):
    lstat = Path.lstat

    def failing(path):
        if path == deletion.old:
            raise OSError(code, errno.errorcode[code])
        return lstat(path)

    monkeypatch.setattr(Path, "lstat", failing)
    Cleanup(Path("next.ckpt"), elsewhere=[deletion]).apply(rank=1, processes=2)
    assert owners() == left
