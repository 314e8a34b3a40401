"""The per-worker files stay bounded on every node, and every checkpoint that remains resumes exactly."""

import os
import random
import re
import shutil
import subprocess
import warnings
from copy import deepcopy
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint

from lightning_slowmo import SlowMo, SlowMoFabricStrategy, SlowMoStrategy
from lightning_slowmo.checkpoints import search as checkpoint_search
from tests.checkpoints.saving import INEXACT, LEFTOVERS, fit, owners, weights
from tests.harness import run_trainers
from tests.strategies.models import Regression, data, trainer

pytestmark = pytest.mark.filterwarnings(f"error:{INEXACT}", f"error:{LEFTOVERS}")

JOBS, KEPT = 7, 2


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


# Random sequences of saves, resumes and file operations ---------------------------------------------------------------


class Job:
    """A loop with Fabric whose workers never sync, so that only the per-worker files have their weights."""

    def __init__(self):
        strategy = SlowMoFabricStrategy(SlowMo(sync_every=1000), keep_vanished_checkpoints=KEPT)
        self.fabric = Fabric(accelerator="cpu", devices=2, strategy=strategy)
        self.fabric.launch()
        model = torch.nn.Linear(4, 1)
        self.model, self.optimizer = self.fabric.setup(model, torch.optim.Adam(model.parameters()))
        self.state = {"model": self.model, "adam": self.optimizer, "step": 0}

    def train(self):
        self.optimizer.zero_grad()
        self.fabric.backward(self.model(torch.randn(2, 4) + self.fabric.global_rank).square().mean())
        self.optimizer.step()
        self.state["step"] += 1

    def local_state(self):
        return deepcopy([[*self.model.parameters()], self.optimizer.state_dict()["state"]])

    def resume(self, path, first_disk):
        """Load a checkpoint of rank 0's disk, of which another node gets a copy meanwhile."""
        is_fetched = Path.cwd() != first_disk
        if is_fetched:
            path.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(first_disk / path, path)
        self.fabric.load(path, self.state)
        if is_fetched:
            path.unlink()


def read(path):
    """Return a file's content, which is loaded only once for as long as it is unchanged."""
    status = path.stat()
    return read_version(path.absolute(), status.st_ino, status.st_ctime_ns)


@cache
def read_version(path, *_):
    return torch.load(path)


def checkpoints_in(disk):
    """Return the content of each file under ``run/`` that has optimizer state."""
    files = sorted(path for path in disk.glob("run/**/*.ckpt") if path.exists())
    contents = {path.relative_to(disk): read(path) for path in files}
    return {path: content for path, content in contents.items() if "adam" in content}


def export(path, target):
    content = torch.load(path)
    del content["adam"]
    target.unlink(missing_ok=True)
    torch.save(content, target)


def export_and_delete(path, target):
    export(path, target)
    path.unlink()


KEEPING = os.rename, shutil.copy, os.link, export, lambda path, target: target.symlink_to(path.absolute())
LOSING = export_and_delete, lambda path, _: export(path, path), *[lambda path, _: path.unlink()] * 3


def change_files(draw, step):
    """Rename, copy, link or export a checkpoint, and remove up to two older ones."""
    for number, operations in enumerate([KEEPING, LOSING, LOSING]):
        found = checkpoints_in(Path.cwd())
        paths = [path for path in found if not path.is_symlink() and (not number or found[path]["step"] < step)]
        target = Path(draw.choice(["run", "run", "run/a", "run/a/b"]), f"{step}-{number}.ckpt")
        if paths and draw.random() < 0.7:
            target.parent.mkdir(parents=True, exist_ok=True)
            draw.choice(operations)(draw.choice(paths), target)


def surplus(first_disk):
    """Return the numbers of this node's sets of files without a checkpoint: exported, temporary, and all others."""
    names = {file: read(file)["name"] for file in Path().rglob(f"rank{dist.get_rank()}.state")}
    live = {content["slowmo"]["name"] for content in checkpoints_in(first_disk).values()}
    named = {read(path)["slowmo"]["name"] for path in first_disk.glob("run/**/*.ckpt") if path.exists()}
    assert len(set(names.values())) == len(names)
    exported = sum(name in named - live for name in names.values())
    temporary = sum(file.parts[0] != "run" for file in names)
    return exported, temporary, sum(name not in named for name in names.values()) - temporary


def save_temporarily(save):
    """Save as a callback does that uploads the file: each rank passes its own temporary folder."""
    with TemporaryDirectory(dir=".") as folder:
        save(Path(os.path.relpath(folder), "model.ckpt"))


def run_jobs(rank, seed, disks):
    """Return the surplus after each save, and the number of resumes, each of which must be exact."""
    os.chdir(disks[rank])
    draw, files_draw = random.Random(seed), random.Random(f"files {seed}")
    probe, expected, surpluses, resumes = Job(), {}, [], 0
    for number in range(JOBS):
        job, found = Job(), checkpoints_in(disks[0])
        if found:
            job.resume(max(found, key=lambda path: found[path]["step"]), disks[0])
        for _ in range(draw.randint(1, 4)):
            job.train()
            step = job.state["step"]
            expected[step] = job.local_state()
            if draw.random() < 0.4:
                save_temporarily(lambda path, job=job: job.fabric.save(path, job.state))
            job.fabric.save(draw.choice([f"run/{step}.ckpt"] * 3 + ["run/last.ckpt"]), job.state)
            surpluses.append(surplus(disks[0]))
            dist.barrier()
            if rank == 0:
                change_files(files_draw, step)
            dist.barrier()
        remaining = [*checkpoints_in(disks[0])]
        probed = remaining if number == JOBS - 1 else [draw.choice(remaining)]
        for path in probed:
            probe.resume(path, disks[0])
            torch.testing.assert_close(probe.local_state(), expected[probe.state["step"]], rtol=0, atol=0)
            resumes += 1
    return surpluses, resumes


def follow_advice(warning, *_):
    """Run the command of a warning of leftovers, which may name only the temporary folders of earlier jobs."""
    if command := re.search("rm -rf .*", str(warning)):
        assert "/run/" not in command[0].replace(os.getcwd(), "")
        subprocess.run(command[0], shell=True, check=True)


def run_draws(rank, seeds, root):
    warnings.filterwarnings("error", INEXACT)
    warnings.filterwarnings("always", LEFTOVERS)
    warnings.showwarning = follow_advice
    results = []
    for seed in seeds:
        disks = [root / f"{seed}-{node}" for node in ((0, 0) if seed % 3 == 2 else (0, 1))]
        disks[rank].mkdir(exist_ok=True)
        results.append(run_jobs(rank, seed, disks))
    return results


@pytest.mark.processes
@pytest.mark.parametrize("seeds", [(1, 2), pytest.param(range(3, 7), marks=pytest.mark.slow)], ids=["quick", "more"])
def test_after_random_saves_resumes_and_file_operations_the_surplus_is_bounded_and_resumes_are_exact(seeds, tmp_path):
    first, second = run_trainers(2, run_draws, seeds, tmp_path, limit=280)
    for surpluses, resumes in (*first, *second):
        assert max(map(max, surpluses)) <= KEPT
        assert resumes >= JOBS
    reached = [max(kind) for kind in zip(*(row for surpluses, _ in second for row in surpluses), strict=True)]
    assert reached == [KEPT] * 3


# Requeued jobs --------------------------------------------------------------------------------------------------------


def keep_the_newest(folder="run"):
    def script(save, epoch):
        save(f"{folder}/{epoch}.ckpt")
        for path in Path().glob(f"*/{epoch - 1}.ckpt"):
            path.unlink()

    return script


def requeue(jobs, job):
    """Call ``job(number, resume=..., epochs=...)`` for two more epochs each, and return the sets after each call."""
    sets = []
    for number in range(jobs):
        job(number, resume=next(Path().glob(f"*/{2 * number - 1}.ckpt"), None), epochs=2 * number + 2)
        sets.append(len([*Path().glob("*/.slowmo/workers/*")]))
    return sets


def test_further_requeued_jobs_leave_no_more_files_than_three():
    assert requeue(6, lambda _, **options: fit(keep_the_newest(), **options)) == [2, 4, 5, 5, 5, 5]


def test_a_job_finds_the_files_of_earlier_ones_in_a_folder_that_was_moved():
    def job(number, resume, epochs):
        if resume:
            resume = resume.parent.rename(f"run{number}") / resume.name
        fit(keep_the_newest(f"run{number}"), resume, epochs=epochs)

    assert requeue(4, job) == [2, 4, 5, 5]


def test_requeued_jobs_stay_bounded_where_the_search_for_copies_ends(monkeypatch):
    monkeypatch.setattr(checkpoint_search, "MOST_ENTRIES", 2)
    subprocess.run("mkdir -p run/data && touch run/data/a run/data/b run/data/c", shell=True, check=True)

    def job(_, **options):
        saving = ModelCheckpoint("run", "{epoch}", auto_insert_metric_name=False)
        fit(saving=[saving], keep_vanished_checkpoints=1, **options)

    requeue(4, job)
    remaining = [f"{epoch}.ckpt" for epoch in (1, 3, 5, 7)]  # Lightning never removes the one that it has resumed
    assert owners("run") == sorted([*remaining, "4.ckpt", "6.ckpt"])


def test_a_job_removes_nothing_in_another_folder_and_warns_with_the_command_that_does():
    def job(number, **options):
        fit(keep_the_newest(f"job {number}"), **options)

    with pytest.warns(UserWarning, match=LEFTOVERS) as caught:
        assert requeue(5, job) == [2, 4, 6, 8, 10]
    (command,) = (found[0] for each in caught if (found := re.search("rm -rf .*", str(each.message))))
    subprocess.run(command, shell=True, check=True)
    assert sorted(path.stem for path in Path().glob("*/.slowmo/workers/*")) == ["7.ckpt", "8.ckpt", "9.ckpt"]


def test_checkpoints_that_are_archived_between_two_jobs_keep_their_files():
    whole = fit(lambda save, epoch: save(f"run/{epoch}.ckpt"), epochs=5)
    subprocess.run("mkdir archive && mv run/[0-3].ckpt archive", shell=True, check=True)

    def script(save, epoch):
        save(f"run/{epoch}.ckpt")
        os.remove(f"run/{epoch - 1}.ckpt")

    with pytest.warns(UserWarning, match=f"{LEFTOVERS}.* and 3 more"):
        fit(script, resume="run/4.ckpt", epochs=11)
    assert {f"{epoch}.ckpt" for epoch in range(4)} < {*owners("run")}
    assert weights(fit(resume=shutil.move("archive/0.ckpt", "run"), epochs=5)) == weights(whole)


def test_a_job_that_has_kept_all_files_passes_none_on_for_removal():
    fit(keep_the_newest(), epochs=3, keep_vanished_checkpoints=None)
    with pytest.warns(UserWarning, match=LEFTOVERS):
        fit(keep_the_newest(), "run/2.ckpt", epochs=6, keep_vanished_checkpoints=0)
    assert owners("run") == [f"{epoch}.ckpt" for epoch in (0, 1, 2, 4, 5)]


# Other files ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", ["run/weights{}.pt", "run/exports/{}.pt"])
def test_only_the_last_exports_keep_the_files_of_checkpoints_that_lightning_has_removed(target):
    def script(_, epoch):
        if epoch:
            content = torch.load(f"run/epoch={epoch - 1}.ckpt")
            del content["optimizer_states"]
            os.makedirs("run/exports", exist_ok=True)
            torch.save(content, target.format(epoch))

    fit(script, epochs=6, saving=[ModelCheckpoint("run", "{epoch}")], keep_vanished_checkpoints=1)
    assert owners("run") == [f"epoch={epoch}.ckpt" for epoch in (3, 4, 5)]


def test_a_checkpoint_that_is_edited_for_a_fresh_optimizer_keeps_its_files_while_others_vanish():
    def script(save, epoch):
        if epoch == 1:
            torch.save(torch.load("run/0.ckpt") | {"optimizer_states": []}, "run/fresh.pt")
        keep_the_newest()(save, epoch)

    fit(script, epochs=6, keep_vanished_checkpoints=1)
    assert owners("run") == [f"{epoch}.ckpt" for epoch in (0, 3, 4, 5)]


def test_checkpoints_that_were_saved_without_optimizer_state_are_not_taken_for_exports():
    saving = LambdaCallback(on_save_checkpoint=lambda _, __, content: content.update(optimizer_states=[]))
    fit(saving=[saving, ModelCheckpoint("run", "{epoch}", save_top_k=-1)], keep_vanished_checkpoints=0)
    assert owners("run") == [f"epoch={epoch}.ckpt" for epoch in range(4)]


def test_another_file_is_opened_once_and_then_costs_one_call_per_search(monkeypatch):
    os.makedirs("run/images")
    for number in range(10):
        Path(f"run/images/{number}.png").write_bytes(b"an image")
    checkpoint_search.find_copies(Path("run"), ())
    calls = []
    for name in ("stat", "lstat"):
        call = getattr(os, name)
        monkeypatch.setattr(os, name, lambda path, call=call, **rest: calls.append(str(path)) or call(path, **rest))
    checkpoint_search.find_copies(Path("run"), ())
    assert sum(path.endswith(".png") for path in calls) == 10


# Folders that leave rank 0's disk -------------------------------------------------------------------------------------


def fit_on_two_disks(rank, root):
    """Return this node's files after temporary saves, and after a whole folder was archived, with the warnings."""

    def fit_with(disk, on_end, epochs):
        (root / f"{disk}{rank}").mkdir()
        os.chdir(root / f"{disk}{rank}")
        callbacks = [LambdaCallback(on_train_epoch_end=lambda fitting, _: on_end(fitting))]
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            trainer(2, SlowMoStrategy(), max_epochs=epochs, callbacks=callbacks).fit(Regression(), data(rank, 4))
        texts = [str(each.message) for each in caught if re.match(LEFTOVERS, str(each.message))]
        return len([*Path().glob("*/.slowmo")]), len([*Path().rglob("*.state")]), texts

    def archive(fitting):
        if rank == 0 and fitting.current_epoch == 5:
            os.rename("run", root / "archive")
        fitting.save_checkpoint(f"run/{fitting.current_epoch}.ckpt")

    temporary = fit_with("temporary", lambda fitting: save_temporarily(fitting.save_checkpoint), 8)
    return temporary, fit_with("archived", archive, 7)


@pytest.mark.processes
def test_other_nodes_remove_the_files_of_temporary_folders_and_keep_those_of_an_archived_one(tmp_path):
    first, (temporary, (_, files, (text,))) = run_trainers(2, fit_on_two_disks, tmp_path)
    assert first == ((0, 0, []), (1, 2, []))
    assert temporary == (4, 4, [])
    assert files == 7
    assert "and 4 more" in text


def branch_on_two_disks(rank, root):
    """Return this node's files in the first run's folder, which has left rank 0's disk, and the branch's warnings."""
    (root / str(rank)).mkdir()
    os.chdir(root / str(rank))

    def fit_in(folder, epochs, resume=None):
        saving = LambdaCallback(on_train_epoch_end=lambda each, _: each.save_checkpoint(f"{folder}/a.ckpt"))
        fitting = trainer(2, SlowMoStrategy(keep_vanished_checkpoints=0), max_epochs=epochs, callbacks=saving)
        fitting.fit(Regression(), data(rank, 4), ckpt_path=resume)

    fit_in("first", 1)
    if rank == 0:
        os.rename("first", "archive")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fit_in("branch", 3, "archive/a.ckpt")
    return owners("first"), sum(bool(re.match(LEFTOVERS, str(each.message))) for each in caught)


@pytest.mark.processes
def test_other_nodes_keep_the_files_in_a_folder_that_only_the_resumed_checkpoint_lists(tmp_path):
    assert run_trainers(2, branch_on_two_disks, tmp_path) == [([], 0), (["a.ckpt"], 1)]
