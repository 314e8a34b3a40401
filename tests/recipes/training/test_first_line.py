"""``slowmo-train`` says that it has started before it imports torch."""

import os
import subprocess
import sys

import pytest

from recipes.tracking.logs import IN_TABLE
from recipes.training.first_line import print_first_line
from tests.recipes.small_runs import CONF


def test_a_line_is_printed_before_torch_is_imported(tmp_path):
    (tmp_path / "torch.py").write_text("import os\nos.write(1, b'torch is imported')\nos._exit(0)\n")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(CONF.parent)])}
    environment.pop("PYTHONUNBUFFERED", None)
    words = [sys.executable, "-m", "lightning_slowmo.commands.slowmo_train", "experiment=digits/slowmo"]
    done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=240)
    assert done.stdout.splitlines() == ["Starting: importing torch and Lightning.", "torch is imported"]


@pytest.mark.parametrize(
    ("words", "variables", "is_printed"),
    [
        ("--multirun --config-dir mine seed=1,2", {"RANK": "0"}, True),
        ("--multirun --cfg job", {}, False),
        ("-sc install=bash", {}, False),
        ("seed=1", {"RANK": "1"}, False),
        ("seed=1", {IN_TABLE: "1"}, False),
    ],
)
def test_only_the_first_rank_of_a_command_that_trains_prints_it(words, variables, is_printed, monkeypatch, capsys):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    print_first_line(words.split())
    assert bool(capsys.readouterr().out) == is_printed
