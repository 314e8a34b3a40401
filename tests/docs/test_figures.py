"""The figures in the README and the manual's tables are those of the result files."""

import re
import shutil

import pytest

import lightning_slowmo
from docs.figures import PASSAGE, choice, pages, passages, regenerated, result_files
from lightning_slowmo.cost_model import PEAK
from tests.docs.pages import ROOT, prose

README = (ROOT / "README.md").read_text(encoding="utf-8")

NO_MEASUREMENTS = r"\]\(.*?\)|`.*?`|<!--.*?-->|CIFAR-10|WMT'16|\d-bit|127\.0\.0\.1|(100|25) Mbit/s|float(16|32)"
VERSIONS = r"(Python|PyTorch|Lightning|Apache) [\d.]+( to [\d.]+)?"


@pytest.fixture
def results(tmp_path, monkeypatch):
    """A copy of the result files, from which the passages are generated."""
    shutil.copytree(result_files.RESULTS, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.png"))
    monkeypatch.setattr(result_files, "RESULTS", tmp_path)
    return tmp_path


@pytest.mark.parametrize("page", pages(), ids=lambda page: str(page.relative_to(ROOT)))
def test_generated_passages_are_up_to_date(page):
    text = page.read_text(encoding="utf-8")
    assert text == regenerated(text), "run `make figures`"


def test_the_readme_has_no_figure_outside_its_generated_passages():
    assert PASSAGE.findall(README) == ["choice", "headline", "papers"]
    written = re.sub(f"{NO_MEASUREMENTS}|{VERSIONS}", "", PASSAGE.sub("", prose(ROOT / "README.md")))
    assert not re.findall(r".*\d.*", written)


@pytest.mark.parametrize(
    ("figure", "wrong"),
    [(r"-(\d\.\d+ ±)", r"\1"), (r"(\d\.\d times)", r"1\1"), (r"`lean`( at .*?)`slowmo`", r"`slowmo`\1`lean`")],
    ids=["sign", "size", "row"],
)
def test_a_wrong_figure_in_the_readme_is_out_of_date(figure, wrong):
    edited = re.sub(figure, wrong, README, count=1)
    assert edited != regenerated(edited) == README


def test_the_readme_names_each_of_the_three_strategies_for_its_link():
    assert re.findall(r'`"(\w+)"`', passages.choice()) == ["ddp", "quantized", "lean"]


def test_the_planner_recommends_each_strategy_within_its_limits():
    for _, _, workers, bandwidth in passages.LINKS:
        advice = choice.planned(passages.PARAMETERS, passages.STEP, workers, bandwidth)
        within = [name for name, limit in choice.LIMITS.items() if advice["all_reduce_steps"] <= limit]
        assert advice["recommended"] == within[0]


def test_the_picture_of_the_choice_is_up_to_date():
    assert choice.is_current(passages.accuracy_costs()), "run `make figures`"


def test_another_measurement_or_accuracy_outdates_the_picture_of_the_choice(results):
    costs, picture, file = passages.accuracy_costs(), results / "choice.png", results / "choice/measurements.json"
    choice.draw(costs, picture)
    assert choice.is_current(costs, picture)
    assert not choice.is_current(costs | {"lean": "no points"}, picture)
    file.write_text(file.read_text().replace('"seconds": 3.', '"seconds": 4.'))
    assert not choice.is_current(costs, picture)


def test_the_headline_names_a_method_that_beats_quantized_in_both_time_and_accuracy(results):
    file = results / "race/table.md"
    ends = {"torchft": (99, 0.1, 99), "ddp, PowerSGD": (0.1, 0.1, 9), "ddp, accumulate 4": (99, 99, 99)}
    for name, (faster_link, slower_link, accuracy) in ends.items():
        cells = f"| {name} | 1 | {faster_link} | 1 | {slower_link} | 1 | {accuracy}"
        file.write_text(re.sub(rf"\| {name}( \| [\d.]+){{6}}", cells, file.read_text()))
    headline = passages.headline()
    assert "`torchft` is more accurate than `quantized`, and faster at 25 Mbit/s:** 99.0 % after 99 or 0.1." in headline
    assert "PowerSGD" not in headline
    assert "accumulate" not in headline


def test_the_differences_at_the_end_of_training_are_those_of_the_report():
    report, table = result_files.read("cifar10_long/table.md"), passages.end_of_training()
    (over_adam,) = re.findall(r"apmsqueeze vs\. allreduce_adam: (\S+ ± \d+\.\d+)", report)
    over_sgd = result_files.rows("cifar10_long/table.md")["lean"]["vs. allreduce"]
    assert [re.findall(rf"`(\w+)`.*{re.escape(each)}", table) for each in (over_adam, over_sgd)] == [
        ["apmsqueeze"],
        ["lean"],
    ]


@pytest.mark.parametrize(("folder", "strategy"), [("ten_tasks", "lean"), ("quantized", "quantized")])
def test_each_of_the_ten_tasks_has_its_own_result(folder, strategy):
    shown = result_files.parsed(passages.ten_tasks().partition("\n\n")[0])
    table = result_files.tables(f"{folder}/table.md")[0]
    measured = re.findall(rf"^\| (\w+): .*\n\|  \| {strategy} \| .*? \| .*? \| (.*?) \|", table, re.MULTILINE)
    assert len(measured) == 10
    assert {row["task"].strip("`"): row[f"`{strategy}`"] for row in shown} == dict(measured)


def test_the_planner_assumes_the_measured_peak_memory():
    rows = result_files.parsed(result_files.tables("memory/gpu.md")[0])
    peaks = {row["strategy"]: round(float(row["all"]), 1) for row in rows if row["model"] == "float32"}
    assert {strategy: peaks[strategy] for strategy in PEAK} == PEAK


def test_a_result_file_without_its_version_is_refused(results):
    file = results / "muon/table.md"
    file.write_text(file.read_text().partition("Measured with")[0])
    with pytest.raises(ValueError, match=r"muon/table\.md names no version"):
        passages.muon()


def test_the_listed_configurations_build_the_presets():
    listed = re.findall(r"^\| `(\w+)` \| `(.+)` \|$", passages.presets(), flags=re.M)
    assert {name: eval(code, vars(lightning_slowmo).copy()) for name, code in listed} == lightning_slowmo.PRESETS
