"""The CSV files have the points of the plots, and the cells of the tables."""

import csv
import re
from collections import defaultdict
from itertools import chain, product
from statistics import fmean

import pytest
from matplotlib.figure import Figure

from recipes.report import plots
from recipes.report.__main__ import main
from tests.recipes.report.grids import SYNC_EVERY
from tests.recipes.small_runs import train_here

OPTIONS = "--bandwidth", "1mbit", "--also", "test/loss", "--also", "val/loss"

PLOTS = {
    "over_steps": ("val/accuracy", "step"),
    "over_mb": ("val/accuracy", "payload_mb"),
    "over_seconds": ("val/accuracy", "seconds"),
    "over_predicted_seconds": ("val/accuracy", "predicted_seconds"),
    "val_loss": ("val/loss", "step"),
    "train_epoch_loss": ("train/epoch_loss", "step"),
    "learning_rate": ("train/lr", "step"),
    f"by_{SYNC_EVERY}": ("final test/accuracy", SYNC_EVERY),
}
"""The metric and the horizontal axis of each plot, as ``curves.csv`` names them."""


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    for (strategy, every), seed in product([("local_sgd", 2), ("slowmo", 2), ("slowmo", 4)], (1, 2)):
        overrides = f"strategy={strategy}", f"{SYNC_EVERY}={every}", f"seed={seed}", "trainer.log_every_n_steps=2"
        train_here(folder / f"{strategy}_{every}_{seed}", *overrides, "trainer.max_epochs=2")
    return folder


def lines_of(file):
    return [*csv.DictReader(file.read_text().splitlines())]


def test_curves_has_every_plotted_point(runs, tmp_path, monkeypatch):
    drawn = {}

    def picture(name, caption, plot):
        plot(drawn.setdefault(name, Figure().subplots()))
        return plots.Picture(name, caption, b"", b"", "")

    monkeypatch.setattr(plots, "_picture", picture)
    main([str(runs), "--out", str(tmp_path), *OPTIONS])
    assert drawn.keys() == PLOTS.keys()
    for name, (metric, axis) in PLOTS.items():
        seeds = defaultdict(list)
        for line in lines_of(tmp_path / "curves.csv"):
            if line["metric"] == metric and line[axis]:
                seeds[line["row"], line["step"]].append((float(line[axis]), float(line["value"])))
        assert {len(each) for each in seeds.values()} == {2}
        means = sorted([*map(fmean, zip(*each, strict=True))] for each in seeds.values())
        lines = [each[0] for each in drawn[name].containers] or drawn[name].get_legend_handles_labels()[0]
        points = sorted(point for line in lines for point in line.get_xydata().tolist())
        assert [*chain(*points)] == pytest.approx([*chain(*means)]), name


@pytest.mark.usefixtures("without_rendering")
def test_table_has_every_number_of_a_row_in_the_markdown(runs, tmp_path):
    main([str(runs), "--out", str(tmp_path), *OPTIONS, "--row", "local_sgd", "--row", "slowmo, sync_every=2", "slow"])
    text = (tmp_path / "table.md").read_text().partition("## Folders")[0]
    assert "base → with SlowMo" in text
    lines = {line["run"]: line for line in lines_of(tmp_path / "table.csv")}
    for name, cells in re.findall(r"^\| (local_sgd|slow) +\|(.*)", text, re.MULTILINE):
        for cell in cells.split("|"):
            for index, shown in enumerate(re.findall(r"-?[\d.]+", cell)):
                line = lines[lines[name]["with_slowmo"] if "→" in cell and index else name]
                numbers = [float(each) for each in line.values() if re.fullmatch(r"-?\d[\d.e+-]*", each)]
                decimals = len(shown.partition(".")[2])
                assert float(shown) in {round(number, decimals) for number in numbers}, (name, cell)
