"""The lock of a run's folder."""

import subprocess
import sys

import pytest

from recipes.storage import lock
from tests.recipes.small_runs import CONF

HOLD = """
import sys
from recipes.storage.lock import holding
with holding(sys.argv[1]):
    print(flush=True)
    sys.stdin.read()
"""

WITHOUT_FCNTL = """
import sys
sys.modules["fcntl"] = None
import recipes.train
from recipes.storage.lock import holding
with holding(sys.argv[1]):
    print("started")
"""


def test_a_folder_is_held_until_its_holder_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(lock, "WAIT_SECONDS", 0.1)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", HOLD, tmp_path], cwd=CONF.parent, **pipes) as holder:
        holder.stdout.readline()
        assert lock.is_held(tmp_path)
        with pytest.raises(lock.FolderInUse), lock.holding(tmp_path):
            pass
        holder.kill()
    with lock.holding(tmp_path):
        assert lock.is_held(tmp_path)
    assert not lock.is_held(tmp_path)


def test_looking_at_a_folder_creates_nothing(tmp_path):
    assert not lock.is_held(tmp_path / "run")
    assert not any(tmp_path.iterdir())


def test_the_training_command_is_imported_and_takes_its_folder_without_fcntl(tmp_path):
    words = [sys.executable, "-c", WITHOUT_FCNTL, tmp_path]
    done = subprocess.run(words, cwd=CONF.parent, capture_output=True, text=True, timeout=120)
    assert done.stdout == "started\n", done.stderr
