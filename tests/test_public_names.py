"""Nothing becomes public by accident."""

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
