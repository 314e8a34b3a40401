"""In every plot, a line has a name and a look of its own, and a point lies at its own value."""

import math
import random
import warnings
from itertools import product

import pytest
from fontTools.fontBuilder import FontBuilder
from fontTools.pens.ttGlyphPen import TTGlyphPen
from matplotlib import font_manager
from matplotlib.text import Text

from recipes.report import fonts, plots
from recipes.report.runs import Problem
from tests.recipes.report.grids import SLOW_MOMENTUM, SYNC_EVERY, axes_of, row

VALUES = {
    SYNC_EVERY: [1, 6, 10, 11, 12, 48],
    SLOW_MOMENTUM: [0.1, 0.3, 0.7, 0.9, 0.95],
    "optimizer.lr": [0.03, 0.1, 0.0123412345678, 0.0123419876543],
    "strategy.algorithm.outer.lr": [0.03, 0.1],
    "data.batch_size": [8, 16, 32],
}

AXES = {"sync_every": SYNC_EVERY, "slow_momentum": SLOW_MOMENTUM}


def drawn_grid(seed):
    """Return the rows of a grid over a few settings. One of them may have been changed in a config file."""
    draw = random.Random(seed)
    swept = {draw.choice([*AXES.values()]), *draw.sample(sorted(VALUES), 2)}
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
    """Return whether a name has a setting, by an end of its key or by its symbol, with at least four digits."""
    spelled = name.replace("β = ", "slow_momentum=").replace("τ = ", "sync_every=")
    given = [word.split("=") for word in spelled.split(", ")[1:]]
    return any(f".{key}".endswith(f".{end}") and math.isclose(float(text), value, rel_tol=1e-3) for end, text in given)


@pytest.mark.parametrize("seed", range(40))
def test_in_drawn_grids_a_name_has_the_settings_that_distinguish_it(seed):
    problem = Problem(tuple(drawn_grid(seed)))
    swept = {key for key in VALUES if len({group.settings[key] for group in problem.groups}) > 1}
    named = [(None, {problem.name(group): [group] for group in problem.groups})]
    named += [(key, plots.sweeps(problem, name)) for name, key in AXES.items() if key in swept]
    for axis, lines in named:
        assert sum(map(len, lines.values())) == len(problem.groups)
        for name, groups in lines.items():
            label, *words = name.split(", ")
            assert len({word.partition("=")[0] for word in words}) == len(words) == len(swept - {axis})
            for group in groups:
                assert label == group.record.label
                assert all(is_named(name, key, group.settings[key]) for key in swept - {axis})


@pytest.mark.parametrize("seed", range(12))
def test_in_drawn_grids_each_line_has_its_own_look_and_each_point_is_at_its_tick(seed):
    groups = drawn_grid(seed)
    by_result = {group.mean: group for group in groups}
    for name, axes in axes_of(groups).items():
        handles, labels = axes.get_legend_handles_labels()
        assert len(set(labels)) == len(labels)
        if name.startswith("by_"):
            key = name.removeprefix("by_")
            for x, y in (point for series in axes.collections for point in series.get_offsets()):
                if key == "strategy":
                    assert axes.get_xticklabels()[round(x)].get_text() == by_result[y].record.label
                else:
                    assert x == by_result[y].settings[key]
            continue
        lines = [series[0] for series in axes.containers] if name in AXES else handles
        assert len({(line.get_color(), line.get_linestyle(), line.get_marker()) for line in lines}) == len(lines)
        if name in AXES:
            scaled = math.log if axes.get_xscale() == "log" else float
            for x, y in (point for line in lines for point in line.get_xydata()):
                own = by_result[y].settings[AXES[name]]
                gap = min(abs(scaled(tick) - scaled(own)) for tick in axes.get_xticks() if tick != own)
                assert x == own or (own in axes.get_xticks() and abs(scaled(x) - scaled(own)) < gap / 5)


def test_a_line_with_the_configured_value_is_named_by_it_beside_one_with_an_override():
    rates = {0.1: ("optimizer.lr",), 0.3: ()}
    groups = [row({SYNC_EVERY: n, "optimizer.lr": lr}, edited=rates[lr]) for lr, n in product(rates, (6, 12))]
    assert list(plots.sweeps(Problem(tuple(groups)), "sync_every")) == ["slowmo, lr=0.1", "slowmo, lr=0.3"]


def test_several_baselines_can_be_told_apart():
    baselines = [row({"optimizer.lr": lr}, 90 + lr, "ddp") for lr in (1, 2, 3, 4)] + [row({}, 80, "allreduce")]
    found = axes_of([*baselines, row({SYNC_EVERY: 6}), row({SYNC_EVERY: 12})])
    assert len({(line.get_color(), line.get_linestyle()) for line in found["over_steps"].lines}) == 7
    _, *levels = found["sync_every"].lines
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
