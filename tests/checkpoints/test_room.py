"""On a full disk, per-worker files give way to the main file."""

import errno
import os
import shutil
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch.plugins import AsyncCheckpointIO

from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO
from tests.checkpoints.saving import fit


class SmallDisk(StreamingCheckpointIO):
    """Writes to a folder that holds a number of bytes, which :meth:`leave` sets."""

    def __init__(self, folder):
        self.folder, self.capacity = folder, 10**9

    def free(self):
        return self.capacity - size_of(self.folder)

    def leave(self, room):
        self.capacity = size_of(self.folder) + room

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint(checkpoint, aside := self.folder.with_name("aside"))
        if aside.stat().st_size > self.free():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().save_checkpoint(checkpoint, path)


def size_of(folder):
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def with_worker_files(folder):
    return sorted({file.parent.name[0] for file in folder.rglob("*.state")})


@pytest.fixture
def disk(tmp_path, monkeypatch):
    disk = SmallDisk(tmp_path / "disk")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=disk.free()))
    return disk


def save_thrice(disk, io, last, room):
    """Save a, b and then a third checkpoint, with the room that a function gives for the sizes of b's files."""

    def script(save, epoch):
        if epoch == 2:
            if io is not disk:
                io._executor.submit(int).result()
            disk.leave(room(Path(disk.folder, "b.ckpt").stat().st_size, size_of(disk.folder / ".slowmo") // 2))
        save(disk.folder / f"{['a', 'b', last][epoch]}.ckpt")

    fit(script, io=io, epochs=3)


@pytest.mark.parametrize("wrap", [lambda io: io, AsyncCheckpointIO], ids=["at once", "asynchronous"])
@pytest.mark.parametrize(
    ("last", "room", "keepers"),
    [
        ("c", lambda main, workers: workers + main // 2, ["a", "b"]),
        ("c", lambda main, workers: main // 2, ["b"]),
        ("b", lambda main, workers: main // 2, ["a"]),
    ],
    ids=["the new files", "the oldest", "the replaced"],
)
@pytest.mark.filterwarnings("ignore:The per-worker state cannot be written")
def test_as_few_per_worker_files_give_way_as_the_main_file_needs(disk, wrap, last, room, keepers):
    with pytest.warns(UserWarning, match="too full .* give way"):
        save_thrice(disk, wrap(disk), last, room)
    assert torch.load(disk.folder / f"{last}.ckpt")["global_step"] == 6
    assert with_worker_files(disk.folder) == keepers


@pytest.mark.filterwarnings("ignore:The per-worker state cannot be written")
@pytest.mark.parametrize("fits", [True, False])
def test_earlier_files_stay_if_there_is_room_or_if_they_would_not_make_enough(disk, fits):
    with nullcontext() if fits else pytest.raises(OSError, match="No space left"):
        save_thrice(disk, disk, "c", lambda main, workers: 2 * (main + workers) if fits else -2 * workers)
    assert with_worker_files(disk.folder) == (["a", "b", "c"] if fits else ["a", "b"])


@pytest.mark.filterwarnings("ignore:The per-worker state cannot be written", "ignore:The disk is too full")
@pytest.mark.parametrize(
    ("folder", "is_overwritten", "keepers"),
    [("branch", False, ["a"]), ("first", False, ["b"]), ("first", True, ["a"])],
    ids=["another folder", "the same folder", "overwritten by another run"],
)
def test_the_files_of_a_resumed_run_give_way_only_in_this_jobs_folder(disk, folder, is_overwritten, keepers):
    first = disk.folder / "first/a.ckpt"
    fit(lambda save, _: save(first), io=disk, epochs=1)

    def script(save, epoch):
        if epoch == 1 and is_overwritten:
            fit(lambda save, _: save(first), io=disk, epochs=2)
        if epoch == 2:
            disk.leave(first.stat().st_size // 2)
        save(disk.folder / folder / f"{'abc'[epoch]}.ckpt")

    fit(script, first, io=disk, epochs=3)
    assert with_worker_files(disk.folder) == keepers
