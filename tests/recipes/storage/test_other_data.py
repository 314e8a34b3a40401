"""A run counts as finished for a moved copy of its data, and not for other data whose path ends alike."""

import shutil
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from recipes.launching.jobs import Job
from recipes.storage.run_folder import plan
from tests.recipes.own_data import OWN
from tests.recipes.small_runs import TINY, configuration, train_here

pytestmark = pytest.mark.filterwarnings("ignore:This fit has")

SHORT = "trainer.max_epochs=1", "trainer.limit_train_batches=1"
TEXT = "experiment=text/slowmo", "data.length=8", *SHORT


@pytest.fixture(autouse=True)
def corpora(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for language, words in {"english": "yes, no ", "german": "ja nein "}.items():
        Path(language, "data").mkdir(parents=True)
        Path(language, "data/input.txt").write_text(100 * words)


def train(*overrides):
    return train_here(Path("run").absolute(), *overrides)


def start(*overrides):
    return plan(OmegaConf.to_container(configuration(Path("run").absolute(), [*TINY, *overrides])))


def job(*overrides):
    return Job("row", Path("run"), (*TINY, *overrides))


@pytest.mark.parametrize(
    "words",
    [(*TEXT, "data.path={}/data/input.txt"), (OWN, *SHORT, "+data.root={}/data")],
    ids=["built-in", "custom"],
)
def test_a_run_has_finished_for_its_moved_data_and_not_for_other_data(words):
    english, moved, german, absent = (
        [word.format(place) for word in words] for place in ("english", "moved", "german", "absent")
    )
    train(*english)
    shutil.move("english", "moved")
    assert [start(*each).finished for each in (english, moved, german, absent)] == [True, True, False, True]
    assert job(*moved).done
    with pytest.raises(SystemExit, match=r"run with data.\w+=english/data.*=german/data.*another --folder"):
        assert job(*german).done


def test_an_interrupted_run_resumes_on_a_copy_and_not_on_other_data():
    words = *TEXT, "callbacks=checkpoint"
    train(*words, "data.path=english/data/input.txt")
    Path("run/result.json").unlink()
    shutil.copytree("english", "copy")
    assert start(*words, "data.path=copy/data/input.txt").continues
    assert not start(*words, "data.path=german/data/input.txt").ckpt_path
    with pytest.raises(SystemExit, match="whose content differs"):
        job(*words, "data.path=german/data/input.txt").resuming()


def test_a_custom_module_resumes_in_another_folder_with_a_warning_if_the_files_differ():
    words = OWN, *SHORT, "callbacks=checkpoint"
    train(*words, "+data.root=english/data")
    Path("run/result.json").unlink()
    assert start(*words, "+data.root=german/data").continues
    with pytest.warns(UserWarning, match="trained on english/data, and this run continues on german/data"):
        train(*words, "+data.root=german/data")


def test_a_copy_of_files_that_a_later_run_has_rewritten_is_the_same_data():
    words = OWN, *SHORT
    train(*words, "+data.root=english/data")
    train_here(Path("later").absolute(), *words, "+data.root=english/data", "seed=2")
    shutil.copytree("english", "copy")
    assert start(*words, "+data.root=copy/data").finished


def test_a_run_stays_finished_when_its_job_has_a_new_scratch_folder(monkeypatch):
    Path("conf/data").mkdir(parents=True)
    Path("conf/data/own.yaml").write_text(f"_target_: {OWN.partition('=')[2]}\nroot: ${{oc.env:SCRATCH}}/data\n")
    words = f"hydra.searchpath=[file://{Path('conf').absolute()}]", "data=own", *SHORT
    shutil.copytree("english", "first")
    monkeypatch.setenv("SCRATCH", "first")
    train(*words)
    shutil.rmtree("first")
    monkeypatch.setenv("SCRATCH", "english")  # without the file that the module writes
    assert start(*words).finished
