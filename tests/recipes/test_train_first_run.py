"""What a new user meets: mistakes are reported once and before training, and a short trial ends in a report."""

import csv
import shlex
from dataclasses import replace

import pytest

from lightning_slowmo import DiLoCo, Lean, SlowMo, SlowMoStrategy
from recipes import tune
from recipes.configuration.config import check_files
from recipes.report.__main__ import main as report
from recipes.reproduce import pool
from recipes.reproduce.__main__ import main as reproduce
from tests.recipes.small_runs import train_here


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def table(folder, report="", row="digits/slowmo", suffix="yaml"):
    (folder / "table").mkdir()
    (folder / f"table/mine.{suffix}").write_text(f"rows: [{row}]\nseeds: [1]\nreport: '{report}'\n")
    return ["mine", "--config-dir", str(folder), "--launch", "simulated"]


@pytest.mark.parametrize(
    ("command", "options"),
    [
        (reproduce, ""),
        (reproduce, "--launch simulated"),
        (reproduce, "--launch torchrun --rendezvous 127.0.0.1:0"),
        (tune.main, "--grid optimizer.lr=0.1"),
    ],
)
def test_missing_data_stop_each_launcher_before_its_first_run(command, options, tmp_path):
    with pytest.raises(SystemExit, match=r"Krizhevsky.*`git clone"):
        command(["cifar10_small", "--rows", "slowmo", "--seeds", "1", *options.split()])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("file", "options", "message"),
    [
        ({"report": "--targte 95"}, "", "`report` of the table mine: error: unrecognized arguments: --targte"),
        ({"report": "--paper none"}, "", "There is no table 'none'"),
        ({"suffix": "yml"}, "", "mine.yml to mine.yaml"),
        ({"row": "digits"}, "", "choose one of digits/ddp, digits/lean"),
        ({}, "--seeds 1-3", "as in --seeds 1,2,3"),
        ({}, "+sead=1", "digits_slowmo: sead is not known"),
        ({"row": "cifar10/sgp"}, "--launch local", "needs 32 nodes: add --launch slurm"),
    ],
)
def test_a_mistake_in_a_table_is_explained_before_training(file, options, message, tmp_path, capsys):
    with pytest.raises(SystemExit) as stop:
        reproduce([*table(tmp_path, **file), *options.split()])
    assert message in f"{stop.value} {capsys.readouterr().err}"
    assert not (tmp_path / "outputs").exists()


def test_a_misspelt_metric_of_the_report_is_announced_before_training(tmp_path):
    with pytest.warns(UserWarning, match="asks for val/los, but the model logs .*val/loss"):
        reproduce([*table(tmp_path, "--also val/los"), "--dry-run"])


def test_a_folder_of_experiments_lists_its_files():
    with pytest.raises(SystemExit, match="experiment=digits is a folder: choose one of digits/ddp, "):
        check_files(["experiment=digits"])


@pytest.mark.parametrize("kind", [SlowMo, DiLoCo, Lean, SlowMoStrategy])
def test_a_papers_symbol_points_to_its_argument(kind):
    with pytest.raises(TypeError, match=r"(write|Did you mean) sync_every"):
        kind(tau=12)


def test_a_trial_without_a_validation_ends_in_a_report(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("recipes.reproduce.__main__.train_all", lambda jobs, _: [*filter(None, map(pool._train, jobs))])
    reproduce([*table(tmp_path, "--also val/loss --metric val/loss --target 1"), "trainer.max_steps=2"])
    printed = capsys.readouterr()
    assert "Left out of the report: val/loss" in printed.err
    assert "There are no plots" in printed.out
    assert "Left out of the report" in (tmp_path / "outputs/reproduce/mine/report/index.html").read_text()
    command = (tmp_path / "outputs/reproduce/mine/report/table.md").read_text().split("```bash\n")[1].splitlines()[0]
    reproduce(shlex.split(command.removeprefix("slowmo-reproduce ")))
    assert "1 of 1 runs have already finished" in capsys.readouterr().out


def test_names_stay_text_in_every_format(tmp_path):
    for number, name in enumerate(["=1+1|<b>", r"_a $\no$"]):
        run = train_here(tmp_path / str(number), "trainer.max_epochs=1")
        replace(run, label=name, data=f"sets/{number}").write(tmp_path / str(number))
    report([".", "--title", "*a*\n[b](c)"])
    with (tmp_path / "report/table.csv").open() as file:
        assert [row["run"] for row in csv.DictReader(file)] == ["'=1+1|<b>", r"_a $\no$"]
    text = (tmp_path / "report/table.md").read_text()
    assert text.startswith(r"# \*a\* [b]\(c)")
    assert r"| =1+1\|&lt;b> |" in text
    assert r"| \_a \$\\no\$ |" in text
    assert (tmp_path / "report/sets_1_mlp_over_steps.png").is_file()
