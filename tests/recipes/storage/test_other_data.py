"""A run counts as finished for a moved copy of its data, and not for edited data or others whose path ends alike."""

import json
import shutil
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from recipes.launching.jobs import Job
from recipes.launching.preflight import take_inventory
from recipes.report.runs import find, group
from recipes.storage.record import Record
from recipes.storage.run_folder import plan
from tests.recipes.own_data import CACHING, OWN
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


IN_PLACE = {
    "built-in": (*TEXT, "data.path=english/data/input.txt"),
    "rewriting": (OWN, *SHORT, "+data.root=english/data"),
    "own key": (CACHING, *SHORT, "+data.corpus=english/data"),
}


def edit():
    Path("english/data/input.txt").write_text(100 * "no, yes ")


def rows():
    (problem,), _ = group(find([Path()])[0])
    return sorted(list(each.values) for each in problem.groups)


@pytest.mark.parametrize("words", IN_PLACE.values(), ids=IN_PLACE)
def test_edited_data_are_other_data_and_what_a_module_writes_is_no_edit(words):
    first = train(*words, "seed=1")
    take_inventory(configuration(Path("second").absolute(), [*words, "seed=2"]))  # as the command does
    train_here(Path("second").absolute(), *words, "seed=2")
    Path("english/data/input.txt").touch()
    assert start(*words, "seed=1").finished
    assert job(*words, "seed=1").done
    assert rows() == [[1, 2]]
    edit()
    with pytest.raises(SystemExit, match=r"run on other data: .*english/data.* has changed.*another --folder"):
        assert job(*words, "seed=1").done
    assert not start(*words, "seed=1").finished
    train(*words, "seed=1")
    assert start(*words, "seed=1").finished
    assert Record.read("run/superseded/1") == first
    assert rows() == [[1], [2]]


@pytest.mark.parametrize("words", IN_PLACE.values(), ids=IN_PLACE)
def test_an_interrupted_run_does_not_resume_on_edited_data(words):
    words = *words, "callbacks=checkpoint"
    train(*words)
    Path("run/result.json").unlink()
    assert start(*words).continues
    edit()
    assert not start(*words).ckpt_path
    with pytest.warns(UserWarning, match="whose content differs"):
        train(*words, "ckpt_path=run/checkpoints/last.ckpt")
    assert len(Record.read("run").parts) == 1  # so it shares no row with runs that had one data set throughout


def test_an_edit_outside_the_sample_of_a_built_in_module_is_found(monkeypatch):
    monkeypatch.setattr("recipes.configuration.fingerprint.MOST_BYTES", 16)
    monkeypatch.setattr("recipes.configuration.fingerprint.BLOCK_BYTES", 4)
    text, words = Path("english/data/input.txt"), IN_PLACE["built-in"]
    text.write_text(500 * "yes, no ")
    before = train(*words)
    text.write_text(300 * "yes, no " + "yes, on " + 199 * "yes, no ")
    assert not start(*words).finished
    assert train_here(Path("second").absolute(), *words, "seed=2").data_fingerprint == before.data_fingerprint
    assert len(rows()) == 2


def test_a_custom_modules_run_without_signatures_stays_finished_with_a_warning():
    words = IN_PLACE["rewriting"]
    train(*words)
    record = Path("run/result.json")
    record.write_text(json.dumps(json.loads(record.read_text()) | {"data_files": None}))
    assert start(*words).finished
    edit()
    with pytest.warns(UserWarning, match="If you have edited the data, use another output folder"):
        assert start(*words).finished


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
