"""Runs whose folder is on a mounted bucket, which has no renames, links, locks or appends."""

import errno
import os
import subprocess

import pytest
import torch

from recipes import evaluate
from recipes.storage import checkpoints, lock
from recipes.storage.lines import read_numbers
from recipes.storage.record import METRICS, Record
from tests.buckets import bucket
from tests.harness import busy
from tests.preloaded import python
from tests.recipes.small_runs import CONF, TINY, train_here

pytestmark = [pytest.mark.usefixtures("unknown_mounts"), pytest.mark.filterwarnings("ignore:.*be locked")]

ON_A_BUCKET = """
import os, runpy
from tests.buckets import bucket
with bucket(os.getcwd()):
    runpy.run_module("recipes.train", run_name="__main__", alter_sys=True)
"""


def train_resume_and_replace(folder):
    """Return the results, curves and files of a run that is continued, exported, and then replaced by another."""
    words = ["callbacks=checkpoint", f"callbacks.checkpoint.dirpath={folder}/elsewhere", "trainer.log_every_n_steps=1"]
    words += ["+logger.csv.flush_logs_every_n_steps=2"]
    values = [train_here(folder, *words, "trainer.max_epochs=2").value]
    values += [train_here(folder, *words, "trainer.max_epochs=3", f"ckpt_path={folder}/elsewhere/last.ckpt").value]
    curves = [read_numbers(file) for file in (*folder.glob("csv/before_*.csv"), folder / METRICS)]
    evaluate.main([str(folder), "--export", str(folder / "exported")])
    values += [train_here(folder, "seed=2", "trainer.max_epochs=1").value]
    files = [path.relative_to(folder) for path in folder.rglob("*") if path.is_file()]
    rows = [[(row["step"], row.get("train/loss")) for row in curve] for curve in curves]
    return values, rows, sorted(file for file in files if not file.name.startswith(("before_", "train.")))


def test_a_run_trains_resumes_and_is_replaced_on_a_bucket_as_on_a_disk(tmp_path):
    on_disk = train_resume_and_replace(tmp_path / "disk")
    with bucket(tmp_path / "bucket") as folder:
        assert train_resume_and_replace(folder) == on_disk
    assert "".join(log.read_text() for log in folder.glob("train*.log")).count("Results are in") == 3


@pytest.mark.parametrize("place", [["hydra.run.dir=0"], ["--multirun", "hydra.sweep.dir=."]], ids=["run", "sweep"])
def test_the_command_starts_on_a_bucket_that_has_an_earlier_log(place, tmp_path):
    (tmp_path / "0").mkdir()
    (tmp_path / "0/train.log").write_text("earlier\n")
    words = [python(), "-c", ON_A_BUCKET, *place, *TINY, "trainer.max_epochs=1"]
    variables = os.environ | {"PYTHONPATH": str(CONF.parent), "LOCAL_RANK": "0"}  # it starts no other process
    done = subprocess.run(words, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=200 * busy())
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("cannot be locked ([") == 1
    assert Record.read(tmp_path / "0").steps == 4
    assert (tmp_path / "0/train.log").read_text() == "earlier\n"


def test_a_lock_is_released_on_a_mount_that_refuses_an_existing_file_only_when_it_is_closed(tmp_path, monkeypatch):
    def close_as_rclone(descriptor, close=os.close):
        close(descriptor)
        raise PermissionError(errno.EPERM, "Operation not permitted")

    with monkeypatch.context() as patches:
        patches.setattr(os, "close", close_as_rclone)
        with lock.holding(tmp_path):
            assert lock.is_held(tmp_path)
    assert not lock.is_held(tmp_path)


def test_a_checkpoint_is_read_from_a_mount_that_cannot_map_files(tmp_path, monkeypatch):
    def refuse(*_):
        raise RuntimeError("unable to mmap 9 bytes from file <last.ckpt>: No such device (19)")

    torch.save({"global_step": 3}, tmp_path / "last.ckpt")
    monkeypatch.setattr(torch.UntypedStorage, "from_file", refuse)
    assert checkpoints.load(tmp_path / "last.ckpt") == {"global_step": 3}
