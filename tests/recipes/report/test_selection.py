"""``--row`` selects and renames rows in every table and plot."""

import csv
from html import escape

import pytest
from matplotlib.figure import Figure

from recipes.report import plots
from recipes.report.__main__ import main
from tests.recipes.report.grids import SYNC_EVERY, row, write_runs

SIX, TWELVE = "slowmo, sync_every=6", "slowmo, sync_every=12"


@pytest.fixture
def report(tmp_path, monkeypatch):
    """Return a function that reports on four rows, and returns the rows of each CSV file and each plot's legend."""
    groups = row({}, 90, "ddp"), row({}, 80, "sgp"), row({SYNC_EVERY: 6}, 85), row({SYNC_EVERY: 12}, 84)
    write_runs(tmp_path, groups)

    def run(*options):
        names = {}

        def picture(name, caption, plot):
            plot(axes := Figure().subplots())
            names[name] = axes.get_legend_handles_labels()[1]
            return plots.Picture(name, caption, b"", b"", "")

        monkeypatch.setattr(plots, "_picture", picture)
        main([str(tmp_path), *options])
        for file, column in ("table.csv", "run"), ("curves.csv", "row"):
            lines = csv.DictReader((tmp_path / "report" / file).read_text().splitlines())
            names[file] = [*dict.fromkeys(line[column] for line in lines)]
        return names

    return run


def test_only_the_named_rows_appear_in_their_order_and_under_their_labels(report, tmp_path):
    names = report("--row", TWELVE, "Rare", "--row", "ddp", "Plain", "--row", SIX)
    assert names["table.csv"] == names["curves.csv"] == names["over_steps"] == ["Rare", "Plain", SIX]
    assert names[f"by_{SYNC_EVERY}"] == ["Plain", "slowmo / Rare"]
    for file in ("table.md", "table.tex", "index.html"):
        text = (tmp_path / "report" / file).read_text()
        assert "vs. Rare" in text
        assert "sgp" not in text


def test_a_row_that_is_selected_alone_keeps_its_name(report):
    assert report("--row", SIX)["table.csv"] == [SIX]


@pytest.mark.parametrize("baseline", ["ddp", "DDP"])
def test_the_start_of_a_name_stands_for_its_rows_and_names_their_line(baseline, report):
    names = report("--row", "slowmo", "Ours", "--row", "ddp", "DDP", "--baseline", baseline)
    assert names["table.csv"] == ["DDP", "Ours, sync_every=6", "Ours, sync_every=12"]
    assert names[f"by_{SYNC_EVERY}"] == ["DDP", "Ours"]


def test_labels_stay_text(report, tmp_path):
    labels = "=1+1|<b>", r"_a $\no$", "[8 bits]"
    names = report(*(word for pair in zip(("ddp", SIX, TWELVE), labels, strict=True) for word in ("--row", *pair)))
    assert names["table.csv"] == names["curves.csv"] == ["'=1+1|<b>", *labels[1:]]
    assert names["over_steps"][1] == "\N{ZERO WIDTH SPACE}" + r"_a \$\no\$"
    assert ",=" not in (tmp_path / "report/table.csv").read_text()
    assert f"<td>{escape(labels[0])}</td>" in (tmp_path / "report/index.html").read_text()
    assert r"| \_a \$\\no\$ " in (tmp_path / "report/table.md").read_text()
    assert "{}[8 bits]" in (tmp_path / "report/table.tex").read_text()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--row", "slow"], f"--row 'slow' is no row of this report: choose from 'ddp', '{SIX}', '{TWELVE}', 'sgp'."),
        (["--row", "slowmo", "--row", SIX], f"--row selects '{SIX}' twice"),
        (["--row", "ddp", "sgp", "--row", "sgp"], "--row calls 2 rows 'sgp'"),
        (["--row", "ddp", "Plain", "DDP"], "takes a row and one label"),
        (["--row", "ddp", " "], "one line of text"),
        (["--row", "ddp", "two\nlines"], "one line of text"),
    ],
)
def test_a_wrong_selection_is_an_error(options, message, report, capsys):
    with pytest.raises(SystemExit) as stop:
        report(*options)
    assert message in f"{stop.value} {capsys.readouterr().err}"


def test_a_table_that_is_only_partly_trained_leaves_out_the_missing_row(report):
    assert report("--skip-missing", "--row", "ddp", "DDP", "--row", "lean")["table.csv"] == ["DDP"]
