"""The report of a search shows its best trials first, keeps all of them, and takes work in proportion to them."""

import cProfile
import csv
import math
import pstats
import random
import re
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

import pytest

from recipes.report import csv_files, plots, summary
from recipes.report.__main__ import main, write
from recipes.report.origin import Origin
from recipes.report.predicted import Network
from recipes.report.runs import Group, Problem
from recipes.report.target import choose_target
from recipes.storage.record import Record
from tests.recipes.report.grids import SLOW_MOMENTUM, SYNC_EVERY, axes_of, row
from tests.recipes.small_runs import TINY, command, finish


def trials(count, labels=("slowmo",), **fields):
    """Return the rows of a random search. The first has diverged."""
    draw = random.Random(count)
    found = []
    for number in range(count):
        settings = {"optimizer.lr": 10 ** draw.uniform(-3, 0), SYNC_EVERY: draw.choice([3, 6, 12])}
        settings |= {SLOW_MOMENTUM: draw.random(), "model.activation": draw.choice(["relu", "gelu"])}
        found.append(
            row(settings, draw.uniform(80, 90) if number else math.nan, labels[number % len(labels)], **fields)
        )
    return found


@pytest.mark.parametrize("mode", ["max", "min"])
def test_the_page_and_the_printed_table_start_with_the_best_and_the_files_keep_every_row(mode, tmp_path):
    problem = Problem(tuple(trials(40, mode=mode)))
    printed = write(tmp_path, "Search", [(problem, [])])
    results = [f"{mean:.2f}" for mean in sorted((group.mean for group in problem.groups[1:]), reverse=mode == "max")]
    visible, _, collapsed = (tmp_path / "index.html").read_text().partition("<details>")
    in_html, in_markdown = r"<tr><td>slowmo[^<]*</td><td>([^<]*)", r"\| slowmo[^|]*\| +(\S+)"
    assert re.findall(in_html, visible) == re.findall(in_markdown, printed) == results[:15]
    assert not re.search(r"<td>[^<]*\d{9}", collapsed)  # a sweeper's numbers are rounded
    assert re.findall(in_html, collapsed) == [*results, "nan"]
    assert len(re.findall(in_markdown, (tmp_path / "table.md").read_text().partition("## Folders")[0])) == 40
    lines = csv.DictReader(csv_files.table([problem], Network(1e8, 0.0)).splitlines())
    assert [line["mean"] for line in lines] == [str(group.mean) for group in problem.groups]


def test_a_search_plots_its_best_curves_and_every_trial_over_each_searched_setting():
    groups = trials(40)
    found = axes_of(groups)
    keys = ["model.activation", "optimizer.lr", SLOW_MOMENTUM, SYNC_EVERY]
    assert list(found) == [*(f"by_{key}" for key in keys), "over_steps"]
    best = sorted((group.mean for group in groups[1:]), reverse=True)
    assert [line.get_ydata()[-1] for line in found["over_steps"].lines] == best[:5]
    assert found["over_steps"].get_title().endswith("the best 5 rows")
    assert [found[f"by_{key}"].get_xscale() for key in keys] == ["linear", "log", "linear", "linear"]
    for key in keys:
        points, diverged = found[f"by_{key}"].lines  # and no star, as one seed resolves no lead
        assert sorted(filter(math.isfinite, points.get_ydata()), reverse=True) == best
        assert (points.get_linestyle(), diverged.get_label()) == ("None", "off the scale or diverged (1)")


def test_an_exploded_loss_is_marked_at_the_edge_and_leaves_the_scale_to_the_others():
    losses = {0.01: 0.5, 0.03: 0.3, 0.1: 0.2, 0.3: 0.4, 1.0: 1e12}
    axes = axes_of([row({"optimizer.lr": lr}, loss, mode="min") for lr, loss in losses.items()])["by_optimizer.lr"]
    assert axes.get_ylim()[1] < 1
    assert list(axes.lines[-1].get_xdata()) == [1.0]


def test_a_search_over_one_number_has_a_few_ticks_and_one_over_a_grid_a_short_legend():
    draw = random.Random(0)
    assert (
        len(axes_of([row({SLOW_MOMENTUM: draw.random()}) for _ in range(40)])[f"by_{SLOW_MOMENTUM}"].get_xticks()) <= 12
    )
    grid = [row({SYNC_EVERY: every, "optimizer.lr": lr}, lr) for lr in range(1, 21) for every in (6, 12)]
    found = axes_of(grid)
    assert found[f"by_{SYNC_EVERY}"].get_legend_handles_labels()[1] == ["slowmo"]
    assert found["by_optimizer.lr"].get_legend_handles_labels()[1] == ["slowmo, sync_every=6", "slowmo, sync_every=12"]


def test_a_trial_without_a_base_of_its_own_rate_is_compared_with_the_best_base():
    problem = Problem(tuple(row({"optimizer.lr": n}, n, ("sgp", "slowmo_sgp")[n % 2]) for n in range(40)))
    assert [(base.mean, slow.mean) for base, slow in summary.slowmo_pairs(problem)] == [
        (38, n) for n in range(1, 40, 2)
    ]


def test_four_times_the_trials_take_at_most_four_times_the_calls(tmp_path, monkeypatch):
    monkeypatch.setattr(plots, "_picture", lambda name, caption, _: plots.Picture(name, caption, b"", b"", ""))

    def calls(count):
        labels = "ddp", "local_sgd", "slowmo", "sgp", "slowmo_sgp"
        problem = Problem(tuple(trials(count, labels, experiment=None)))
        with cProfile.Profile() as profile:
            write(tmp_path, "Search", [(problem, plots.draw(problem, "val/accuracy"))])
            csv_files.table([problem], Network(1e8, 0.0))
            csv_files.curves([problem], ["val/accuracy"], Network(1e8, 0.0))
        return pstats.Stats(profile).total_calls

    assert calls(200) < 4.2 * calls(50)


@pytest.mark.parametrize(("count", "reached_by"), [(12, 6), (20, 10), (40, 15)])
def test_the_default_target_of_a_search_is_that_of_its_leading_rows(count, reached_by):
    groups = [row({"optimizer.lr": number}, 90 + number / 10 if number else 10.0) for number in range(count)]
    problem = Problem(tuple(Group((replace(each.runs[0], _origin=Origin(is_trial=True)),)) for each in groups))
    target = choose_target(problem, "val/accuracy", None, Network(1e8, 0.0))
    assert [each for each in problem.groups if target.costs(each)] == list(problem.groups[-reached_by:])


@pytest.mark.skipif(not find_spec("optuna"), reason="needs the sweeps extra")
@pytest.mark.processes
@pytest.mark.usefixtures("without_rendering")
def test_a_small_search_is_ranked_and_names_the_folder_of_its_best_trial(tmp_path, monkeypatch, capsys):
    search = "hydra/sweeper=optuna hydra.sweeper.n_trials=4 hydra.sweeper.sampler.seed=1 hydra.sweep.dir=runs"
    objective = "metric=val/loss mode=min data.held_out=0.1 optimizer.lr=interval(0.001,0.2) trainer.max_epochs=1"
    words = "--multirun", *TINY, *search.split(), *objective.split()
    code, output = finish(command("train", tmp_path, *words, LOCAL_RANK="0"))
    assert code == 0, output
    monkeypatch.chdir(tmp_path)
    Path("runs/optimization_results.yaml").unlink()  # an interrupted search has none
    losses = {file.parent.as_posix(): Record.read(file.parent).value for file in Path("runs").glob("*/result.json")}
    best = min(losses, key=losses.get)
    main(["runs"])
    printed = capsys.readouterr().out
    assert re.findall(r"\| slowmo[^|]*\| +(\S+)", printed)[:4] == [*map(summary.number, sorted(losses.values()))]
    for text in (printed, Path("runs/report/index.html").read_text(), Path("runs/report/table.md").read_text()):
        assert f"The best trial is in {best}." in text
    main([best])
    assert "| run | val/loss | MB sent per worker |" in " ".join(capsys.readouterr().out.split())
