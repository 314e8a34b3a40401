"""Runs of edited code are different rows."""

import importlib
import sys
from dataclasses import replace

import pytest
import torch
from omegaconf import OmegaConf

from recipes.configuration.own_code import digests
from recipes.report import summary
from recipes.report.runs import find, group
from recipes.storage import run_folder
from recipes.storage.record import Record
from recipes.training.code_versions import KEY
from tests.recipes.outputs import record
from tests.recipes.small_runs import TINY, configuration, train_here

BASE = """
from recipes.images import ImageClassifier

class Base(ImageClassifier):
    def training_step(self, *batch):
        return {} * super().training_step(*batch)
"""
MINE = "model._target_=edited_model.Mine", "trainer.max_epochs=1"

DOCUMENTED = BASE.format(1).replace("(ImageClassifier):", '(ImageClassifier):\n    """A model."""')
DIGEST_OF_0_20 = "5e035ce7"
"""What a run of 0.20 has saved for that source."""


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """Return a function that writes the base class of a model, as if for a new process."""

    def forget():
        for name in ("edited_model", "edited_base"):
            sys.modules.pop(name, None)

    def write(source):
        (tmp_path / "edited_model.py").write_text("from edited_base import Base\nclass Mine(Base): ...\n")
        (tmp_path / "edited_base.py").write_text(source)
        importlib.invalidate_caches()
        forget()

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield write
    forget()


@pytest.mark.filterwarnings("ignore:This fit has")
def test_an_edit_starts_a_row_but_a_comment_does_not_and_finished_runs_stay_finished(edit, tmp_path):
    for seed, source in enumerate([BASE.format(1), BASE.format("1  ") + "# a comment\n", BASE.format(0.5)], 1):
        edit(source)
        train_here(tmp_path / "runs" / str(seed), *MINE, f"seed={seed}")
    (problem,), (remark,) = group(find([tmp_path / "runs"])[0])
    assert sorted(list(each.values) for each in problem.groups) == [[1, 2], [3]]
    assert all("code_digest=" in problem.name(each) for each in problem.groups)
    assert "edited_model.Mine was edited" in remark
    assert "digest" not in " ".join(summary.commands(problem))
    assert run_folder.plan(
        OmegaConf.to_container(configuration(tmp_path / "runs/1", [*TINY, *MINE, "seed=1"]))
    ).finished


@pytest.mark.filterwarnings("ignore:This fit has")
def test_a_run_that_resumes_with_edited_code_records_both_versions(edit, tmp_path):
    edit(BASE.format(1))
    train_here(tmp_path / "first", *MINE, "callbacks=checkpoint")
    edit(BASE.format(0.5))
    train_here(tmp_path / "second", *MINE)
    (checkpoint,) = (tmp_path / "first").rglob("last.ckpt")
    train_here(tmp_path / "resumed", *MINE, "trainer.max_epochs=2", f"ckpt_path={checkpoint}")
    first, second, resumed = (Record.read(tmp_path / name).code for name in ("first", "second", "resumed"))
    assert resumed == {"model": f"{first['model']}+{second['model']}"}


def test_no_docstring_is_a_part_of_a_digest_but_other_texts_are(edit):
    def digest(source):
        edit(source)
        return digests(OmegaConf.create({"model": {"_target_": "edited_model.Mine"}}))["model"]

    plain = "class Base:\n    name = 'a'\n    def step(self):\n        pass\n"
    documented = "'Module.'\nclass Base:\n\t'Class.'\n\tname = 'a'\n\t'Attribute.'\n\tdef step(self):\n\t\t'Step.'\n"
    assert digest(plain) == digest(documented) != digest(plain.replace("'a'", "'b'"))


@pytest.mark.filterwarnings("ignore:This fit has")
def test_runs_and_checkpoints_of_0_20_join_later_runs_of_their_code(edit, tmp_path):
    edit(DOCUMENTED)
    made = train_here(tmp_path / "1", *MINE, "callbacks=checkpoint")
    replace(made, code={"model": DIGEST_OF_0_20}, earlier_digests=None).write(tmp_path / "1")
    (path,) = (tmp_path / "1").rglob("last.ckpt")
    torch.save(torch.load(path) | {KEY: {"model": DIGEST_OF_0_20}}, path)
    train_here(tmp_path / "2", *MINE, "seed=2")
    assert train_here(tmp_path / "resumed", *MINE, "trainer.max_epochs=2", f"ckpt_path={path}").code == made.code
    edit(DOCUMENTED.replace("A model.", "The same model."))
    train_here(tmp_path / "3", *MINE, "seed=3")
    (problem,), remarks = group(find([tmp_path / name for name in "123"])[0])
    assert ([len(each.runs) for each in problem.groups], remarks) == ([3], [])


def test_runs_without_digests_join_the_only_version_and_strategies_are_compared_only_on_the_same_code(tmp_path):
    def rows(*runs):
        for label, seed, digest in runs:
            fields = {"label": label, "seed": seed, "slow_momentum": 0.5 if label == "slowmo" else None}
            code = digest and {"model": digest}
            record(settings={"model._target_": "mine.Model"}, code=code, **fields).write(tmp_path / f"{label}{seed}")
        (problem,), _ = group(find([tmp_path])[0])
        pairs = [(list(base.values), list(slow.values)) for base, slow in summary.slowmo_pairs(problem)]
        return sorted(list(each.values) for each in problem.groups), pairs

    assert rows(("local_sgd", 1, None), ("local_sgd", 2, "a")) == ([[1, 2]], [])
    assert rows(("slowmo", 3, "b"), ("slowmo", 4, "a")) == ([[1], [2], [3], [4]], [([2], [4])])
