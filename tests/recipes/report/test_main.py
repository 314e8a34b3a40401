"""The report on real runs, short ones on digits, and on folders in which there are none."""

import csv
import json
import os
import re
import shutil
import statistics
import struct
import subprocess
import sys
from dataclasses import replace
from html.parser import HTMLParser
from itertools import product
from pathlib import Path

import numpy
import pytest
from matplotlib.figure import Figure
from omegaconf import OmegaConf

from lightning_slowmo.colours import COLOURS
from recipes.configuration.composition import settings_of
from recipes.configuration.hydra_versions import register_resolver
from recipes.configuration.tables import compose_train
from recipes.report import plots, summary
from recipes.report.__main__ import main
from recipes.report.intervals import difference
from recipes.report.plots import INK, curve
from recipes.report.runs import Group, Problem, Run, find, group
from recipes.report.swept import sweeps
from recipes.storage.record import Record
from tests.recipes.outputs import record
from tests.recipes.report.grids import SLOW_MOMENTUM, SYNC_EVERY
from tests.recipes.small_runs import CONF, run_all, train_here

COMMON = ["trainer.max_epochs=2", "trainer.limit_train_batches=12"]
FIXED = {"ddp": [1, 2], "local_sgd": [1, 2], "sgp": [1, 2], "slowmo_sgp": [1, 2]}


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    """What four strategies left, and a sweep of two numbers of a fifth."""
    folder = tmp_path_factory.mktemp("outputs")
    runs = {folder / f"{name}_{seed}": [f"strategy={name}", f"seed={seed}"] for name in FIXED for seed in FIXED[name]}
    for every in (6, 12):
        for momentum in (0.2, 0.6):
            choice = [f"strategy.algorithm.sync_every={every}", f"strategy.algorithm.slow_momentum={momentum}"]
            for seed in (1, 2):
                runs[folder / f"slowmo_{every}_{momentum}_{seed}"] = ["strategy=slowmo", *choice, f"seed={seed}"]
    run_all({where: [*overrides, *COMMON] for where, overrides in runs.items()})
    return folder


@pytest.fixture
def problem(outputs):
    (problem,), _ = group(find([outputs])[0])
    return problem


def named(problem, name):
    (found,) = [each for each in problem.groups if problem.name(each) == name]
    return found


@pytest.mark.processes
def test_runs_that_differ_in_the_seed_alone_are_one_row(outputs, problem):
    names = [problem.name(each) for each in problem.groups]
    swept = [f"slowmo, sync_every={every}, slow_momentum={beta}" for every in (6, 12) for beta in (0.2, 0.6)]
    assert names == ["ddp", "local_sgd", *swept, "sgp", "slowmo_sgp"]
    assert all(list(each.values) == [1, 2] for each in problem.groups)
    assert problem.common == tuple(sorted(COMMON))
    values = [Record.read(outputs / f"sgp_{seed}").value for seed in (1, 2)]
    sgp = named(problem, "sgp")
    assert sgp.mean == pytest.approx(sum(values) / 2)
    assert sgp.half == pytest.approx(12.7062 * abs(values[0] - values[1]) / 2)  # Student's t of two values


@pytest.mark.processes
def test_the_parts_of_the_time_are_stated_for_the_rows_that_have_measured_them(outputs, problem):
    (line,) = [line for line in summary.time_lines(problem) if line.startswith("local_sgd ")]
    assert sum(map(int, re.findall(r"(\d+) %", line))) == pytest.approx(100, abs=2)
    assert not [line for line in summary.time_lines(problem) if line.startswith("ddp ")]


@pytest.mark.processes
def test_an_override_that_only_one_of_many_rows_lacks_is_stated_once(outputs, tmp_path):
    run_all({tmp_path / "ddp": ["strategy=ddp", "seed=1", COMMON[0]]})
    folders = [tmp_path, *(outputs / f"{name}_1" for name in ("local_sgd", "sgp", "slowmo_sgp"))]
    (many,), _ = group(find(folders)[0])
    assert [many.name(each) for each in many.groups] == ["ddp", "local_sgd", "sgp", "slowmo_sgp"]
    assert many.shared_phrases() == [f"with {COMMON[0]}", f"but ddp with {COMMON[1]}"]
    (few,), _ = group(find(folders[:2])[0])
    assert [few.name(each) for each in few.groups] == ["ddp", "local_sgd, limit_train_batches=12"]


@pytest.mark.processes
def test_a_strategy_over_another_optimizer_is_paired_with_all_reduce_over_that_optimizer(outputs, tmp_path):
    adam = ["optimizer=adam", "seed=1", *COMMON]
    run_all({tmp_path / name: [f"strategy={name}", *adam] for name in ("ddp", "local_sgd")})
    (problem,), _ = group(find([tmp_path, outputs / "ddp_1", outputs / "local_sgd_1"])[0])
    assert problem.name(problem.groups[0]) == "ddp, optimizer=adam"
    lead = Record.read(outputs / "local_sgd_1").value - Record.read(outputs / "ddp_1").value
    assert summary.optimizer_lines(problem) == [f"local_sgd vs. ddp: {lead:+.2f}."]


@pytest.mark.processes
@pytest.mark.usefixtures("without_rendering")
def test_the_table_says_what_the_records_say(outputs, tmp_path, capsys):
    main([str(outputs), "--out", str(tmp_path), "--title", "Digits"], made_by="python -m this_one")
    printed = capsys.readouterr().out
    text = (tmp_path / "table.md").read_text()
    assert text.startswith(printed.partition("\n\nWritten to")[0])
    ddp, sgp = ([Record.read(outputs / f"{name}_{seed}") for seed in (1, 2)] for name in ("ddp", "sgp"))
    cells = [cell.strip() for cell in re.search(r"^\| sgp +\|(.*)\|$", text, re.MULTILINE)[1].split("|")]
    values = [each.value for each in sgp]
    above = [one.value - other.value for one, other in zip(sgp, ddp, strict=True)]
    assert cells[0] == f"{statistics.mean(values):.2f} ± {12.7062 * statistics.stdev(values) / 2**0.5:.2f}"
    assert cells[1].startswith(f"{statistics.mean(above):+.2f}")
    assert float(cells[2]) == pytest.approx(sgp[0].mb_sent, abs=6e-5)
    assert float(cells[3]) == pytest.approx(24 * 4 * sgp[0].parameters / 1e6, abs=6e-5)  # one model per step
    assert cells[5:] == ["24", "2", "2"]
    assert "slowmo-train --multirun strategy=ddp trainer.max_epochs=2" in text
    assert "```bash\npython -m this_one\n" in text
    latex = (tmp_path / "table.tex").read_text()
    assert latex.startswith("% python -m this_one\n")
    (line,) = [line.strip() for line in latex.splitlines() if line.strip().startswith(r"slowmo\_sgp ")]
    assert line.endswith(r" \\")
    (columns,) = re.findall(r"\\begin{tabular}{(\w+)}", latex)
    assert line.count(" & ") == len(columns) - 1
    assert "workers: 2" in latex  # shared by all rows, so it is in the caption
    with (tmp_path / "table.csv").open(newline="") as file:
        rows = {row["run"]: row for row in csv.DictReader(file)}
    assert float(rows["sgp"]["mean"]) == pytest.approx(statistics.mean(values))
    assert float(rows["sgp"]["difference"]) == pytest.approx(statistics.mean(above))
    assert (rows["slowmo_sgp"]["sync_every"], rows["slowmo_sgp"]["paper"]) == ("48", "")


@pytest.mark.usefixtures("without_rendering")
def test_a_base_and_slowmo_over_it_stand_next_to_the_papers_difference(tmp_path):
    base, slow = (
        [train_here(tmp_path / f"{row}{seed}", f"experiment=digits/{row}", f"seed={seed}", *short) for seed in (1, 2)]
        for row, short in {"sgp": COMMON, "slowmo_sgp": [*COMMON, "strategy.algorithm.sync_every=4"]}.items()
    )
    main([str(tmp_path), "--paper", "cifar10", "--also", "train/epoch_loss"])
    before, after = (statistics.mean(run.value for run in runs) for runs in (base, slow))
    losses = [statistics.mean(run.metrics["train/epoch_loss"] for run in runs) for runs in (base, slow)]
    for name in ("table.md", "index.html"):
        text = (tmp_path / "report" / name).read_text()
        assert f"{before:.2f} → {after:.2f}" in text
        assert f"{losses[0]:.4f} → {losses[1]:.4f}" in text
        assert "+0.42 (93.90 → 94.32)" in text
    assert (tmp_path / "report" / "train_epoch_loss.png").is_file()
    with pytest.raises(SystemExit, match="has no published figures"):
        main([str(tmp_path), "--paper", "digits"])


@pytest.mark.usefixtures("without_rendering")
@pytest.mark.parametrize("held_out", [0, 0.1])
def test_a_report_plots_the_training_loss_and_says_whether_it_validates_on_the_test_set(held_out, tmp_path):
    train_here(tmp_path, *COMMON, f"data.held_out={held_out}")
    main([str(tmp_path)])
    assert (tmp_path / "report" / "train_epoch_loss.png").is_file()
    for name in ("table.md", "index.html"):
        text = (tmp_path / "report" / name).read_text()
        assert ("The validation set of these runs is the test set" in text) == (held_out == 0)
        assert "95 %" not in text


@pytest.mark.parametrize(("seeds", "has_bars"), [([1], False), ([1, 2], True)])
def test_a_sweep_has_error_bars_only_with_several_seeds(seeds, has_bars, tmp_path, monkeypatch):
    for every, seed in product((6, 12), seeds):
        record(sync_every=every, seed=seed, value=every + seed).write(tmp_path / f"{every}_{seed}")
    (problem,), _ = group(find([tmp_path])[0])
    axes = drawn_axes(problem, monkeypatch)[f"by_{SYNC_EVERY}"]
    assert [series.has_yerr for series in axes.containers] == [has_bars]


@pytest.mark.usefixtures("without_rendering")
def test_curves_show_the_validation_loss_if_the_metric_has_no_validation_counterpart(tmp_path):
    replace(train_here(tmp_path, "trainer.max_epochs=2"), metric="test/bleu").write(tmp_path)
    main([str(tmp_path)])
    assert "val/loss over optimizer steps" in (tmp_path / "report" / "index.html").read_text()


@pytest.mark.slow
@pytest.mark.processes
def test_the_plots_are_pictures_and_their_points_are_logged_numbers(outputs, problem, tmp_path):
    main([str(outputs), "--out", str(tmp_path)])
    names = [
        f"by_{SLOW_MOMENTUM}",
        f"by_{SYNC_EVERY}",
        "learning_rate",
        "over_mb",
        "over_seconds",
        "over_steps",
        "train_epoch_loss",
    ]
    assert sorted(path.stem for path in tmp_path.glob("*.png")) == names
    for name in names:
        content = (tmp_path / f"{name}.png").read_bytes()
        assert content[:8] == b"\x89PNG\r\n\x1a\n"
        assert min(struct.unpack(">II", content[16:24])) > 400
        assert (tmp_path / f"{name}.pdf").read_bytes()[:5] == b"%PDF-"
    slowmo = named(problem, "slowmo, sync_every=6, slow_momentum=0.6")
    by_step, by_mb = (curve(slowmo, "val/accuracy", axis) for axis in ("steps", "mb"))
    assert [x for x, _, _ in by_step] == [12, 24]
    logged = []
    for seed in (1, 2):
        with (outputs / f"slowmo_6_0.6_{seed}" / "csv" / "metrics.csv").open(newline="") as file:
            logged.append([(float(row["progress/mb_sent"]), float(row["val/accuracy"]))
                           for row in csv.DictReader(file) if row["val/accuracy"]])  # fmt: skip
    for point, (_, mean, seeds), runs in zip(by_mb, by_step, zip(*logged, strict=True), strict=True):
        assert point[0] == pytest.approx(statistics.mean(mb for mb, _ in runs))
        assert point[1] == mean == pytest.approx(statistics.mean(value for _, value in runs))
        assert seeds == pytest.approx([value for _, value in runs])


@pytest.mark.processes
def test_sweeps_are_lines_over_one_number_with_the_other_one_fixed(problem):
    over_tau, over_beta = sweeps(problem)[SYNC_EVERY].lines, sweeps(problem)[SLOW_MOMENTUM].lines
    assert {name: [each.record.sync_every for each in line] for name, line in over_tau.items()} == {
        "slowmo, slow_momentum=0.2": [6, 12],
        "slowmo, slow_momentum=0.6": [6, 12],
    }
    assert {name: [each.record.slow_momentum for each in line] for name, line in over_beta.items()} == {
        "slowmo, sync_every=6": [0.2, 0.6],
        "slowmo, sync_every=12": [0.2, 0.6],
    }


class Resources(HTMLParser):
    """Collects what a browser would fetch, and the names of all elements."""

    def __init__(self):
        super().__init__()
        self.fetched, self.tags = [], set()

    def handle_starttag(self, tag, attributes):
        self.tags.add(tag)
        for name, value in attributes:
            if name in ("src", "href", "xlink:href", "srcset", "data", "poster"):
                self.fetched.append(value)


@pytest.mark.processes
def test_the_report_page_is_self_contained(outputs, tmp_path):
    main([str(outputs), "--out", str(tmp_path), "--title", "A <title>"])
    page = (tmp_path / "index.html").read_text()
    parser = Resources()
    parser.feed(page)
    assert all(reference.startswith("#") for reference in parser.fetched)
    assert not parser.tags & {"script", "link", "img", "iframe", "object"}
    assert "@import" not in page
    assert not re.search(r"url\((?!#)", page)
    assert page.count("<svg") == 7
    assert INK not in page
    assert "currentColor" in page
    assert "prefers-color-scheme: dark" in page
    assert "A &lt;title&gt;" in page
    assert str(outputs) not in page


@pytest.mark.processes
@pytest.mark.usefixtures("without_rendering")
def test_unfinished_and_broken_runs_are_named_and_left_out(outputs, tmp_path, capsys):
    mixed = tmp_path / "mixed"
    shutil.copytree(outputs / "ddp_1", mixed / "good")
    for name in ("stopped", "no_number", "no_json", "other_json", "cut_csv"):
        shutil.copytree(outputs / "ddp_2", mixed / name)
    (mixed / "stopped" / "result.json").unlink()
    values = json.loads((mixed / "no_number" / "result.json").read_text())
    (mixed / "no_number" / "result.json").write_text(json.dumps(values | {"value": None}))
    (mixed / "no_json" / "result.json").write_text('{"experiment": "cut sho')
    (mixed / "other_json" / "result.json").write_text('{"accuracy": 93}')
    (mixed / "cut_csv" / "csv" / "metrics.csv").write_text("epoch,step,val/loss\n0,9,0.5\n0,nineteen,0.4\n")
    main([str(mixed), "--out", str(tmp_path / "report")])
    said = capsys.readouterr()
    lines = said.err.splitlines()
    assert len(lines) == 5
    for name in ("no_number cannot be read", "no_json cannot be read",
                 "other_json cannot be read", "cut_csv cannot be read: csv/metrics.csv is damaged"):  # fmt: skip
        assert sum(f"mixed/{name}" in line for line in lines) == 1, name
    assert "value must be float, got None" in said.err
    assert re.fullmatch(r"Not finished, or failed: 1 \(.*mixed/stopped\)\.", lines[0])
    assert re.search(r"\| ddp +\| +[\d.]+ \|.*\| +1 \|", said.out)


@pytest.mark.processes
def test_of_two_runs_with_the_same_seed_the_later_counts(outputs, tmp_path):
    for name in ("first", "second"):
        shutil.copytree(outputs / "ddp_1", tmp_path / name)
    record = replace(Record.read(tmp_path / "second"), value=12.5)
    record.write(tmp_path / "second")
    problems, remarks = group(find([tmp_path])[0])
    assert [each.values for each in problems[0].groups] == [{1: 12.5}]
    assert len(remarks) == 1
    assert "first is skipped" in remarks[0]


def verdicts(outputs, tmp_path, values, paper=None, mode="max"):
    """What is said when SGP without and with SlowMo came to other values than in truth."""
    for name, pair in values.items():
        for seed, value in zip((1, 2), pair, strict=True):
            stands_for = paper and {
                "title": "SlowMo",
                "arxiv": "1",
                "table": "Table 1",
                "row": name,
                "value": paper[name],
                "spread": 0.2,
            }
            record = Record.read(outputs / f"{name}_{seed}")
            replace(record, value=value, mode=mode, paper=stands_for).write(tmp_path / f"{name}_{seed}")
    (problem,), _ = group(find([tmp_path])[0])
    return [*summary.slowmo_lines(problem), *summary.order_lines(problem)]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("slow", "mode", "expected"),
    [
        ((93.0, 93.5), "max", "+1.05 ± 0.64: better with SlowMo."),
        ((93.0, 93.5), "min", "+1.05 ± 0.64: worse with SlowMo."),
        ((91.0, 91.5), "max", "-0.95 ± 0.64: worse with SlowMo."),
        ((93.0, 93.0), "max", "+0.80 ± 2.54: no significant difference."),
        ((93.0, 93.4), "max", "+1.00: no interval (too few seeds, or identical differences)."),
        ((92.0, 92.4), "max", "+0.00: no interval (too few seeds, or identical differences)."),
        ((float("nan"), 92.8), "max", "no interval (too few seeds, or identical differences)."),
    ],
)
def test_a_difference_counts_if_its_interval_does_not_contain_0(outputs, tmp_path, slow, mode, expected):
    (line,) = verdicts(outputs, tmp_path, {"sgp": (92.0, 92.4), "slowmo_sgp": slow}, mode=mode)
    assert line.startswith("slowmo_sgp vs. sgp: ")
    assert line.endswith(expected)


@pytest.mark.parametrize("seeds", [2, 3, 5])
def test_of_equal_strategies_one_pair_in_twenty_seems_to_differ(seeds):
    pairs = numpy.random.default_rng(seeds).normal(90, 1, (2000, 2, seeds))
    seen = [difference(dict(enumerate(a)), dict(enumerate(b))).is_seen for a, b in pairs.tolist()]
    assert 0.03 < statistics.mean(seen) < 0.07


def runs(tmp_path, **records):
    """Finished runs that were made up."""
    for name, each in records.items():
        each.write(tmp_path / name)
    return [Run(tmp_path / name, each, {}) for name, each in records.items()]


def test_runs_are_grouped_by_their_settings_and_not_by_their_command_line(tmp_path):
    called = {"label": "mine", "overrides": ["strategy=mine", "trainer.max_epochs=3"], "options": ["--config-dir=c"]}
    rates = {"a": 0.7, "b": 0.05, "c": 0.7}
    made = {
        name: record(**called, seed=seed, settings={"strategy.algorithm.outer_lr": rate, "trainer.max_epochs": 3})
        for seed, (name, rate) in enumerate(rates.items())
    }
    made["d"] = replace(made["a"], seed=3, overrides=["strategy=mine"], options=[])  # its file says 3 epochs
    (problem,), _ = group(runs(tmp_path, **made))
    found = {problem.name(each): list(each.values) for each in problem.groups}
    assert found == {"mine, outer_lr=0.05": [1], "mine, outer_lr=0.7": [0, 2, 3]}
    python = "slowmo-train --config-dir=c"
    assert f"{python} strategy=mine trainer.max_epochs=3 ++strategy.algorithm.outer_lr=0.05 seed=1" in (
        summary.commands(problem)
    )


def test_an_override_that_only_repeats_a_setting_for_one_seed_does_not_name_the_row(tmp_path):
    train_here(tmp_path / "repeated", "seed=1", "optimizer.momentum=0.9")
    train_here(tmp_path / "plain", "seed=2")
    train_here(tmp_path / "changed", "seed=1", "optimizer.momentum=0.5")
    (problem,), _ = group(find([tmp_path])[0])
    seeds = {problem.name(each).partition(", ")[2]: list(each.values) for each in problem.groups}
    assert seeds == {"": [1, 2], "momentum=0.5": [1]}


def test_older_records_are_grouped_by_the_fields_that_they_have(tmp_path):
    older = {"label": "mine", "overrides": ["strategy=mine"], "sync_every": 24, "slow_momentum": None}
    made = {
        f"run_{seed}": record(**older, seed=seed, algorithm=f"DiLoCo(sync_every=24, outer_lr={rate})")
        for seed, rate in enumerate((0.7, 0.05, 0.7))
    }
    (problem,), _ = group(runs(tmp_path, **made))
    assert sorted(len(each.runs) for each in problem.groups) == [1, 2]
    assert any("outer_lr=0.05" in problem.name(each) for each in problem.groups)


def test_the_order_of_runs_and_of_logs_survives_a_copy_that_loses_modification_times(tmp_path):
    runs(tmp_path, z_first=record(value=1.0), a_second=record(value=2.0))
    logs = tmp_path / "a_second" / "csv"
    logs.mkdir()
    for loss, name in enumerate(["before_1700000000000000000.csv", "before_1700000009000000000.csv", "metrics.csv"]):
        (logs / name).write_text("step,val/loss\n" + "".join(f"{step},{loss}\n" for step in range(loss, 3)))
        os.utime(logs / name, (100 - loss, 100 - loss))
    os.utime(tmp_path / "a_second" / "result.json", (0, 0))
    (problem,), _ = group(find([tmp_path])[0])
    (run,) = problem.groups[0].runs
    assert run.record.value == 2.0
    assert run.history == {step: {"val/loss": step} for step in range(3)}


def test_linked_folders_are_searched_and_macos_metadata_is_skipped(tmp_path):
    runs(tmp_path / "scratch", one=record(seed=1))
    runs(tmp_path / "outputs", two=record(seed=2))
    (tmp_path / "outputs/cluster").symlink_to(tmp_path / "scratch")
    (tmp_path / "scratch/back").symlink_to(tmp_path / "outputs")
    (tmp_path / "outputs/__MACOSX/two/.hydra").mkdir(parents=True)
    (tmp_path / "outputs/two/csv").mkdir()
    (tmp_path / "outputs/two/csv/._metrics.csv").write_bytes(b"\0\5\26\7")
    found, remarks = find([tmp_path / "outputs"])
    assert (sorted(run.record.seed for run in found), remarks) == ([1, 2], [])


def test_seeds_from_machines_with_different_caches_are_one_row(tmp_path):
    made = {home: record(seed=i, settings={"data.text.cache": f"/{home}/.cache"}) for i, home in enumerate("ab")}
    runs(tmp_path, **made)
    (problem,), _ = group(find([tmp_path])[0])
    assert [list(each.values) for each in problem.groups] == [[0, 1]]


@pytest.mark.processes
def test_the_report_is_utf8_in_any_locale(tmp_path):
    runs(tmp_path, **{f"run_{seed}": record(seed=seed, value=seed) for seed in (1, 2)})
    ascii_locale = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "PYTHONIOENCODING": ""}
    command = [sys.executable, "-m", "recipes.report", str(tmp_path)]
    assert b" 1.50 ? 6.35 |" in subprocess.run(command, env=ascii_locale, stdout=subprocess.PIPE, check=True).stdout
    for name in ("table.md", "index.html"):
        assert "1.50 ± 6.35" in (tmp_path / "report" / name).read_text(encoding="utf-8")


@pytest.mark.usefixtures("without_rendering")
def test_an_unwritable_output_folder_names_its_option(tmp_path):
    runs(tmp_path, one=record())
    (tmp_path / "report").touch()
    with pytest.raises(SystemExit, match=r"report cannot be written .* with --out"):
        main([str(tmp_path)])


def test_a_url_is_refused_as_the_output_folder(tmp_path, monkeypatch, capsys):
    runs(tmp_path, one=record())
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit):
        main(["one", "--out", "memory://bucket/report"])
    assert re.search("--out: memory://bucket/report is a URL.* Mount", capsys.readouterr().err)
    assert [path.name for path in tmp_path.iterdir()] == ["one"]


@pytest.mark.parametrize("seeds", [[1], [1, 2]])
def test_the_latex_caption_explains_intervals_only_if_there_are_some(seeds):
    row = Group(tuple(Run(Path(), record(seed=seed, value=seed), {}) for seed in seeds))
    assert ("confidence interval" in summary.latex(Problem((row,)))) == (len(seeds) > 1)


@pytest.mark.usefixtures("without_rendering")
def test_models_of_different_sizes_are_not_given_the_size_of_the_first(tmp_path):
    runs(tmp_path, **{str(n): record(parameters=n, settings={"model.width": n}) for n in (1000, 4000)})
    main([str(tmp_path)])
    for name in ("table.md", "table.tex", "index.html"):
        assert "1,000 to 4,000 parameters" in (tmp_path / "report" / name).read_text()


@pytest.mark.usefixtures("without_rendering")
def test_the_plots_of_two_metrics_do_not_overwrite_each_other(tmp_path):
    runs(tmp_path, final=record(metric="test/accuracy"), trial=record(metric="val/accuracy"))
    main([str(tmp_path)])
    found = sorted(path.stem for path in tmp_path.glob("report/*.png"))
    assert found == ["digits_mlp_over_mb", "digits_mlp_test_accuracy_over_mb"]


@pytest.mark.usefixtures("without_rendering")
def test_of_many_remarks_the_first_are_printed_and_the_page_has_all(tmp_path, capsys):
    runs(tmp_path, **{str(trial): record() for trial in range(26)})
    main([str(tmp_path)])
    assert capsys.readouterr().err.splitlines()[20:] == ["index.html has 5 more such remarks."]
    assert (tmp_path / "report/index.html").read_text().count("is skipped") == 25


def test_seeds_from_different_commits_cause_a_note(tmp_path):
    versions = ({"code": "a"}, {"code": "a with edits"})
    _, remarks = group(runs(tmp_path, **{f"run_{i}": record(seed=i, versions=each) for i, each in enumerate(versions)}))
    assert remarks == ["slowmo: its seeds ran with different versions (see Versions)."]


@pytest.mark.processes
def test_the_papers_figures_stand_beside_ours(outputs, tmp_path):
    paper = {"ddp": 92.66, "sgp": 93.90, "slowmo_sgp": 94.32}
    values = {"ddp": (92.0, 92.4), "sgp": (91.0, 91.41), "slowmo_sgp": (93.0, 93.42)}
    pair, order = verdicts(outputs, tmp_path, values, paper)
    assert pair.endswith("better with SlowMo. The paper has +0.42.")
    assert "3 pairwise orderings of these rows, 2 are confirmed" in order
    assert "1 are reversed" in order
    (problem,), _ = group(find([tmp_path])[0])
    assert summary.head(problem)[3] == "paper"
    assert [row[3] for row in summary.rows(problem)] == ["92.66 ± 0.2", "93.90 ± 0.2", "94.32 ± 0.2"]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("without_rendering")
def test_the_curves_follow_another_metric(outputs, tmp_path):
    main([str(outputs), "--out", str(tmp_path), "--metric", "val/loss"])
    assert 'aria-label="val/loss over optimizer steps"' in (tmp_path / "index.html").read_text()
    with pytest.raises(SystemExit, match=r"No run logged 'val/lost'\. They logged: .*val/loss"):
        main([str(outputs), "--out", str(tmp_path), "--metric", "val/lost"])


def test_a_folder_without_runs_gives_a_clear_error(tmp_path):
    with pytest.raises(SystemExit, match="No finished run in"):
        main([str(tmp_path)])
    with pytest.raises(SystemExit, match="There is no folder"):
        main([str(tmp_path / "elsewhere")])


def drawn_axes(problem, monkeypatch):
    """Return the axes of each plot by its name, without rendering them."""
    found = {}
    monkeypatch.setattr(plots, "_picture", lambda name, _, plot: plot(found.setdefault(name, Figure().subplots())))
    plots.draw(problem, "val/accuracy")
    return found


@pytest.mark.parametrize("setting", ["model.decay_norms=false", "trainer.limit_val_batches=0"])
def test_the_logged_rate_is_plotted_also_with_parameter_groups_and_without_validation(setting, tmp_path, monkeypatch):
    schedule = "schedule=milestones", "schedule.warmup_epochs=0", "trainer.max_epochs=1", "trainer.log_every_n_steps=1"
    train_here(tmp_path, *schedule, setting)
    (problem,), _ = group(find([tmp_path])[0])
    (line,) = drawn_axes(problem, monkeypatch)["learning_rate"].lines
    assert list(line.get_xdata()) == [1, 2, 3, 4]
    assert list(line.get_ydata()) == pytest.approx([0.1, 0.1, 0.01, 0.001])


@pytest.mark.filterwarnings("ignore:This fit has")
@pytest.mark.parametrize("strategy", COLOURS)
def test_a_strategy_with_a_colour_of_its_own_is_plotted_in_it(strategy, tmp_path, monkeypatch):
    train_here(tmp_path, f"strategy={strategy}", "trainer.max_epochs=1", "trainer.log_every_n_steps=1")
    (problem,), _ = group(find([tmp_path])[0])
    (line,) = drawn_axes(problem, monkeypatch)["over_steps"].lines
    assert line.get_color() == COLOURS[strategy]


@pytest.mark.parametrize(("seeds", "bars"), [([1], 0), ([1, 2], 2), (range(5), 2)])
def test_only_several_seeds_get_error_bars(seeds, bars, tmp_path, monkeypatch):
    def row(every):
        return Group(tuple(Run(tmp_path, record(seed=seed, value=seed, sync_every=every), {}) for seed in seeds))

    axes = drawn_axes(Problem((row(6), row(12))), monkeypatch)
    for name, count in ("over_mb", bars * (len(seeds) >= 5)), (f"by_{SYNC_EVERY}", bars):
        caps = [y for each in axes[name].containers for cap in each.lines[1][:1] for y in cap.get_ydata()]
        assert numpy.isfinite(numpy.array(caps, dtype=float)).sum() == count


@pytest.mark.filterwarnings("ignore:This fit has")
def test_a_sweep_plots_a_strategy_in_its_colour_and_others_in_none_of_those(tmp_path, monkeypatch):
    for strategy in ("slowmo", "qprsgd"):
        for period in (1, 2):
            overrides = f"strategy={strategy}", f"strategy.algorithm.sync_every={period}", "trainer.max_epochs=1"
            train_here(tmp_path / f"{strategy}_{period}", *overrides)
    (problem,), _ = group(find([tmp_path])[0])
    series = drawn_axes(problem, monkeypatch)[f"by_{SYNC_EVERY}"].containers
    colours = {each.get_label(): each.lines[0].get_color() for each in series}
    assert colours["slowmo"] == COLOURS["slowmo"]
    assert colours["qprsgd"] not in COLOURS.values()


@pytest.mark.parametrize(
    ("experiment", "differences"),
    [
        ("cifar10/osgp", ["optimizer.weight_decay=5e-5 gives theirs", "before the slow update"]),
        ("imagenet/slowmo_osgp", ["optimizer.weight_decay=5e-5 gives theirs", "before the slow update"]),
        ("wmt16/slowmo_sgp", ["in fairseq each token", "before the slow update"]),
    ],
)
def test_a_report_names_the_differences_from_the_authors_code(experiment, differences, tmp_path):
    paper = OmegaConf.to_container(compose_train([f"experiment={experiment}"]).paper)
    earlier = {key: value for key, value in paper.items() if key != "differences"}
    for seed, stated in enumerate([paper, earlier], start=1):
        (tmp_path / str(seed)).mkdir()
        record(paper=stated, seed=seed).write(tmp_path / str(seed))
    (problem,), _ = group(find([tmp_path])[0])
    assert len(problem.groups) == 1  # a run of an earlier version is another seed of the same row
    about = summary.paper_lines(problem)[0].partition("Differences from the authors' released code: ")[2]
    assert all(each in about for each in differences)


@pytest.mark.usefixtures("without_rendering")
def test_each_run_is_named_with_its_folder(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name, seed, value in ("first", 1, 3.0), ("second", 2, 5.0):
        record(seed=seed, value=value).write(Path("sweep", name))
    main(["sweep"])
    assert "The best run is in sweep/second." in capsys.readouterr().out
    for file in ("table.md", "table.csv", "index.html"):
        assert "sweep/first" in Path("sweep/report", file).read_text()


@pytest.mark.usefixtures("without_rendering")
@pytest.mark.parametrize(
    ("file", "content"),
    [
        ("result.json", {"overrides": [1]}),
        ("result.json", {"metrics": {"val/loss": "low"}}),
        ("result.json", {"workers": 0}),
        ("result.json", {"value": 10**400}),
        ("result.json", {"paper": {"title": ["two", "titles"]}}),
        ("result.json", {"parts": [{"settings": [1]}]}),
        (".hydra/hydra.yaml", "[" * 1000 + "]" * 1000),
        (".hydra/hydra.yaml", "hydra: {overrides: {task: 3}}"),
        ("csv/metrics.csv", "step,val/accuracy\n-1,3\n"),
    ],
)
def test_a_damaged_run_is_listed_and_the_others_are_reported(file, content, tmp_path, capsys):
    for seed, name in enumerate(["sound", "damaged"]):
        record(seed=seed).write(tmp_path / name)
    (path := tmp_path / "damaged" / file).parent.mkdir(exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(json.loads(path.read_text()) | content))
    main([str(tmp_path), "--bandwidth", "1gbit"])
    assert "damaged cannot be read" in capsys.readouterr().err
    (row,) = csv.DictReader((tmp_path / "report/table.csv").read_text().splitlines())
    assert row["seeds"] == "0"


@pytest.mark.parametrize("by_path", [False, True])
@pytest.mark.usefixtures("without_rendering")
def test_config_files_are_read_only_from_the_folder_that_the_user_names(by_path, tmp_path):
    calls = []
    register_resolver("noted", lambda: calls.append(1) or 0.1, replace=True)
    (tmp_path / "conf/experiment").mkdir(parents=True)
    file = "# @package _global_\noptimizer:\n  lr: ${noted:}\npaper: {title: Mine, row: mine, value: 90.0}\n"
    (tmp_path / "conf/experiment/mine.yaml").write_text(file)
    options, overrides = [f"--config-dir={tmp_path}/conf"], ["experiment=mine", "trainer.max_epochs=1"]
    own = settings_of([*options, *overrides])
    name = os.path.relpath(tmp_path / "conf/experiment/mine", CONF / "experiment") if by_path else "mine"
    paper = {"title": "Mine", "row": "mine", "value": 90.0}
    record(experiment=name, options=options * (not by_path), overrides=overrides, settings=own, paper=paper).write(
        tmp_path / "run"
    )
    calls.clear()
    main([str(tmp_path / "run")])
    assert not calls
    if not by_path:
        assert "deviates from mine: trainer.max_epochs=1." in (tmp_path / "run/report/table.md").read_text()
        main([str(tmp_path / "run"), "--config-dir", str(tmp_path / "conf")])
        assert "trainer.max_epochs=1 instead of" in (tmp_path / "run/report/table.md").read_text()
