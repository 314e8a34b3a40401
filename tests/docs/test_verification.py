"""What the manual says is verified follows from the stored rows.

These tests guard the manual and not the library. ``tests/benchmarks/test_parity.py`` runs the comparisons themselves,
and checks that today's code repeats two of the stored rows.
"""

import json
import re

import pytest

from benchmarks.parity.comparisons import COMPARISONS
from benchmarks.parity.conventions import Convention
from benchmarks.parity.measure import TOLERANCE, agrees
from docs.figures import parity, published_on_gpus
from lightning_slowmo import plan, presets
from tests.docs.pages import ROOT


def test_every_preset_has_a_reference():
    page = (ROOT / "docs/verification.md").read_text(encoding="utf-8")
    section = page.partition("## Each algorithm's reference")[2].partition("\n## ")[0]
    first_cells = re.findall(r"^\| (`.+?`) \|", section, flags=re.M)
    assert sorted(re.findall(r"\w+", " ".join(first_cells))) == sorted(presets.SIMULATED)


@pytest.mark.parametrize("name", COMPARISONS)
def test_every_comparison_has_a_stored_row_of_its_settings_that_agrees(name):
    row, comparison = parity.latest()[name], COMPARISONS[name]
    assert (row["ours"], row["theirs"]) == (comparison.ours, comparison.theirs.arguments)
    assert row["steps"] == comparison.task.steps
    assert agrees(row)


def test_every_convention_has_a_measured_effect():
    effects = {name: effect for row in parity.latest().values() for name, effect in row.get("effects", {}).items()}
    assert effects.keys() == Convention.__members__.keys()
    assert min(effects.values()) > TOLERANCE


@pytest.mark.parametrize("source", published_on_gpus.sources(), ids=lambda source: source["name"])
def test_the_estimates_beside_published_measurements_are_those_of_the_command(source, capsys):
    row = source["rows"][-1]
    model = "--params {params} --step-ms {step_ms} --latency {rtt_ms}ms".format_map(source)
    plan.main(
        f"{model} --json --workers {{workers}} --bandwidth {{mbit}}mbit --sync-every {{period}}".format_map(row).split()
    )
    seconds = json.loads(capsys.readouterr().out)["predicted"][row["preset"]]["step"]
    assert published_on_gpus.ratio(source, row) == pytest.approx(1e3 * seconds / row["measured_ms"])


def test_the_planner_underestimates_every_published_time_of_ddp():
    rows = [(source, row) for source in published_on_gpus.sources() for row in source["rows"] if row["preset"] == "ddp"]
    assert max(published_on_gpus.ratio(source, row) for source, row in rows) < 1
