"""Lists every exported or documented name, argument and member, and every preset and flag.

Each stays for good, so a new one must be added to the list on purpose::

    python -m tests.compat.public_names > tests/compat/public_names.txt
"""

import argparse
import ast
import inspect
import pkgutil
import re
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

import yaml

import lightning_slowmo
from lightning_slowmo.presets import SIMULATED

ROOT = Path(__file__).parents[2]
REFERENCE = ROOT / "docs" / "reference.md"
LISTED = Path(__file__).with_suffix(".txt")


def exported() -> set[str]:
    """Return the package's exports, and the further names that the reference documents."""
    documented = re.findall(r"^::: lightning_slowmo\.(\S+)$", REFERENCE.read_text(), re.MULTILINE)
    names = set(lightning_slowmo.__all__)
    return names | {name for name in documented if name.rpartition(".")[2] not in names and "Mixin" not in name}


def resolved(name: str) -> object:
    """Return the object of an exported name, which may follow the path of its module."""
    return pkgutil.resolve_name(f"lightning_slowmo.{name}") if "." in name else getattr(lightning_slowmo, name)


def documented_members() -> dict[str, list[str]]:
    """Return the members that the reference lists, by the name of their class."""
    entries = re.findall(r"^::: lightning_slowmo\.(\S+)\n    options: (\{.*?\})$", REFERENCE.read_text(), re.M | re.S)
    options = {name: yaml.safe_load(text) for name, text in entries}
    return {own.get("heading", name): own["members"] for name, own in options.items() if "members" in own}


def arguments(thing: object) -> list[str]:
    """Return the arguments of a function or class of this package, without those that it only passes on."""
    function = thing.__init__ if isinstance(thing, type) else thing
    if not inspect.isfunction(function) or not function.__module__.startswith("lightning_slowmo"):
        return []
    named = inspect.signature(function).parameters.values()
    return [p.name for p in named if p.name != "self" and p.default is not argparse.SUPPRESS and p.name[0] != "_"]


@cache
def flags(file: Path) -> set[str]:
    """Return the options that a source file adds to a command line."""
    source = file.read_text(encoding="utf-8")
    if "--" not in source:
        return set()
    calls = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
    adding = (call for call in calls if re.search(r"\badd(_argument)?$", ast.unparse(call.func)))
    texts = (argument.value for call in adding for argument in call.args if isinstance(argument, ast.Constant))
    return {text for text in texts if isinstance(text, str) and text.startswith("--")}


def names_within(thing: object, members: Iterable[str]) -> set[str]:
    """Return the arguments of a function or class, and some of its members with theirs."""
    names = {f"{argument}=" for argument in arguments(thing)}
    for member in members:
        names |= {member, *(f"{member}({each}=)" for each in arguments(inspect.getattr_static(thing, member, None)))}
    return names


def public_names() -> Iterator[tuple[str, set[str]]]:
    """Yield each thing that has public names, with those names."""
    yield "presets", set(SIMULATED)
    files = sorted(
        file.relative_to(ROOT) for top in ("lightning_slowmo", "recipes") for file in (ROOT / top).rglob("*.py")
    )
    for file in files:
        if found := flags(ROOT / file):
            yield f"flags of {file.as_posix()}", found
    members = {name.rpartition(".")[2]: listed for name, listed in documented_members().items()}
    for name in sorted(exported()):
        yield name, names_within(resolved(name), members.get(name.rpartition(".")[2], ()))


def lines() -> list[str]:
    """Return the list's lines."""
    return [" ".join([f"{owner}:", *sorted(names)]) for owner, names in public_names()]


if __name__ == "__main__":
    print("\n".join(lines()))
