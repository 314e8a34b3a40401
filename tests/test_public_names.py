"""Nothing becomes public by accident."""

from dataclasses import dataclass

import pytest

import lightning_slowmo
from tests.compat import import_paths, public_names
from tests.compat.interface import member_names

pytestmark = pytest.mark.core


def entries(lines):
    parts = (line.partition(":") for line in lines)
    return {f"{owner}: {name}" for owner, _, names in parts for name in ["", *names.split()]}


def unlisted():
    return sorted(entries(public_names.lines()) - entries(public_names.LISTED.read_text().splitlines()))


def test_every_public_name_argument_and_flag_is_listed_on_purpose():
    assert not unlisted(), "Keep these internal, or list them as CONTRIBUTING.md describes under 'What may enter'."


def test_every_member_and_argument_that_was_public_in_0_16_still_exists():
    missing = {}
    for line in public_names.LISTED.with_name("public_members_of_0.16.txt").read_text().splitlines():
        name, _, frozen = line.partition(":")
        thing = public_names.resolved(name)
        found = public_names.names_within(thing, member_names(thing) if isinstance(thing, type) else ())
        if lost := set(frozen.split()) - found:
            missing[name] = lost
    assert not missing


def test_a_release_freezes_a_new_module_only_if_the_manual_a_configuration_or_the_exports_name_it():
    modules = ["recipes.train", "recipes.new", "recipes.new_target", "lightning_slowmo.new", "lightning_slowmo._new"]
    naming = "_target_: recipes.new_target.Model\nfrom lightning_slowmo._new import New"
    assert import_paths.public(modules, naming) == ["recipes.new_target", "recipes.train"]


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
