"""In every plot, a line has a name and a look of its own, and a point lies at its own value."""

import math
import random
import warnings
from dataclasses import replace
from itertools import product

import pytest
from fontTools.fontBuilder import FontBuilder
from fontTools.pens.ttGlyphPen import TTGlyphPen
from matplotlib import font_manager
from matplotlib.figure import Figure
from matplotlib.text import Text

from recipes.report import fonts, plots, swept
from recipes.report.runs import Group, Problem
from tests.recipes.report.grids import SLOW_MOMENTUM, SYNC_EVERY, axes_of, row

VALUES = {
    SYNC_EVERY: [1, 6, 10, 11, 12, 48],
    SLOW_MOMENTUM: [0.1, 0.3, 0.7, 0.9, 0.95],
    "optimizer.lr": [0.03, 0.1, 0.0123412345678, 0.0123419876543],
    "strategy.algorithm.outer.lr": [0.03, 0.1],
    "data.batch_size": [8, 16, 32],
}


def drawn_grid(seed):
    """Return the rows of a grid over a few settings. One of them may have been changed in a config file."""
    draw = random.Random(seed)
    swept = {draw.choice([SYNC_EVERY, SLOW_MOMENTUM]), *draw.sample(sorted(VALUES), 2)}
    values = {
        key: draw.sample(each, min(len(each), draw.randint(2, 3)) if key in swept else 1)
        for key, each in VALUES.items()
    }
    labels, seeds = ["slowmo", "slowmo_sgp"][: draw.randint(1, 2)], [1, 2][: draw.randint(1, 2)]
    edited = draw.choice([(), ("optimizer.lr",), ("data.batch_size",)])
    return [
        row(dict(zip(values, point, strict=True)), draw.uniform(80, 90), label, seeds, edited)
        for label, *point in product(labels, *values.values())
    ]


def is_named(name, key, value):
    """Return whether a name has a setting, by an end of its key and with at least four digits."""
    given = [word.split("=") for word in name.split(", ")[1:]]
    return any(f".{key}".endswith(f".{end}") and math.isclose(float(text), value, rel_tol=1e-3) for end, text in given)


@pytest.mark.parametrize("seed", range(40))
def test_in_drawn_grids_a_name_has_the_settings_that_distinguish_it(seed):
    problem = Problem(tuple(drawn_grid(seed)))
    keys = {key for key in VALUES if len({group.settings[key] for group in problem.groups}) > 1}
    named = [(None, {problem.name(group): [group] for group in problem.groups})]
    sweeps = swept.sweeps(problem)
    assert sweeps.keys() - {"strategy"} == keys
    named += [(key, sweep.lines) for key, sweep in sweeps.items() if sweep.lines]
    for axis, lines in named:
        assert sum(map(len, lines.values())) == len(problem.groups)
        for name, groups in lines.items():
            label, *words = name.split(", ")
            assert len({word.partition("=")[0] for word in words}) == len(words) == len(keys - {axis})
            for group in groups:
                assert label == group.record.label
                assert all(is_named(name, key, group.settings[key]) for key in keys - {axis})


@pytest.mark.parametrize("seed", range(12))
def test_in_drawn_grids_each_line_has_its_own_look_and_each_point_is_at_its_tick(seed):
    groups = drawn_grid(seed)
    by_result = {group.mean: group for group in groups}
    for name, axes in axes_of(groups).items():
        handles, labels = axes.get_legend_handles_labels()
        assert len(set(labels)) == len(labels)
        key = name.removeprefix("by_")
        lines = handles if key == name else [series[0] for series in axes.containers]
        assert len({(line.get_color(), line.get_linestyle(), line.get_marker()) for line in lines}) == len(lines)
        points = [point for line in lines for point in line.get_xydata()] if key != name else []
        assert len(points) in (0, len(groups))
        scaled = math.log if axes.get_xscale() == "log" else float
        for x, y in points:
            if key == "strategy":
                assert axes.get_xticklabels()[round(x)].get_text() == by_result[y].record.label
                continue
            own = by_result[y].settings[key]
            gap = min(abs(scaled(tick) - scaled(own)) for tick in axes.get_xticks() if tick != own)
            assert x == own or (own in axes.get_xticks() and abs(scaled(x) - scaled(own)) < gap / 5)


def with_values(settings, values, label="mine", **fields):
    """Return a row whose seeds have given results."""
    runs = row(settings, label=label, seeds=range(len(values)), **fields).runs
    pairs = zip(runs, values, strict=True)
    return Group(tuple(replace(run, record=replace(run.record, value=value)) for run, value in pairs))


@pytest.mark.parametrize("key", [SYNC_EVERY, "strategy.algorithm.outer_optimizer.limit"])
def test_two_values_give_one_plot_with_intervals_and_the_baseline(key):
    ddp, *rows = with_values({}, [95, 96, 97], "ddp"), *(with_values({key: n}, [90, 90 + n, 91]) for n in (2, 4))
    ((name, axes),) = [(name, axes) for name, axes in axes_of([ddp, *rows]).items() if name.startswith("by_")]
    assert (name, axes.get_xlabel()) == (f"by_{key}", key.rpartition(".")[2])
    ((line, _, (bars,)),) = axes.containers
    assert (line.get_linestyle(), line.get_xydata().tolist()) == ("-", [[2, rows[0].mean], [4, rows[1].mean]])
    assert [(high - low) / 2 for (_, low), (_, high) in bars.get_segments()] == pytest.approx([r.half for r in rows])
    assert [[*line.get_ydata()] for line in axes.lines if line.get_label() == "ddp"] == [[96, 96]]


def test_a_chosen_baseline_has_a_line_and_a_compressed_all_reduce_has_none():
    top_k = row({"strategy.algorithm.compressor._target_": "lightning_slowmo.TopK"}, 70, "allreduce")
    groups = row({}, 80, "sgp"), top_k, row({SYNC_EVERY: 6}), row({SYNC_EVERY: 12})
    found = axes_of(groups, is_first_chosen=True)
    assert [line.get_label() for line in found[f"by_{SYNC_EVERY}"].lines[1:]] == ["sgp"]
    assert found["over_steps"].lines[1].get_linestyle() == "-"
    assert not Problem((top_k,)).has_baseline


@pytest.mark.parametrize(
    ("mode", "results", "starred"),
    [
        ("max", [[90, 92, 94], [91, 93.1, 94.9]], [2]),  # paired, although the intervals overlap
        ("min", [[90, 92, 94], [91, 93.1, 94.9]], [1]),
        ("max", [[90, 92, 94], [92, 91, 93.5]], []),
        ("max", [[90, 92, 94], [91, 93.1, 94.9], [80, 97, 90]], []),  # the third is last, but may be the best
        ("max", [[90, 92, 94], [math.nan] * 3], [1]),
        ("max", [[10], [90]], []),
    ],
)
def test_only_a_resolved_lead_is_starred(mode, results, starred):
    rows = [with_values({"optimizer.lr": lr}, values, mode=mode) for lr, values in enumerate(results, 1)]
    assert [
        x for line in axes_of(rows)["by_optimizer.lr"].lines if line.get_marker() == "*" for x in line.get_xdata()
    ] == starred


def test_two_settings_share_no_name_on_axes_or_in_the_rows_of_different_strategies():
    inner, outer = "optimizer.lr", "strategy.algorithm.outer_optimizer.lr"
    groups = [row({inner: lr}, label="ddp") for lr in (1, 2)]
    groups += [row({inner: 1, outer: lr}, label="diloco", edited=[inner]) for lr in (1, 2)]
    found, problem = axes_of(groups), Problem(tuple(groups))
    assert [found[f"by_{key}"].get_xlabel() for key in (inner, outer)] == [inner, "outer_optimizer.lr"]
    assert [*map(problem.name, groups[::2])] == ["ddp, optimizer.lr=1", "diloco, outer_optimizer.lr=1"]
    assert axes_of(groups[2:])[f"by_{outer}"].get_xlabel() == "outer_optimizer.lr"


def test_a_setting_that_copies_the_swept_number_does_not_break_its_line():
    groups = [row({"trainer.workers": n, "strategy.workers": n}, edited=["strategy.workers"]) for n in (2, 8)]
    assert swept.sweeps(Problem(tuple(groups)))["trainer.workers"].lines == {"slowmo": tuple(groups)}


def test_two_rows_are_a_sweep_only_if_one_override_tells_them_apart():
    rows = [row({"optimizer.lr": n, "data.batch_size": 8 * n}) for n in (1, 2)]
    derived = [row(group.settings, edited=["optimizer.lr"]) for group in rows]
    assert [[*swept.sweeps(Problem(tuple(each)))] for each in (rows, derived)] == [[], ["data.batch_size"]]


def test_a_pdf_has_no_title(monkeypatch):
    titles, save = {}, Figure.savefig

    def noting(figure, file, format, **options):
        titles[format] = figure.axes[0].get_title("left")
        save(figure, file, format=format, **options)

    monkeypatch.setattr(Figure, "savefig", noting)
    plots._picture("name", "Caption", lambda axes: axes.plot([0, 1], label="line"))
    assert titles == {"png": "Caption", "svg": "Caption", "pdf": ""}


def test_a_line_with_the_configured_value_is_named_by_it_beside_one_with_an_override():
    rates = {0.1: ("optimizer.lr",), 0.3: ()}
    groups = [row({SYNC_EVERY: n, "optimizer.lr": lr}, edited=rates[lr]) for lr, n in product(rates, (6, 12))]
    assert list(swept.sweeps(Problem(tuple(groups)))[SYNC_EVERY].lines) == ["slowmo, lr=0.1", "slowmo, lr=0.3"]


def test_several_baselines_can_be_told_apart():
    baselines = [row({"optimizer.lr": lr}, 90 + lr, "ddp") for lr in (1, 2, 3, 4)] + [row({}, 80, "allreduce")]
    found = axes_of([*baselines, row({SYNC_EVERY: 6}), row({SYNC_EVERY: 12})])
    assert len({(line.get_color(), line.get_linestyle()) for line in found["over_steps"].lines}) == 7
    _, *levels = found[f"by_{SYNC_EVERY}"].lines
    assert [line.get_ydata()[0] for line in levels] == [92, 93, 94]
    assert len({line._unscaled_dash_pattern[1] for line in levels}) == 3


@pytest.fixture
def installed_fonts(monkeypatch):
    """Return the list of this machine's font files, which starts empty."""
    paths = []
    monkeypatch.setattr(font_manager, "findSystemFonts", lambda: paths)
    monkeypatch.setattr(font_manager.fontManager, "ttflist", [*font_manager.fontManager.ttflist])
    fonts.fallbacks.cache_clear()
    yield paths
    fonts.fallbacks.cache_clear()


def write_font(path, character):
    """Write a TrueType font that draws one character, as a triangle."""
    pen, builder = TTGlyphPen(None), FontBuilder(1000)
    pen.moveTo((0, 0))
    pen.lineTo((500, 700))
    pen.lineTo((900, 0))
    pen.closePath()
    glyphs = dict.fromkeys([".notdef", "triangle"], pen.glyph())
    builder.setupGlyphOrder(list(glyphs))
    builder.setupCharacterMap({ord(character): "triangle"})
    builder.setupGlyf(glyphs)
    builder.setupHorizontalMetrics(dict.fromkeys(glyphs, (1000, 0)))
    builder.setupHorizontalHeader(ascent=800, descent=-200)
    builder.setupNameTable({"familyName": "Triangle", "styleName": "Regular", "psName": "Triangle"})
    builder.setupOS2()
    builder.setupPost()
    builder.save(path)
    return str(path)


def test_chinese_is_drawn_in_an_installed_font_or_else_left_to_the_browser(installed_fonts, tmp_path):
    (tmp_path / "damaged.ttf").touch()
    installed_fonts += [str(tmp_path / "damaged.ttf"), write_font(tmp_path / "triangle.ttf", "中")]

    def plot(axes):
        axes.plot([0, 1], label="中文")
        axes.set_xticks([0], ["文"])

    with warnings.catch_warnings():
        warnings.filterwarnings("error", "Glyph")
        picture = plots._picture("name", "文", plot)
    assert picture._escaped == {"文"}
    assert b"Triangle" in picture.pdf
    assert ">中文</text>" in picture.svg
    assert [text.get_text() for text in plots._figure("", plot, "文").legends[0].texts] == ["中<6587>"]


def test_a_long_name_or_title_stays_inside_the_figure():
    name = ", ".join(f"setting_{number}=0.1234" for number in range(9))
    caption = "val/accuracy over MB of payload per worker, the best 5 rows"
    figure = plots._figure(caption, lambda axes: axes.plot([0, 1000], label=name))
    figure.draw_without_rendering()
    assert (
        max(text.get_window_extent().x1 for text in figure.findobj(Text) if len(text.get_text()) > 9) <= figure.bbox.x1
    )


@pytest.mark.parametrize(("seeds", "curves", "bands"), [(1, 0, 0), (2, 2, 0), (4, 4, 0), (5, 0, 1)])
def test_a_mean_has_the_curves_of_few_seeds_and_a_band_for_many(seeds, curves, bands):
    group = row({}, seeds=range(1, seeds + 1))
    axes = axes_of([group])["over_steps"]
    _, *thin = axes.lines
    logged = [[values["val/accuracy"] for values in run.history.values()] for run in group.runs]
    assert [[*line.get_ydata()] for line in thin] == logged[:curves]
    assert len(axes.collections) == bands
