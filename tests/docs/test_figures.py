"""The tables and pictures of the README and the manual follow from the result rows."""

import re
import shutil
from itertools import pairwise

import pytest
from packaging.version import Version

from benchmarks.accuracy import side_by_side
from benchmarks.result_rows import append_row, grouped, read_rows
from docs.figures import (
    FIGURE,
    PASSAGE,
    accuracy,
    choice,
    fine_tuning,
    gpu,
    overview,
    pages,
    regenerated,
    speed,
    tables,
)
from docs.figures.pictures import IMAGES, pictures
from docs.figures.tables import load
from lightning_slowmo.costs.model import PEAK
from lightning_slowmo.costs.recommendation import SAFEST_FIRST
from tests.docs.pages import PAGES, RESULT_PAGES, ROOT, unpadded

TEXTS = {page: page.read_text(encoding="utf-8") for page in PAGES + RESULT_PAGES}


@pytest.fixture
def results(tmp_path, monkeypatch):
    """A copy of the result rows, from which the tables are generated."""
    shutil.copytree(tables.RESULTS, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.png"))
    monkeypatch.setattr(tables, "RESULTS", tmp_path)
    return tmp_path


@pytest.mark.parametrize("page", pages(), ids=lambda page: str(page.relative_to(ROOT)))
def test_every_generated_figure_follows_from_the_rows_alone(page):
    def falsified(passage):
        marker, table = passage[0].split("\n", 1)
        return marker + "\n" + re.sub(r"\d", "9", table)

    assert regenerated(PASSAGE.sub(falsified, TEXTS[page])) == TEXTS[page], "run `make figures`"


def test_no_marked_table_escapes_the_generator():
    marked = {page: text.count("<!-- generated") for page, text in TEXTS.items() if "<!-- generated" in text}
    assert marked == {page: count for page in pages() if (count := len(PASSAGE.findall(TEXTS[page])))}


def test_no_marked_figure_escapes_the_generator():
    marked = {page: text.count("<!--=") for page, text in TEXTS.items() if "<!--=" in text}
    assert marked == {page: count for page in pages() if (count := len(FIGURE.findall(TEXTS[page])))}


@pytest.mark.parametrize(("old", "new"), [("9", "3"), ("-0.00", "3.00"), ("ten", "three"), ("half", "third")])
def test_a_figure_in_a_sentence_is_corrected_in_the_form_that_it_has(old, new, monkeypatch):
    monkeypatch.setattr("docs.figures.headlines.seeds", lambda: 3, raising=False)
    assert regenerated(f"Of **{old}<!--=seeds--> seeds**.") == f"Of **{new}<!--=seeds--> seeds**."


@pytest.mark.parametrize("figure", ["ten<!--=disjoint_gap-->", "several<!--=end_gap lean-->"])
def test_a_figure_without_a_word_is_refused(figure):
    with pytest.raises(ValueError, match="Write it in digits"):
        regenerated(figure)


def test_a_sentence_quotes_only_intervals_that_a_generated_table_has():
    interval = re.compile(r"[\d.]+ ± [\d.]*\d")
    generated = "".join(passage[0] for text in TEXTS.values() for passage in PASSAGE.finditer(text))
    written = "".join(re.sub(r"(?s)```.*?```", "", PASSAGE.sub("", text)) for text in TEXTS.values())
    assert set(interval.findall(written)) <= set(interval.findall(generated))


def test_results_are_rows_with_their_provenance():
    assert {file.name for file in tables.RESULTS.rglob("*.md")} == {"README.md"}
    for file in tables.RESULTS.rglob("*.jsonl"):
        assert all(row.keys() >= {"seed", "machine", "commit", "version"} for row in read_rows(file)), file


def test_rows_of_0_13_and_later_have_a_commit():
    for file in tables.RESULTS.rglob("*.jsonl"):
        recent = [row for row in read_rows(file) if Version(row["version"].split(" or ")[0]) >= Version("0.13")]
        assert all(row["commit"] for row in recent), file


def test_each_summary_of_a_task_agrees_with_a_summary_of_ddp():
    for rows in grouped(load("accuracy/tasks", summary=True), "task", "workers", "steps", "seeds").values():
        baselines = [row["value"] for row in rows if row["strategy"] == "ddp"]
        for row in rows:
            if "value_difference" in row:
                three_roundings = 1.5 * 10 ** -row["decimals"]
                assert pytest.approx(row["value"] - row["value_difference"], abs=three_roundings) in baselines, row


def test_the_pictures_are_up_to_date():
    assert not [path.name for path, picture in pictures().items() if not picture.is_in(path)], "run `make figures`"


def test_a_new_seed_enters_the_readmes_figures_and_outdates_its_picture(results):
    picture = pictures()[IMAGES / "overview.png"]
    picture.save(results / "overview.png")
    assert picture.is_in(results / "overview.png")
    runs = fine_tuning.at_best_rate()
    ddp, own = tables.by_seed(runs["ddp"], "loss"), tables.by_seed(runs["lean"], "loss")
    for name, loss in (("ddp", 3.0), ("lean", 4.0)):
        append_row(results / "accuracy/fine_tuning.jsonl", runs[name][0] | {"loss": loss, "seed": 99})
    gap = 100 * ((sum(own.values()) + 4) / (sum(ddp[seed] for seed in own) + 3) - 1)
    assert re.search(rf"\| `lean` \|.* {re.escape(f'{gap:+.1f}')} ± ", unpadded(overview.table()))
    assert not pictures()[IMAGES / "overview.png"].is_in(results / "overview.png")


def test_a_better_rate_of_ddp_leaves_no_strategy_compared_at_the_earlier_one(results):
    best = fine_tuning.at_best_rate()["ddp"][0]
    append_row(results / "accuracy/fine_tuning.jsonl", best | {"loss": 0.1, "lr": 0.5, "seed": 1})
    assert fine_tuning.at_best_rate().keys() == {"ddp"}


@pytest.mark.parametrize(
    ("name", "table"),
    [("fine_tuning", fine_tuning.times), ("distant_nodes", speed.distant_nodes)],
)
def test_another_machines_times_get_a_table_of_their_own(name, table, results):
    before = table()
    for row in load(f"speed/{name}"):
        append_row(results / f"speed/{name}.jsonl", row | {"machine": "8 × H100", "seconds": row["seconds"] / 10})
    after = table()
    assert after.startswith(before)
    assert "8 × H100" in after.removeprefix(before)


def test_the_rows_of_a_later_version_replace_a_cards_tables(results):
    later = {"version": "99.0", "summary": False}
    for row in load("speed/gpu_step_times", model="gpt2"):
        timing = {"seconds": (21 if row["strategy"] == "ddp" else 3) * row["alone_seconds"], "parameters": 124e6}
        append_row(results / "speed/gpu_step_times.jsonl", row | later | timing)
    checks = [{"check": "a", "outcome": "passed"}, {"check": "b", "outcome": "failed"}]
    for row in checks:
        append_row(
            results / "speed/gpu_checks.jsonl", load("speed/gpu_checks")[0] | later | {"count": 1, "tests": 3} | row
        )
    assert re.search(r"\| `lean` \|[^|]*\| 7.0 \|.*version 99.0", unpadded(overview.table()), re.DOTALL)
    assert "1 of 3 GPU tests passed and 1 failed (1 skipped or cut short). `slowmo-check` has not" in gpu.what_has_run()
    assert "`quantized`" in gpu.planner()


def test_runs_replace_a_summary_once_they_have_as_many_seeds():
    summary = {"summary": True, "seed": None, "seeds": 3, "decimals": 1, "loss": 5.0, "loss_interval": 0.5}
    runs = [{"seed": seed, "loss": float(seed)} for seed in (1, 2, 3)]
    assert tables.mean([summary, *runs[:2]], "loss", 2) == "5.0 ± 0.5"
    assert tables.mean([*runs, summary], "loss", 2) == "2.00 ± 2.48"


def test_a_caption_names_only_the_rows_that_its_table_shows(results):
    summaries = accuracy.task_rows("images_sorted")
    for name, (row, *_) in grouped(summaries, "strategy").items():
        settings = {key: row[key] for key in ("task", "workers", "steps", "held_out", "lr")}
        for seed in range(1, 4):
            run = {"strategy": name, "value": 50.0 + seed, "machine": "8 × H100"}
            code = {"version": "0.30.0.dev0", "commit": "abcdef0123"}
            append_row(results / "accuracy/tasks.jsonl", settings | run | code, seed)
    assert accuracy.disjoint_classes().endswith("\n\n*8 × H100; version 0.30; commit abcdef01.*")


def test_a_pivot_names_only_the_last_row_of_each_cell():
    old = {"strategy": "ddp", "machine": "8 × H100", "version": "0.1.0", "commit": None, "summary": True, "peak": 1}
    rows = [old, old | {"version": "0.2.0", "summary": False, "peak": 2}]
    assert tables.pivot(rows, lambda _: "peak", "{peak}".format_map).endswith(" 2 |\n\n*8 × H100; version 0.2.*")


def test_a_caption_lists_the_versions_in_order_and_admits_edited_and_unrecorded_commits():
    rows = [
        {"machine": None, "version": "0.10.0 or 0.11.0.dev0", "commit": "0123456789 with edits ffff"},
        {"machine": None, "version": "0.9.0", "commit": None},
    ]
    assert tables.caption(rows) == "*Versions 0.9, 0.10 and 0.11; commits 01234567 with edits and unrecorded ones.*"


def test_a_table_keeps_its_cells_as_written():
    table = tables.markdown(["name", "rate"], [["a|b", "1e-3"], ["c", "0.10"]])
    assert " ".join(table.split()).endswith(r"| a\|b | 1e-3 | | c | 0.10 |")


def test_differences_are_paired_by_seed_before_they_are_rounded():
    ddp = [{"seed": seed, "loss": loss} for seed, loss in {1: 1.0, 2: 2.0, 3: 3.0, 4: 9.0}.items()]
    own = [{"seed": seed, "loss": loss} for seed, loss in {3: 3.004, 1: 1.003, 2: 2.003}.items()]
    assert tables.versus(own, ddp, "loss", 2) == "**+0.00 ± 0.00**"


def test_the_tables_find_the_rows_that_the_accuracy_benchmark_appends(results, capsys):
    options = "--task new_token --steps 6 --workers 2 --rate-factor 0.1 --seeds 1,2 --no-search --rows ^slowmo$"
    side_by_side.main([*options.split(), "--out", str(results / "accuracy")])
    runs = grouped(accuracy.task_rows("new_token", 0.1, steps=6, workers=2), "strategy")
    cells = tables.mean(runs["slowmo"], "value", 6), tables.versus(runs["slowmo"], runs["ddp"], "value", 6)
    assert "| slowmo | 0.032 | {} | {} |".format(*cells) in capsys.readouterr().out


@pytest.mark.parametrize("run", [choice.RESNET_50, (124e6, 0.8, 2), (1e9, 6.0, 16)])
def test_the_planner_recommends_each_setting_in_the_middle_of_the_manuals_range(run):
    parameters, seconds, workers = run
    limits = [*choice.limits().values()]
    bits = 32 * parameters * 2 * (workers - 1) / workers
    middles = [(start * end) ** 0.5 for start, end in pairwise([limits[0] / 4, *limits, 4 * limits[-1]])]
    recommended = [choice.planned(*run, bits / (steps * seconds))["recommended"] for steps in middles]
    assert recommended == [*SAFEST_FIRST]


def test_the_planner_assumes_the_measured_peak_memory():
    rows = load("memory/peaks", device="gpu", model="float32", workers=2, shrink=1)
    peaks = {row["strategy"]: round(row["all"], 1) for row in rows}
    assert {strategy: peaks[strategy] for strategy in PEAK} == PEAK
