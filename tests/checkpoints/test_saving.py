"""A kill or a failed write leaves the old or the new checkpoint whole, with its per-worker files."""

import errno
import os
import shutil
import time
import warnings
from contextlib import nullcontext
from pathlib import Path
from threading import Event
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO

from lightning_slowmo import SlowMo, SlowMoFabricStrategy, SlowMoStrategy, Workers
from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO
from lightning_slowmo.checkpoints.file_names import name_in
from lightning_slowmo.checkpoints.saving import Save
from lightning_slowmo.checkpoints.worker_files import worker_file, worker_folder
from lightning_slowmo.strategies.hooks import checkpoints as hooks
from tests.buckets import bucket
from tests.checkpoints.saving import INEXACT, LEFTOVERS, fit, weights
from tests.harness import busy, run_trainers
from tests.kills import killed_at_any_moment
from tests.runtime.low_bits import in_8_bits, needs_torchao
from tests.strategies.models import Regression, data, numbers, trainer

pytestmark = [
    pytest.mark.usefixtures("unknown_mounts"),
    pytest.mark.filterwarnings(f"error:{INEXACT}", f"error:{LEFTOVERS}"),
]


def last_in(folder):
    return [ModelCheckpoint(folder, "last", enable_version_counter=False)]


def kills_in_a_save(folder, copies, epoch, mount=nullcontext, **options):
    """Return what kills leave while a run that resumes or starts in a folder saves after its last epoch."""
    found = []

    def script(save, current):
        with mount(folder), killed_at_any_moment(folder, copies) if current == epoch else nullcontext([]) as left:
            save(folder / "last.ckpt")
            if io := options.get("io"):
                io._executor.submit(int).result(60 * busy())
        found.extend(left)

    fit(script, epochs=epoch + 1, **options)
    return found


def resumed_from(folder):
    """Return the epoch at which a run resumes from a folder's last checkpoint, and its final weights."""
    epochs = []
    fitting = fit(lambda _, epoch: epochs.append(epoch), resume="last", saving=last_in(folder))
    assert len(os.listdir(worker_folder(folder / "last.ckpt"))) == 2
    return epochs[0], weights(fitting)


@pytest.mark.parametrize("kind", ["disk", "asynchronous", "bucket"])
def test_every_state_of_an_overwritten_checkpoint_resumes_exactly(kind, tmp_path):
    options = {"asynchronous": {"io": AsyncCheckpointIO()}, "bucket": {"mount": bucket}}.get(kind, {})
    left = kills_in_a_save(tmp_path / "run", tmp_path / "kills", 1, **options)
    epochs, ends = zip(*map(resumed_from, left), strict=True)
    assert [*epochs] == sorted(epochs)
    assert epochs.count(1) > 2 < epochs.count(2)
    assert ends == (weights(fit()),) * len(left)


def test_a_second_kill_spares_the_checkpoint_that_the_first_has_left(tmp_path):
    first = kills_in_a_save(tmp_path / "run", tmp_path / "first", 1, mount=bucket)
    (folder,) = [each for each in first if (each / "last.ckpt").exists() and not (each / "last.ckpt").stat().st_size]
    left = kills_in_a_save(folder, tmp_path / "second", 2, mount=bucket, resume=folder / "last.ckpt")
    epochs, ends = zip(*map(resumed_from, left), strict=True)
    assert set(epochs) == {2, 3}
    assert ends == (weights(fit()),) * len(left)


def test_an_overwritten_checkpoint_at_a_url_resumes_exactly(tmp_path):
    path = f"memory://{tmp_path.name}/last.ckpt"
    whole = fit(lambda save, epoch: save(path) if epoch < 2 else None)
    assert weights(fit(resume=path)) == weights(whole)


class FillsTheDisk(TorchCheckpointIO):
    """A user's plugin that writes straight to the destination, and has no room for the second worker's file."""

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        if "rank1" not in str(path):
            return super().save_checkpoint(checkpoint, path)
        Path(path).write_bytes(b"the first bytes")
        raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize("wrap", [lambda io: io, AsyncCheckpointIO], ids=["at once", "asynchronous"])
def test_a_per_worker_file_that_cannot_be_written_leaves_no_part_and_the_run_goes_on(wrap, tmp_path):
    fit(saving=last_in(tmp_path), epochs=1)
    with pytest.warns(UserWarning, match=r"cannot be written .*No space left.* will resume from the averaged model"):
        fit(saving=last_in(tmp_path), resume="last", io=wrap(FillsTheDisk()))
    assert torch.load(tmp_path / "last.ckpt")["global_step"] == 8
    assert [*tmp_path.rglob("*.state")] == []


def without_the_first_nodes_folder(rank, top):
    """Let each rank be a node. On the second, the first one's relative folder is a file, so nobody can write there."""
    warnings.filterwarnings("error", INEXACT)
    (top / str(rank)).mkdir()
    os.chdir(top / str(rank))
    if rank:
        Path("first").touch()

    def train(root, resume=None, epochs=3):
        saving = ModelCheckpoint("first", "{step}")
        saving.setup = lambda *_, **__: setattr(saving, "dirpath", "first")
        fitting = trainer(
            2,
            SlowMoStrategy(SlowMo(sync_every=3)),
            max_epochs=epochs,
            callbacks=saving,
            enable_checkpointing=True,
            default_root_dir=root,
        )
        fitting.fit(module := Regression(adam=True), data(rank, 16), ckpt_path=resume)
        return numbers(module)

    train("home", epochs=2)
    assert len([*Path("home" if rank else "first").rglob("*.state")]) == 1  # that of step 4 has been removed
    if rank:
        shutil.copy(top / "0/first/step=8.ckpt", "copy.ckpt")
    resumed = train("home", "copy.ckpt" if rank else "first/step=8.ckpt")
    with pytest.warns(UserWarning, match="cannot be written") if rank == 0 else nullcontext():
        assert train("first") == resumed

    fabric = Fabric(accelerator="cpu", devices=2, strategy="slowmo")
    fabric.launch()
    model, optimizer = fabric.setup(model := torch.nn.Linear(4, 1), torch.optim.Adam(model.parameters()))
    fabric.save(path := f"{'own' if rank else 'first'}/a.ckpt", state := {"model": model, "optimizer": optimizer})
    if rank:
        shutil.copy(top / "0/first/a.ckpt", path)
    fabric.load(path, state)


@pytest.mark.processes
def test_a_node_that_cannot_write_beside_the_checkpoint_keeps_its_files_in_its_own_folder_or_warns(tmp_path):
    run_trainers(2, without_the_first_nodes_folder, tmp_path)


@pytest.mark.parametrize("stored", [torch.clone, pytest.param(in_8_bits, marks=needs_torchao)], ids=["plain", "packed"])
def test_an_asynchronous_plugin_writes_the_state_as_it_was_at_the_save(tmp_path, stored):
    has_trained_on, values = Event(), stored(torch.ones(4))

    class Late(TorchCheckpointIO):
        def save_checkpoint(self, *arguments):
            has_trained_on.wait(20 * busy())
            super().save_checkpoint(*arguments)

    plugin = AsyncCheckpointIO(Late())
    Save(Workers(), tmp_path / "last.ckpt", plugin, 0).add(0, {"weights": values})
    values.copy_(torch.zeros(4))
    has_trained_on.set()
    plugin.teardown()
    assert torch.load(worker_file(tmp_path / "last.ckpt", 0))["weights"].dequantize().tolist() == [1] * 4


def test_a_save_replaces_a_link_to_the_folder_of_another_checkpoint_and_leaves_its_files(tmp_path):
    best, last = tmp_path / "best.ckpt", tmp_path / "last.ckpt"
    Save(Workers(), best, StreamingCheckpointIO(), 0).add(0, {"step": 1})
    os.symlink(worker_folder(best), worker_folder(last))
    save = Save(Workers(), last, StreamingCheckpointIO(), 0)
    save.add(0, {"step": 2})
    save.commit(lambda: None)
    assert [torch.load(worker_file(path, 0))["step"] for path in (best, last)] == [1, 2]


class SlowSecondRank(StreamingCheckpointIO):
    """Counts the ranks that have their per-worker files whenever a main file is about to be replaced, and after."""

    def __init__(self):
        self.counts = []

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        if str(path).endswith(".state"):
            time.sleep(0.2 * dist.get_rank())
            super().save_checkpoint(checkpoint, path)
            return
        time.sleep(0.1)  # for the other rank to remove a file too early
        names = [name_in(file) for file in Path(worker_folder(path)).glob("*.state")]
        self.counts.append((names.count(name_in(Path(path))), names.count(checkpoint["slowmo"]["name"])))
        super().save_checkpoint(checkpoint, path)


def overwrite_in_each_loop(rank, folder):
    plugins = {name: SlowSecondRank() for name in ("trainer", "asynchronous", "fabric")}
    for name, wrap in (("asynchronous", AsyncCheckpointIO), ("trainer", lambda io: io)):
        strategy = SlowMoStrategy(SlowMo(sync_every=3), checkpoint_io=wrap(plugins[name]))
        fitting = trainer(2, strategy, max_epochs=2, callbacks=last_in(folder / name), enable_checkpointing=True)
        fitting.fit(Regression(adam=True), data(rank, 40))
    fitting.save_checkpoint(folder / "trainer/last.ckpt")

    fabric = Fabric(accelerator="cpu", devices=2, strategy=SlowMoFabricStrategy(checkpoint_io=plugins["fabric"]))
    fabric.launch()
    model = torch.nn.Linear(4, 1)
    model, optimizer = fabric.setup(model, torch.optim.Adam(model.parameters()))
    for _ in range(2):
        fabric.backward(model(torch.randn(2, 4)).sum())
        optimizer.step()
        fabric.save(folder / "fabric/last.ckpt", {"model": model, "optimizer": optimizer})

    with patch.object(hooks, "LONE_SAVE_SECONDS", 0.1):
        deadline = time.monotonic() + 30 * busy()
        while rank and not (folder / "alone.ckpt").exists():
            assert time.monotonic() < deadline, "rank 0 has not saved by itself"
            time.sleep(0.01)
        fitting.strategy.checkpoint_io = StreamingCheckpointIO()
        fitting.save_checkpoint(folder / "alone.ckpt")
    return {name: plugin.counts for name, plugin in plugins.items()}


@pytest.mark.processes
def test_the_main_file_is_replaced_while_all_ranks_have_the_old_and_the_new_files(tmp_path):
    counts, _ = run_trainers(2, overwrite_in_each_loop, tmp_path)
    twice = [(0, 2), (2, 2)]
    assert counts == {"trainer": [*twice, (4, 4)], "asynchronous": twice, "fabric": twice}  # (4, 4): the same name
    for name in counts:
        assert len(os.listdir(worker_folder(tmp_path / name / "last.ckpt"))) == 2
