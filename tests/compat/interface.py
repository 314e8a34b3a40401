"""What a version offers to programs, one line for each name. These commands freeze it::

python tests/compat/interface.py > tests/compat/interface_of_0.17.txt
python tests/compat/interface.py --members > tests/compat/members_of_0.17.txt

A release freezes only the members that ``docs/reference.md`` documents. The files up to 0.9 have every member without a
leading underscore, and stay as they are.
"""

import argparse
import ast
import importlib
import inspect
import re
import sys
import textwrap
from functools import cache
from operator import attrgetter
from pathlib import Path

import yaml

import lightning_slowmo

REFERENCE = Path(__file__).parents[2] / "docs" / "reference.md"

MEMBERS = {
    "Algorithm": "bind",
    "Engine": "begin after_backward after_step consensus finish shared_state local_state load_state",
    "QSDP": "apply",
    "QSR": "periods",
    "SlowMoFabricStrategy": "consensus finish report",
    "SlowMoModelParallelStrategy": "consensus report",
    "SimulatedStrategy": "consensus report",
    "SlowMoStrategy": "consensus report",
    "SyncReport": "metrics",
    "Workers": "from_world simulated mean broadcast send all_to_all all_gather",
    "algorithm.Running": "start begin after_backward after_step due sync mean finish restart note",
    "compare.Comparison": "best plot",
    "compression.Compressor": "compress decompress payload_bytes unbiased",
    "compression.QSGD": "",
    "compression.Bins": "",
    "compression.Cast": "",
    "compression.ChunkedTopK": "",
    "compression.Identity": "",
    "compression.RandomK": "",
    "compression.Sign": "",
    "compression.SignTopK": "",
    "compression.TopK": "",
    "compression.seeded_generator": "",
    "outer.OuterLoop": "",
    "outer.SlowMomentum": "",
    "pl.SlowMoStrategy": "consensus report",
    "topology.Exchange": "",
    "topology.Schedule": "weights exchange",
    "topology.Topology": "on",
    "topology.make": "",
}
"""Members that the reference lists, and names outside the package's own."""


def parameters(thing):
    """The arguments of a function or class with their defaults, as far as these are plain values."""
    if not callable(thing) or (isinstance(thing, type) and issubclass(thing, Exception)):
        return ""
    found = []
    for p in inspect.signature(thing).parameters.values():
        if p.default is argparse.SUPPRESS:  # one of **settings, named for LightningCLI; DDP's depend on torch's version
            continue
        default = "" if p.default is p.empty else f"={re.sub(r' at 0x[0-9a-f]+', '', repr(p.default))}"
        found.append({p.VAR_KEYWORD: "**", p.VAR_POSITIONAL: "*"}.get(p.kind, "") + p.name + default)
    return f"({'; '.join(found)})"


def find(name):
    """The object of a name, such as ``Engine.begin`` or, in a module, ``compression.QSGD``."""
    first, _, rest = name.partition(".")
    if first.islower() and rest:
        return attrgetter(rest)(importlib.import_module(f"lightning_slowmo.{first}"))
    return attrgetter(name)(lightning_slowmo)


def offered():
    """Every name with its arguments."""
    for name in sorted({*lightning_slowmo.__all__, *MEMBERS} - {"__version__"}):
        yield name, parameters(find(name))
        for member in MEMBERS.get(name, "").split():
            yield f"{name}.{member}", parameters(find(f"{name}.{member}"))


@cache
def assigned_attributes(cls):
    """Return the attributes that the methods of a class assign, without those of its bases."""
    try:
        nodes = ast.walk(ast.parse(textwrap.dedent(inspect.getsource(cls))))
    except OSError:  # a class that type() has made
        return set()
    assigned = (node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store))
    return {node.attr for node in assigned if getattr(node.value, "id", None) == "self"}


def member_names(cls):
    """Return the public members that this package gives a class, and the attributes that its methods assign."""
    names = set()
    for base in (base for base in cls.__mro__ if base.__module__.startswith("lightning_slowmo")):
        names |= {*vars(base), *inspect.get_annotations(base), *assigned_attributes(base)}
    return {name for name in names if not name.startswith("_")}


def documented_members():
    """Return the members that the reference lists, by the name of their class."""
    entries = re.findall(r"^::: lightning_slowmo\.(\S+)\n    options: (\{.*?\})$", REFERENCE.read_text(), re.M | re.S)
    options = {name: yaml.safe_load(text) for name, text in entries}
    return {own.get("heading", name): own["members"] for name, own in options.items() if "members" in own}


def members():
    """Yield every member that the reference documents, with the arguments of methods."""
    for name, listed in sorted(documented_members().items()):
        for member in sorted(listed):
            method = getattr(find(name), member)
            yield f"{name}.{member}", parameters(method) if inspect.isroutine(method) else ""


if __name__ == "__main__":
    for name, arguments in members() if "--members" in sys.argv else offered():
        print(name + arguments)
