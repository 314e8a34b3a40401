"""Nothing becomes public by accident."""

import subprocess
import sys
from dataclasses import dataclass

import pytest

import lightning_slowmo
from tests.compat import public_names

pytestmark = pytest.mark.core


def entries(lines):
    parts = (line.partition(":") for line in lines)
    return {f"{owner}: {name}" for owner, _, names in parts for name in ["", *names.split()]}


def unlisted():
    return sorted(entries(public_names.lines()) - entries(public_names.LISTED.read_text().splitlines()))


def test_every_public_name_argument_and_flag_is_listed_on_purpose():
    assert not unlisted(), "Keep these internal, or list them as CONTRIBUTING.md describes under 'What may enter'."


def test_every_listed_name_still_exists():
    listed = entries(public_names.LISTED.read_text().splitlines())
    assert not sorted(listed - entries(public_names.lines())), "Users' programs may have these names."


@pytest.mark.processes
def test_the_paths_of_the_reference_resolve_after_a_bare_import():
    paths = "runtime.base.Runtime runtime.outer_loop.OuterLoop presets.PRESETS topology.make compression.Sign"
    program = "import lightning_slowmo\n" + "\n".join(f"lightning_slowmo.{path}" for path in paths.split())
    subprocess.run([sys.executable, "-c", program], check=True, cwd=public_names.ROOT, timeout=200)


def test_a_new_export_argument_flag_and_documented_member_are_found(monkeypatch, tmp_path):
    @dataclass(frozen=True)
    class Ramp(lightning_slowmo.Ramp):
        __module__ = "lightning_slowmo"
        slope: float = 0.0

    monkeypatch.setattr(lightning_slowmo, "Ramp", Ramp)
    monkeypatch.setattr(lightning_slowmo, "__all__", [*lightning_slowmo.__all__, "topology"])
    assert unlisted() == ["Ramp: slope=", "topology: "]
    monkeypatch.setattr(public_names, "documented_members", lambda: {"Ramp": ["slope"]})
    assert unlisted() == ["Ramp: slope", "Ramp: slope=", "topology: "]
    (tmp_path / "command.py").write_text('add("--new", help="--old")\nparser.add_argument("-x", "--more")')
    assert public_names.flags(tmp_path / "command.py") == {"--new", "--more"}
