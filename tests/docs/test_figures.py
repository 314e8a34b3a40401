"""The figures in the README and the manual's tables are those of the result files."""

import re
import shutil

import pytest

import lightning_slowmo
from docs.figures import PASSAGE, pages, passages, regenerated, result_files
from lightning_slowmo.cost_model import PEAK
from tests.docs.pages import ROOT, prose

README = (ROOT / "README.md").read_text(encoding="utf-8")

NO_MEASUREMENTS = r"\]\(.*?\)|`.*?`|<!--.*?-->|CIFAR-10|WMT'16|\d-bit|127\.0\.0\.1|100 Mbit/s"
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
    assert PASSAGE.findall(README) == ["headline", "eight_workers", "papers"]
    written = re.sub(f"{NO_MEASUREMENTS}|{VERSIONS}", "", PASSAGE.sub("", prose(ROOT / "README.md")))
    assert not re.findall(r".*\d.*", written)


@pytest.mark.parametrize(
    ("figure", "wrong"),
    [(r"-(\d\.\d+ ±)", r"\1"), (r"(\d\.\d times)", r"1\1"), (r"`lean`( ends at .*?)`slowmo`", r"`slowmo`\1`lean`")],
    ids=["sign", "size", "row"],
)
def test_a_wrong_figure_in_the_readme_is_out_of_date(figure, wrong):
    edited = re.sub(figure, wrong, README, count=1)
    assert edited != regenerated(edited) == README


def test_the_headline_names_a_method_that_beats_lean_in_both_time_and_accuracy(results):
    file = results / "race/table.md"
    text = re.sub(r"\| torchft( \| [\d.]+){3}", "| torchft | 0.1 | 1 | 99.0", file.read_text())
    file.write_text(re.sub(r"\| ddp, PowerSGD( \| [\d.]+){3}", "| ddp, PowerSGD | 0.1 | 1 | 9.0", text))
    assert "`torchft` is faster and more accurate than `lean`:** 99.0 % after 0.1." in passages.headline()
    assert "PowerSGD" not in passages.headline()


def test_apmsqueeze_is_compared_with_all_reduce_over_adam(results):
    file = results / passages.LONG
    text = re.sub(r"(vs\. allreduce_adam:) \S+", r"\1 +7.77", file.read_text(encoding="utf-8"))
    file.write_text(text, encoding="utf-8")
    assert re.findall(r"`(\w+)`.*\+7\.77 ±", passages.end_of_training()) == ["apmsqueeze"]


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
