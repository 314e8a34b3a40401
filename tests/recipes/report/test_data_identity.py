"""Runs on different data are different rows, and runs on a copy of the same data are one."""

import json
import random
import shlex
from itertools import product
from pathlib import Path

import pytest

from recipes.report import summary
from recipes.report.runs import find, group
from recipes.report.swept import sweeps
from tests.recipes.outputs import record
from tests.recipes.own_data import OWN
from tests.recipes.small_runs import TINY, command, finish, train_here

SHORT = "trainer.max_epochs=1"
TEXT = "experiment=text/slowmo", "data.length=8", "trainer.max_epochs=1", "trainer.limit_train_batches=1"


def rows(folder):
    """Return the seeds of each row by its name, and the remarks."""
    (problem,), remarks = group(find([folder])[0])
    return {problem.name(each): list(each.values) for each in problem.groups}, remarks


def write(folder, path, fingerprint, seed, key="data.path", settings=(), **fields):
    """Write the record of a run on the data at a path. Without a fingerprint it is one of 0.15."""
    own = {key: Path(path).name, **dict(settings)}
    overrides = [f"strategy={fields.get('label', 'slowmo')}", f"{key}={path}", *(f"{k}={own[k]}" for k in settings)]
    identity = {"data_paths": {key: path}, "data_fingerprint": fingerprint} if fingerprint else {}
    record(overrides=overrides, settings=own, seed=seed, **identity, **fields).write(
        folder / str(len([*folder.iterdir()]))
    )


@pytest.mark.filterwarnings("ignore:This fit has")
def test_corpora_of_one_name_and_size_are_two_rows_and_a_renamed_copy_is_another_seed(tmp_path):
    corpora = {"english/input.txt": "yes, no ", "german/input.txt": "ja nein ", "moved/corpus.txt": "yes, no "}
    for seed, (name, words) in enumerate(corpora.items(), 1):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(100 * words)
        train_here(tmp_path / str(seed), *TEXT, f"data.path={tmp_path / name}", f"seed={seed}")
    assert rows(tmp_path) == ({"slowmo, path=english/input.txt": [1, 3], "slowmo, path=german/input.txt": [2]}, [])
    for file in tmp_path.glob("[12]/result.json"):  # as 0.15 wrote them
        file.write_text(json.dumps({k: v for k, v in json.loads(file.read_text()).items() if "data_" not in k}))
    found, (remark,) = rows(tmp_path)
    assert sorted(found.values()) == [[1, 2], [3]]
    assert remark.startswith("english/input.txt and german/input.txt count as copies of the same data")


@pytest.mark.parametrize("seed", range(20))
def test_in_drawn_sweeps_each_row_has_all_runs_on_one_data_set_and_is_compared_only_on_that(seed, tmp_path):
    draw = random.Random(seed)
    key, contents = draw.choice(["data.path", "data.root"]), "abc"[: draw.randint(2, 3)]
    places = ["/x/en/input", "/x/de/input", "/y/en/input", "input", "other", "/x/en/v1/input"]
    for content, label, every, run in product(contents, ("local_sgd", "slowmo"), (6, 12), (1, 2)):
        fields = {"label": label, "sync_every": every, "value": ord(content), "slow_momentum": None}
        settings = {"strategy.algorithm.sync_every": every}
        write(tmp_path, draw.choice(places), 8 * content, run, key, settings, **fields)
    (problem,), remarks = group(find([tmp_path])[0])
    assert not remarks
    assert len({problem.name(each) for each in problem.groups}) == len(problem.groups) == 4 * len(contents)
    assert all(each.values == {1: each.mean, 2: each.mean} for each in problem.groups)
    assert [base.mean == slow.mean for base, slow in summary.slowmo_pairs(problem)] == [True] * 2 * len(contents)
    lines = sweeps(problem)["strategy.algorithm.sync_every"].lines
    assert [first.mean == second.mean for first, second in lines.values()] == [True] * 2 * len(contents)
    assert not [name for name in lines if name.endswith(")")]  # settings name them, and no running number


def test_a_file_that_was_replaced_in_its_place_is_named_by_its_fingerprints(tmp_path):
    for seed, content in enumerate("ab"):
        write(tmp_path, "input.txt", 16 * content, seed)
    assert rows(tmp_path) == ({"slowmo, fingerprint=aaaaaaaa": [0], "slowmo, fingerprint=bbbbbbbb": [1]}, [])


def test_the_command_of_a_row_has_the_whole_path_of_its_data_once(tmp_path):
    roots = ["/x/de/images", "/x/en/images", "/x/other"]
    for root in roots:
        write(tmp_path, root, root, 1, "data.root")
    (problem,), _ = group(find([tmp_path])[0])
    given = [[word for word in shlex.split(command) if "data." in word] for command in summary.commands(problem)]
    assert sorted(given) == [[f"data.root={root}"] for root in roots]


def test_another_tokenizer_does_not_make_other_data(tmp_path):
    for tokens in ("byte_pair", "character"):
        write(tmp_path, "input.txt", tokens, 1, settings={"data.tokens": tokens})
    assert list(rows(tmp_path)[0]) == ["slowmo, tokens=byte_pair", "slowmo, tokens=character"]


def test_an_older_run_joins_the_data_of_its_size_or_else_of_its_path(tmp_path):
    for language, tokens in (("en", 900), ("de", 900), ("fr", 500)):
        write(tmp_path, f"{language}/input.txt", language, 1, inventory={"training_tokens": tokens})
    for seed, (language, tokens) in enumerate([("de", 900), ("moved", 500), ("es", 700), ("unknown", 900)], 2):
        write(tmp_path, f"{language}/input.txt", None, seed, inventory={"training_tokens": tokens})
    seeds = {"en": [1], "de": [1, 2], "fr": [1, 3], "es": [4], "unknown": [5]}
    assert rows(tmp_path)[0] == {f"slowmo, path={language}/input.txt": each for language, each in seeds.items()}


def test_the_folder_of_a_custom_module_stays_the_same_data_when_files_are_added_to_it(tmp_path):
    runs = [("a/data", "folder:1"), ("copy/data", "folder:2"), ("a/data", "folder:2"), ("b/data", "folder:3")]
    for seed, (root, fingerprint) in enumerate(runs):
        write(tmp_path, root, fingerprint, seed, "data.root")
    found, (remark,) = rows(tmp_path)
    assert found == {"slowmo, root=a/data": [0, 1, 2], "slowmo, root=b/data": [3]}
    assert remark.startswith("The files in a/data have changed between runs")


def test_a_fingerprint_without_details_joins_the_runs_of_its_path_or_else_the_only_ones_that_match(tmp_path):
    """Version 0.16 has hashed only a sample of many files."""
    runs = [("clean", "a"), ("noisy", "a"), ("clean", "a+1"), ("noisy", "a+2"), ("wild", "b"), ("moved", "b+1")]
    for seed, (place, fingerprint) in enumerate(runs):
        write(tmp_path, f"{place}/pets", f"folder:{fingerprint}", seed, "data.root")
    seeds = {"clean": [0, 2], "noisy": [1, 3], "wild": [4, 5]}
    assert rows(tmp_path) == ({f"slowmo, root={place}/pets": each for place, each in seeds.items()}, [])


def test_the_seeds_of_a_custom_module_that_rewrites_its_file_are_one_row_and_another_path_is_another(tmp_path):
    for seed, place in enumerate("aab"):
        train_here(tmp_path / str(seed), OWN, SHORT, f"+data.path={tmp_path / place}/table.gz", f"seed={seed}")
    found, (remark,) = rows(tmp_path)
    assert found == {"slowmo, path=a/table.gz": [0, 1], "slowmo, path=b/table.gz": [2]}
    assert remark.startswith("The files in table.gz have changed between runs")


def sweep(folder, *words, **variables):
    """Run a sweep on a custom module's data. As under a launcher, its jobs start no worker processes."""
    code, output = finish(command("train", folder, "-m", *TINY, SHORT, OWN, *words, LOCAL_RANK="0", **variables))
    assert code == 0, output


@pytest.mark.processes
def test_jobs_with_a_scratch_folder_each_have_the_same_data(tmp_path):
    sweep(tmp_path, "+top=scratch/${hydra:job.num}", "+data.root=${top}/data", "strategy=local_sgd,slowmo", "seed=1,2")
    found, (remark,) = rows(tmp_path)
    assert found == {"local_sgd": [1, 2], "slowmo": [1, 2]}
    assert remark.startswith("0/data and 1/data differ, but count as the same data")


@pytest.mark.slow
@pytest.mark.processes
def test_a_variable_that_names_other_data_for_the_same_seed_makes_two_rows(tmp_path):
    for language in ("english", "german"):
        sweep(tmp_path, "+data.root=${oc.env:CORPUS}/data", CORPUS=language)
    assert rows(tmp_path) == ({"slowmo, root=english/data": [1], "slowmo, root=german/data": [1]}, [])
