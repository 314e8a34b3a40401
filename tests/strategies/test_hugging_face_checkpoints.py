"""The folders of transformers' Trainer survive a kill, and each node's is complete."""

import os
from pathlib import Path

import pytest

from lightning_slowmo import SlowMo, SlowMoCallback
from tests.checkpoints.saving import INEXACT
from tests.harness import run_trainers
from tests.kills import killed_at_any_moment
from tests.strategies.hugging_face_fits import Network, needs_transformers, trainer_of
from tests.strategies.models import numbers

pytestmark = [needs_transformers, pytest.mark.filterwarnings(f"error:{INEXACT}", "error:.*without slow state")]


def train(folder, resume=None, steps=7, callbacks=(), **options):
    callbacks = *callbacks, SlowMoCallback(SlowMo(sync_every=2))
    fitting = trainer_of(model := Network(), folder, *callbacks, max_steps=steps, **options)
    fitting.args.save_strategy, fitting.args.save_steps, fitting.args.lr_scheduler_type = "steps", 3, "constant"
    fitting.train(resume and str(resume))
    return numbers(model)


def test_a_kill_leaves_a_finished_folder_with_all_its_files_even_if_only_one_is_kept(tmp_path):
    train(tmp_path / "run", steps=3)
    with killed_at_any_moment(tmp_path / "run", tmp_path / "kills") as left:
        whole = train(tmp_path / "run", save_total_limit=1)  # it overwrites the first folder, and then removes it
    versions = {}
    for copy in left:
        finished = [state.parent for state in copy.glob("*/trainer_state.json") if state.stat().st_size]
        complete = [each for each in finished if (each / "slowmo.state").exists() and [*each.rglob("rank0*.state")]]
        assert complete, sorted(copy.rglob("*"))
        versions |= {each.name: each for each in complete if each.name not in versions}
    assert train(tmp_path / "again", versions["_previous-checkpoint-3"]) == whole  # the Hub gets no such name


def rotate_on_own_disks(rank, folder):
    """Each rank is a node, and only the first saves. Its second folder is a file on the other node."""
    (folder / str(rank)).mkdir()
    os.chdir(folder / str(rank))
    if rank:
        Path("first").touch()
    for own in "same", ("first", "second")[rank]:
        train(own, steps=12, save_total_limit=2)
        kept = sorted((file.parts[1], file.name) for file in Path(own).rglob("rank*.state"))
        assert kept == [(f"checkpoint-{step}", f"rank{rank}.state") for step in (12, 9)]


@pytest.mark.processes
def test_a_node_without_the_main_files_removes_its_files_with_them(tmp_path):
    run_trainers(2, rotate_on_own_disks, tmp_path)


def test_the_files_are_found_although_a_callback_has_added_to_the_log(tmp_path):
    from transformers import TrainerCallback

    class Logging(TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            state.log_history.append({"note": 1})

    whole = train(tmp_path / "first")
    assert train(tmp_path / "second", tmp_path / "first/checkpoint-3", callbacks=[Logging()]) == whole


def resume_on_own_disks(rank, folder):
    from transformers import TrainingArguments

    TrainingArguments.local_process_index = 0  # each process is a node
    own = folder / f"node{rank}"
    whole = train(own / "first", save_on_each_node=True)
    assert [file.name for file in own.glob("first/checkpoint-3/**/rank*")] == [f"rank{rank}.state"]
    assert train(own / "second", own / "first/checkpoint-3", save_on_each_node=True) == whole
    with pytest.raises(ValueError, match="not the same on all machines: rank 1"):
        train(own / "third", own / f"first/checkpoint-{3 + 3 * rank}", save_on_each_node=True)


@pytest.mark.processes
def test_each_node_writes_below_its_own_output_dir_and_all_must_resume_the_same_step(tmp_path):
    run_trainers(2, resume_on_own_disks, tmp_path)
