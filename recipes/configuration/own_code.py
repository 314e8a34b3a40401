"""Finds the user's own code that a configuration names, and tells its versions apart.

A target's code is the module in its name, and the modules that define it and its base classes. Other modules that
these import do not count, and neither do installed packages, comments, docstrings or formatting.
"""

import ast
import hashlib
import re
import site
import sys
import sysconfig
from collections.abc import Mapping
from functools import cache
from itertools import groupby
from pathlib import Path
from types import ModuleType
from typing import Any

from hydra.utils import get_object
from omegaconf import DictConfig, OmegaConf

from recipes.configuration.settings import GROUPS
from recipes.configuration.targets import leaves

LIBRARIES = ("recipes", "lightning_slowmo", "lightning", "torch", "torchvision", "datetime")
"""The packages whose classes the built-in files build."""

LOOKUPS = tuple(f"hydra.utils.get_{kind}" for kind in ("class", "method", "object", "static_method"))
"""The targets that only look up their ``path``."""


def own_targets(config: DictConfig | None) -> dict[str, str]:
    """Return the ``_target_``s of a configuration that are not of :data:`LIBRARIES`, by the key that each builds."""
    values = dict(leaves(OmegaConf.to_container(config) if config else {}))
    found = {}
    for key, value in values.items():
        if key.rpartition(".")[2] == "_target_":
            prefix = key.removesuffix("_target_")
            target = str(values.get(f"{prefix}path", value) if value in LOOKUPS else value)
            if re.fullmatch(r"\w+(\.\w+)+", target) and target.partition(".")[0] not in LIBRARIES:
                found[prefix.removesuffix(".")] = target
    return found


def modules_of(target: str) -> list[ModuleType]:
    """Import a target, and return the module in its name, and those that define it and its base classes."""
    thing = get_object(target)
    named = target
    while named not in sys.modules:
        named = named.rpartition(".")[0]
    owner = getattr(thing, "__self__", thing)  # the class of a class method
    defining = [getattr(each, "__module__", "") for each in (thing, *getattr(owner, "__mro__", ()))]
    return [sys.modules[name] for name in dict.fromkeys([named, *defining]) if name in sys.modules]


def digests(config: DictConfig, with_docstrings: bool = False) -> dict[str, str]:
    """Return a digest of the user's code behind each key, such as ``model``, that can affect a run's result."""
    found = {}
    for key, target in own_targets(config).items():
        if key.partition(".")[0] in GROUPS:
            sources = filter(None, map(_source, modules_of(target)))
            if code := "\n".join(_normalized(source, with_docstrings) for source in sources):
                found[key] = hashlib.sha256(code.encode()).hexdigest()[:8]
    return found


def earlier_digests(config: DictConfig) -> dict[str, str]:
    """Return today's digest for each other one under which 0.20, which counted docstrings, has saved this code."""
    now, earlier = digests(config), digests(config, with_docstrings=True)
    return {earlier[key]: digest for key, digest in now.items() if earlier[key] != digest}


def updated(had: Mapping[str, Any], earlier: Mapping[str, str]) -> dict[str, str]:
    """Return saved digests in today's form, as far as :func:`earlier_digests` of some runs know it."""
    versions = {key: [earlier.get(each, each) for each in str(digest).split("+")] for key, digest in had.items()}
    return {key: "+".join(digest for digest, _ in groupby(each)) for key, each in versions.items()}


def continued(had: Mapping[str, Any], now: Mapping[str, str]) -> dict[str, str]:
    """Return the digests of a run that resumes: those of a checkpoint, and after a ``+`` today's if they differ."""
    before = {key: str(had.get(key, digest)) for key, digest in now.items()}
    return {key: old if old.endswith(now[key]) else f"{old}+{now[key]}" for key, old in before.items()}


@cache  # a process keeps running what it has imported
def _source(module: ModuleType) -> bytes:
    """Return the source of one of the user's modules; nothing for any other module."""
    file = Path(getattr(module, "__file__", None) or "")
    installed = sysconfig.get_path("stdlib"), site.getusersitepackages(), *site.getsitepackages()
    is_library = module.__name__.partition(".")[0] in LIBRARIES or any(map(file.is_relative_to, installed))
    return b"" if is_library or file.suffix != ".py" or not file.is_file() else file.read_bytes()


def _normalized(source: bytes, with_docstrings: bool) -> str:
    """Return a source in one format, without comments. Docstrings include the texts below attributes."""
    try:
        tree = ast.parse(source)
    except SyntaxError:  # it is being edited
        return repr(source)
    for node in () if with_docstrings else ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            node.body = [statement for statement in node.body if not _is_text(statement)] or [ast.Pass()]
    return ast.unparse(tree)


def _is_text(statement: ast.stmt) -> bool:
    match statement:
        case ast.Expr(value=ast.Constant(value=str())):
            return True
    return False
