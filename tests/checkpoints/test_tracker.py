"""The per-worker files follow the checkpoints that a script deletes or renames by itself."""

import logging
import os
import random
import shutil
import subprocess
import threading
import warnings
from itertools import product
from pathlib import Path

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO
from lightning_utilities.core import rank_zero

from lightning_slowmo import SimulatedStrategy, SlowMo, SlowMoCallback, SlowMoFabricStrategy
from lightning_slowmo.checkpoints import search as checkpoint_search
from lightning_slowmo.checkpoints import worker_files
from lightning_slowmo.checkpoints.worker_files import worker_folder
from tests.checkpoints.saving import INEXACT, LEFTOVERS, fit, owners, weights
from tests.harness import busy, run_trainers
from tests.strategies import sharded_fits
from tests.strategies.models import Regression, data, numbers, trainer

pytestmark = pytest.mark.filterwarnings(f"error:{INEXACT}", f"error:{LEFTOVERS}")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(("seed", "asynchronous"), [(0, False), (4, True)])
def test_after_random_renames_and_deletions_exactly_the_remaining_checkpoints_have_files(seed, asynchronous):
    draw, names = random.Random(seed), [f"{letter}.ckpt" for letter in "abcde"]
    io = AsyncCheckpointIO() if asynchronous else None

    def remaining():
        return [name for name in names if os.path.exists(name)]

    def script(save, epoch):
        for _ in range(draw.randrange(4)):
            if remaining() and draw.random() < 0.15:
                os.remove(draw.choice(remaining()))
            elif remaining():
                free = [name for name in names if name not in remaining()]
                os.replace(draw.choice(remaining()), draw.choice(names + 4 * free))
        save(draw.choice(names))
        if io:
            io._executor.submit(int).result(60 * busy())
        assert owners() == remaining()
        for name in remaining():
            saved = [torch.load(file)["name"] for file in Path(worker_folder(name)).iterdir()]
            assert saved == [torch.load(name)["slowmo"]["name"]] * 2

    fit(script, io=io, epochs=16, keep_vanished_checkpoints=0)


@pytest.mark.core
def test_fewer_processes_remove_the_files_of_all_that_saved_a_checkpoint():
    saving = trainer(1, SimulatedStrategy(SlowMo(sync_every=5), workers=5), max_steps=2)
    saving.fit(Regression(), data(0, 40))
    saving.save_checkpoint("five.ckpt")
    left = []
    for rank in range(2):
        worker_files.remove("five.ckpt", TorchCheckpointIO(), rank, processes=2)
        left.append(sorted(file.name for file in Path().glob(".slowmo/workers/*/*")))
    assert left == [["rank1.state", "rank3.state"], []]


def test_rotated_checkpoints_resume_exactly_before_and_after_their_files_have_followed():
    def script(save, epoch):
        if epoch < 3:
            save("new.tmp")
            if epoch:
                os.replace("last.ckpt", "previous.ckpt")
            os.replace("new.tmp", "last.ckpt")

    whole = fit(script)
    assert weights(fit(resume="last.ckpt")) == weights(fit(resume="previous.ckpt")) == weights(whole)
    whole.save_checkpoint("new.tmp")  # after the fit, which writes the main file first
    assert owners() == ["last.ckpt", "new.tmp", "previous.ckpt"]
    assert weights(fit(resume="last.ckpt")) == weights(fit(resume="previous.ckpt")) == weights(whole)


def test_a_checkpoint_that_is_renamed_to_escape_save_top_k_keeps_its_files():
    def script(_, epoch):
        if epoch == 1:
            os.rename("epoch=0.ckpt", "kept.ckpt")

    whole = fit(script, saving=[ModelCheckpoint(".", "{epoch}", save_last=True)])
    assert owners() == ["epoch=3.ckpt", "kept.ckpt", "last.ckpt"]
    assert weights(fit(resume="kept.ckpt")) == weights(whole)


def test_files_of_an_earlier_run_follow_a_rename_and_outlast_a_deletion_with_one_warning():
    whole = fit(lambda save, epoch: save(f"{epoch}.ckpt"))
    os.rename("0.ckpt", "first.ckpt")
    os.remove("1.ckpt")
    size = sum(file.stat().st_size for file in Path(worker_folder("1.ckpt")).iterdir())
    with pytest.warns(UserWarning, match=f"{size / 1e6:.3g} MB .*1.ckpt.slowmo. They stay") as caught:
        fit(lambda save, _: save("0.ckpt"))
    assert sum("They stay" in str(each.message) for each in caught) == 1
    assert owners() == ["0.ckpt", "1.ckpt", "2.ckpt", "3.ckpt", "first.ckpt"]
    assert weights(fit(resume="first.ckpt")) == weights(whole)


def test_a_checkpoint_that_is_copied_with_its_folder_resumes_exactly_elsewhere():
    whole = fit(lambda save, epoch: save(f"run/{epoch}.ckpt"))
    shutil.copytree("run/.slowmo/workers/1.ckpt.slowmo", "copy/.slowmo/workers/1.ckpt.slowmo")
    shutil.copy("run/1.ckpt", "copy/best.ckpt")
    assert weights(fit(resume="copy/best.ckpt")) == weights(whole)


def shell(command):
    subprocess.run(command, shell=True, check=True)


KEEPING = {
    "a copy": ("cp run/1.ckpt run/kept.ckpt", "run/kept.ckpt"),
    "a hard link": ("ln run/1.ckpt run/kept.ckpt", "run/kept.ckpt"),
    "a rename that leaves a link": ("mv run/1.ckpt run/kept.ckpt && ln -s kept.ckpt run/1.ckpt", "run/kept.ckpt"),
    "a copy in a subfolder": ("mkdir -p run/a/b && cp run/1.ckpt run/a/b", "run/a/b/1.ckpt"),
    "a move to a subfolder": ("mkdir run/a && mv run/1.ckpt run/a", "run/a/1.ckpt"),
    "a link to another disk": ("cp run/1.ckpt disk.ckpt && ln -s ../disk.ckpt run/kept.ckpt", "run/kept.ckpt"),
    "a link to that link": ("cp run/1.ckpt a.ckpt && ln -s ../a.ckpt run/b.ckpt && ln -s run/b.ckpt c.ckpt", "c.ckpt"),
}

REMOVERS = "save_top_k", "the script", "the next save"
REMOVALS = [
    *product(["a copy", "a copy in a subfolder"], REMOVERS),
    *product(["a rename that leaves a link", "a move to a subfolder"], ["save_top_k", "the next save"]),
    *product(["a link to another disk"], ["save_top_k", "the next save"]),
    ("a link to that link", "the script"),
    ("a hard link", "the next save"),
]
"""Each remover meets a copy, a subfolder and a link. A hard link differs from a copy only if it is overwritten."""


@pytest.mark.parametrize(("name", "remover"), REMOVALS)
def test_a_checkpoint_under_its_folder_resumes_exactly_whoever_removes_the_original(name, remover):
    command, kept = KEEPING[name]

    def script(save, epoch):
        if epoch == 2:
            shell(command + "; rm -f run/1.ckpt" * (remover == "the script"))
        if remover != "save_top_k":
            save("run/1.ckpt" if remover == "the next save" else f"run/{epoch}.ckpt")

    saving = [ModelCheckpoint("run", "{epoch}", auto_insert_metric_name=False)] * (remover == "save_top_k")
    whole = fit(script, saving=saving, keep_vanished_checkpoints=0)
    assert weights(fit(resume=kept)) == weights(whole)


def test_the_files_go_with_the_last_copy():
    def script(_, epoch):
        shell({1: "mkdir run/a && cp run/epoch=0.ckpt run/a", 3: "rm -r run/a"}.get(epoch, "true"))
        assert ("epoch=0.ckpt" in owners("run")) == (epoch in (1, 2, 3))

    fit(script, epochs=5, saving=[ModelCheckpoint("run", "{epoch}")], keep_vanished_checkpoints=0)
    assert owners("run") == ["epoch=4.ckpt"]


@pytest.mark.parametrize(
    ("path", "options", "kept"),
    [
        ("run/{}.ckpt", {}, [2, 3, 4]),
        ("run/last.ckpt", {}, [2, 3, 4]),
        ("run/last.ckpt", {"keep_vanished_checkpoints": None}, range(5)),
    ],
)
def test_the_last_vanished_checkpoints_keep_their_files_and_older_removals_are_logged(
    path, options, kept, caplog, monkeypatch
):
    def script(save, epoch):
        save(path.format(epoch))
        shell(f"gzip -c {path.format(epoch)} > {epoch}.gz && rm {path.format(epoch)}")

    monkeypatch.setattr(rank_zero, "log", logging.getLogger(__name__))  # else that of the last Lightning imported
    with caplog.at_level("INFO", __name__):
        whole = fit(script, epochs=6, **options)
    assert len(owners("run")) == len(kept) + 1
    assert sum("keep_vanished_checkpoints=None keeps all" in text for text in caplog.messages) == 5 - len(kept)
    shell(f"gunzip -c {kept[0]}.gz > run/back.ckpt")
    assert weights(fit(resume="run/back.ckpt", epochs=6)) == weights(whole)


def test_a_checkpoint_that_is_moved_away_before_save_top_k_removes_it_has_vanished():
    def script(_, epoch):
        shell("mv run/epoch=0.ckpt away.ckpt" if epoch == 1 else "true")

    whole = fit(script, saving=[ModelCheckpoint("run", "{epoch}")])
    assert owners("run") == ["epoch=0.ckpt", "epoch=3.ckpt"]
    os.rename("away.ckpt", "run/back.ckpt")
    assert weights(fit(resume="run/back.ckpt")) == weights(whole)


def test_a_search_that_ends_in_a_large_folder_proves_no_deletion(monkeypatch):
    monkeypatch.setattr(checkpoint_search, "MOST_ENTRIES", 2)
    shell("mkdir -p run/data && touch run/data/a run/data/b run/data/c")
    fit(saving=[ModelCheckpoint("run", "{epoch}")], keep_vanished_checkpoints=1)
    assert owners("run") == [f"epoch={epoch}.ckpt" for epoch in (1, 2, 3)]


def test_a_negative_number_of_kept_checkpoints_is_refused():
    with pytest.raises(ValueError, match="keep_vanished_checkpoints"):
        SimulatedStrategy(workers=2, keep_vanished_checkpoints=-1)


class Uploads(TorchCheckpointIO):
    """Keeps the main files in another place."""

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint(checkpoint, f"remote/{path}" if str(path).endswith(".ckpt") else path)


def test_files_stay_if_a_plugin_stores_the_main_file_elsewhere():
    with pytest.warns(UserWarning, match=LEFTOVERS):
        fit(lambda save, epoch: save(f"run/{epoch}.ckpt"), io=Uploads())
    assert owners("run") == sorted(os.listdir("remote/run")) == [f"{epoch}.ckpt" for epoch in range(4)]


def test_files_stay_while_the_main_file_is_in_flight():
    started, released = threading.Event(), threading.Event()

    class Stalls(TorchCheckpointIO):
        def save_checkpoint(self, checkpoint, path, storage_options=None):
            if str(path).endswith(".ckpt"):
                started.set()
                assert released.wait(60 * busy())
            super().save_checkpoint(checkpoint, path)

    def script(save, epoch):
        save(f"{epoch}.ckpt")
        assert started.wait(60 * busy())
        if epoch == 3:
            released.set()

    with warnings.catch_warnings(record=True) as caught:  # an error would stay in the plugin's thread
        warnings.filterwarnings("always", LEFTOVERS)
        whole = fit(script, io=AsyncCheckpointIO(Stalls()))
    assert not [each for each in caught if "per-worker" in str(each.message)]
    assert weights(fit(resume="0.ckpt")) == weights(whole)


def loop_with_fabric(rank, disks):
    warnings.filterwarnings("error", f"{INEXACT}|{LEFTOVERS}")
    fabric = Fabric(accelerator="cpu", devices=2, strategy=SlowMoFabricStrategy(keep_vanished_checkpoints=0))
    fabric.launch()
    model = torch.nn.Linear(4, 1)
    model, optimizer = fabric.setup(model, torch.optim.Adam(model.parameters()))
    state = {"model": model, "optimizer": optimizer}
    for disk in disks:
        os.chdir(disk[rank])
        for epoch in range(5):
            fabric.backward(model(torch.full((2, 4), rank + 1.0)).square().mean())
            optimizer.step()
            if rank == 0 and epoch == 2:
                os.rename("1.ckpt", "best.ckpt")
            elif rank == 0 and epoch:
                os.remove(f"{epoch - 1}.ckpt")
            fabric.save(f"{epoch}.ckpt", state)
    fabric.load("best.ckpt", state)


@pytest.mark.processes
def test_each_rank_follows_rank_0_with_and_without_a_shared_disk(tmp_path):
    ranks = {"node0": [0], "node1": [1], "shared": [0, 1]}
    for disk in ranks:
        os.mkdir(disk)
    run_trainers(2, loop_with_fabric, [[f"{tmp_path}/node0", f"{tmp_path}/node1"], [f"{tmp_path}/shared"] * 2])
    for disk, own in ranks.items():
        assert owners(disk) == ["4.ckpt", "best.ckpt"]
        assert sorted(file.name for file in Path(disk).rglob("*.state")) == sorted([f"rank{r}.state" for r in own] * 2)


def rename_a_sharded_checkpoint(rank, folder):
    warnings.filterwarnings("error", f"{INEXACT}|{LEFTOVERS}")

    def train(**options):
        return sharded_fits.fit(rank, 2, sharded_fits.sharded(SlowMo(sync_every=3), 2), **options)["end"]

    whole = train(save=folder)
    if rank == 0:
        os.rename(folder / f"step={sharded_fits.BATCHES}.ckpt", folder / "kept.ckpt")
    torch.distributed.barrier()
    sharded_fits.assert_equal(train(resume=folder / "kept.ckpt", save=folder), whole)


@pytest.mark.slow
@pytest.mark.processes
def test_a_renamed_sharded_checkpoint_resumes_exactly_and_keeps_its_files(tmp_path):
    run_trainers(2, rename_a_sharded_checkpoint, tmp_path)
    assert owners() == sorted(path.name for path in tmp_path.glob("*.ckpt"))


def resume_from_last_checkpoint(rank, folder):
    import transformers

    class Line(torch.nn.Linear):
        def forward(self, x):
            return {"loss": (super().forward(x) - x[:, :1]).square().mean()}

    def train(output, resume=None):
        torch.manual_seed(0)
        model, rows = Line(4, 1), [{"x": x} for x in torch.randn(160, 4)]
        options = {"max_steps": 8, "save_steps": 5, "learning_rate": 0.01, "report_to": "none", "disable_tqdm": True}
        arguments = transformers.TrainingArguments(f"{folder}/{output}", use_cpu=True, **options)
        callbacks = [SlowMoCallback(SlowMo(sync_every=3))]
        transformers.Trainer(model, arguments, train_dataset=rows, callbacks=callbacks).train(resume)
        return numbers(model)

    whole = train("first")
    if rank == 0:
        os.rename(f"{folder}/first/checkpoint-5", f"{folder}/last-checkpoint")
    torch.distributed.barrier()
    return whole, train("second", f"{folder}/last-checkpoint")


@pytest.mark.slow
@pytest.mark.processes
def test_hugging_faces_trainer_resumes_exactly_from_a_renamed_folder_outside_its_output(tmp_path):
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    for whole, resumed in run_trainers(2, resume_from_last_checkpoint, str(tmp_path)):
        assert resumed == whole
