"""A run's record has its earlier parts, and a report tells runs apart that began differently."""

import json
import shlex
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
import torch

from recipes.images import ImageClassifier
from recipes.report import runs, summary
from recipes.storage.record import FILE, Record
from recipes.training import job
from tests.recipes.small_runs import configuration, train_here

pytestmark = pytest.mark.usefixtures("without_rendering")

SMALL = ("callbacks=checkpoint", "model.network.hidden=4", "metric=test/loss", "strategy.algorithm.sync_every=3")
SMALL += ("schedule=cosine", "trainer.max_epochs=3")

LOW_RATE = "optimizer.lr=0.01"


def stop(folder: Path, *overrides: str, epochs: int = 1) -> str:
    """Train until an interruption, and return the override that resumes."""
    step = ImageClassifier.training_step
    with pytest.MonkeyPatch.context() as patch, suppress(ZeroDivisionError):
        patch.setattr(
            ImageClassifier, "training_step", lambda m, *a: step(m, *a) if m.current_epoch < epochs else 1 / 0
        )
        train_here(folder, *SMALL, *overrides)
    return f"ckpt_path={folder}/checkpoints/last.ckpt"


def table(*folders: Path) -> dict[str, list[int]]:
    """Return the seeds of each row, after checking that no run is skipped."""
    (problem,), remarks = runs.group(runs.find(folders)[0])
    assert not remarks
    return {problem.name(group): list(group.values) for group in problem.groups}


@pytest.fixture(scope="module")
def begun(tmp_path_factory) -> str:
    return stop(tmp_path_factory.mktemp("begun"))


@pytest.fixture(scope="module")
def outputs(begun, tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("outputs")
    train_here(folder / "whole", *SMALL, LOW_RATE)
    train_here(folder / "continued", *SMALL, LOW_RATE, begun)
    return folder


def test_a_continued_run_has_a_row_of_its_own_with_the_seeds_that_began_alike(outputs, tmp_path):
    train_here(tmp_path / "second", *SMALL, LOW_RATE, "seed=2", stop(tmp_path / "begun", "seed=2"))
    assert table(outputs, tmp_path / "second") == {"slowmo": [1], "slowmo, until step 4 with lr=0.1": [1, 2]}


def test_an_unchanged_resume_is_the_whole_run(begun, tmp_path):
    assert train_here(tmp_path, *SMALL, begun).parts == []
    assert table(tmp_path) == {"slowmo": [1]}


def test_continuations_with_other_seeds_are_not_independent(begun, tmp_path):
    for seed in (2, 3):
        train_here(tmp_path / str(seed), *SMALL, f"seed={seed}", begun)
    assert table(tmp_path) == {f"slowmo, until step 4, then seed={seed}": [1] for seed in (2, 3)}


@pytest.mark.filterwarnings("ignore:The checkpoint was saved by")
def test_the_commands_of_a_run_of_three_parts_give_its_result(begun, tmp_path, monkeypatch):
    second = stop(tmp_path / "second", LOW_RATE, "trainer.workers=3", begun, epochs=2)
    record = train_here(tmp_path / "third", *SMALL, "strategy=local_sgd", second)
    assert [(part.step, part.settings["optimizer.lr"]) for part in record.parts] == [(4, 0.1), (8, 0.01)]
    (problem,), _ = runs.group(runs.find([tmp_path / "third"])[0])
    assert problem.name(problem.groups[0]) == (
        "local_sgd, until step 4 with strategy=slowmo, until step 8 with strategy=slowmo lr=0.01 workers=3"
    )
    monkeypatch.chdir(tmp_path)
    for number, command in enumerate(summary.commands(problem)):
        again = job.run(configuration(tmp_path / str(number), shlex.split(command)[1:]))
    assert (again.value, again.steps) == (record.value, record.steps)


def test_an_older_record_of_a_continued_run_is_kept_apart(outputs, begun, tmp_path):
    train_here(tmp_path / "preempted", *SMALL, LOW_RATE, "seed=2", stop(tmp_path / "preempted", LOW_RATE, "seed=2"))
    shutil.copytree(outputs, tmp_path, dirs_exist_ok=True)
    for file in tmp_path.rglob(FILE):
        file.write_text(json.dumps({k: v for k, v in json.loads(file.read_text()).items() if k != "parts"}))
    assert Record.read(tmp_path / "whole").parts is None
    assert table(tmp_path) == {"slowmo": [1, 2], f"slowmo, seed=1 resumed from {'/'.join(begun.split('/')[-3:])}": [1]}
    (problem,), _ = runs.group(runs.find([tmp_path / "continued"])[0])
    assert [shlex.split(command)[-1] for command in summary.commands(problem)] == [begun]


def test_an_older_checkpoint_gets_its_command_from_its_folder(tmp_path):
    start, file = stop(tmp_path / "first", "optimizer.momentum=0.8"), tmp_path / "first/checkpoints/last.ckpt"
    checkpoint = torch.load(file, weights_only=True)
    del checkpoint["run_settings"]["parts"], checkpoint["run_settings"]["command"]
    torch.save(checkpoint, file)
    (part,) = train_here(tmp_path / "rest", *SMALL, start).parts
    assert part.arguments[-1] == "optimizer.momentum=0.8"
