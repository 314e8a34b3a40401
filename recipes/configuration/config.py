"""Validates a configuration against the signatures of its ``_target_``s, before anything is built or started."""

import difflib
import inspect
import os
import re
import sys
import types
import typing
from argparse import SUPPRESS
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from hydra.utils import get_object, instantiate
from omegaconf import DictConfig, OmegaConf
from yaml import YAMLError

from lightning_slowmo.runtime.signatures import signature
from recipes.configuration.folders import URL
from recipes.configuration.launch_paths import DATA_KEYS
from recipes.configuration.search_path import CONF, config_options

SPECIAL = {"_target_", "_partial_", "_args_", "_convert_", "_recursive_"}

DERIVED = ("trainer.use_distributed_sampler", None)
"""A null that the recipes replace before they build the Trainer."""

OWN = {
    "seed": int,
    "metric": str,
    "mode": typing.Literal["max", "min"],
    "ckpt_path": str | None,
    "weights_only": bool,
    "check_data": typing.Literal["early", "in_job"],
}
"""Types of the top-level values of ``conf/train.yaml``."""

GROUPS = ("data", "model", "strategy", "optimizer", "schedule", "trainer", "logger", "callbacks")

NAMES = {
    "machines": ("workers", "batch", "num_nodes", "devices", "precision"),
    "paper": (
        *("title", "arxiv", "table", "row", "value", "unit", "metric"),
        *("unstated", "differences", "tunable", "data", "norm_batch"),
    ),
}
"""Allowed keys of the sections of ``conf/train.yaml`` that have no ``_target_``."""

KNOWN = (*GROUPS, *OWN, "sweep_name", *NAMES, "run")
"""The top-level keys of ``conf/train.yaml``."""

HEADER = re.compile(r"\s*#\s*@package\s+_global_\s*$", re.M)

WITHOUT_HEADER = (
    "{} would change nothing: it lacks the line `# @package _global_`, which must be its first, without other "
    "comments, `---` or a byte-order mark before it."
)


def instantiated(node: DictConfig, **overrides: Any) -> Any:
    """Build a ``_target_``. It gets plain lists and dicts, unless the node sets its own ``_convert_``."""
    return instantiate(node, _convert_=node.get("_convert_", "all"), **overrides)


def check_choice_of_file(group: str, name: str, config_dir: str | None) -> None:
    """Detect two mistakes for which Hydra's message is misleading: a folder's name, and a file that ends in ``.yml``.

    Raises:
        ValueError: with the fix.
    """
    folders = [Path(top, group) for top in (config_dir, CONF) if top]
    if not name or any(os.path.isfile(folder / f"{name}.yaml") for folder in folders):
        return
    for folder in folders:
        if os.path.isfile(path := folder / f"{name.removesuffix('.yml')}.yml"):
            raise ValueError(f"Hydra reads only .yaml files: rename {path} to {path.stem}.yaml.")
        if os.path.isdir(folder / name):
            choices = [str(Path(name, path.stem)) for path in sorted((folder / name).glob("[!_]*.yaml"))]
            raise ValueError(f"{group}={name} is a folder: choose one of {', '.join(choices)}.")


def check_files(arguments: Sequence[str]) -> None:
    """Check that the custom config files on a command line are readable; Hydra's error would not name the file.

    Args:
        arguments: command-line arguments, such as ``--config-dir my_conf experiment=digits/mine``.

    Raises:
        SystemExit: with the file's name and the problem.
    """
    folder, _ = config_options(arguments)
    for group, _, choice in (argument.partition("=") for argument in arguments):
        try:
            if group in (*GROUPS, "experiment"):
                for name in choice.split(","):
                    check_choice_of_file(group, name, folder)
        except ValueError as error:
            sys.exit(str(error))
        if folder is None:
            continue
        path = os.path.join(folder, group, f"{choice}.yaml")
        try:
            if os.path.isfile(path):
                OmegaConf.load(path)
                if group == "experiment" and not HEADER.match(Path(path).read_text(encoding="utf-8")):
                    sys.exit(WITHOUT_HEADER.format(path))
        except (UnicodeDecodeError, YAMLError) as error:
            sys.exit(f"{path} cannot be read as YAML in UTF-8: {error}")


def check_names(config: DictConfig) -> None:
    """Reject config keys that nothing reads, such as those of a misspelt group.

    Args:
        config: a composed configuration. Custom keys are allowed if an interpolation ``${name}`` refers to them, so
            it must not be resolved yet.

    Raises:
        ValueError: with the first unused key and the valid keys.
    """
    for name in ("data", "model"):
        if "_target_" not in (config.get(name) or ()):
            raise ValueError(f"{name}._target_ is missing: name a class there, or select a file with {name}=NAME.")
    own = {*_interpolated(config), *config.run.get("project_keys", ())}
    for name in map(str, config):
        if name == "experiment":
            raise ValueError(WITHOUT_HEADER.format(f"experiment={config.run.experiment}"))
        if name not in KNOWN and name not in own:
            raise ValueError(f"{name} is not known: there are {', '.join(KNOWN)}.{_suggestion(name, KNOWN)}")
        section = config[name] if name in NAMES else None
        for key in section or ():
            if key not in NAMES[name]:
                raise ValueError(f"{name}.{key} is not known: there are {', '.join(NAMES[name])}.")


def script_keys(config: DictConfig) -> list[str]:
    """Return the keys of a project's own primary config that only its own script reads."""
    read = {*KNOWN, *_interpolated(config), "train", "test", "optimized_metric"}
    return [str(key) for key in config if key not in read]


def _interpolated(config: DictConfig) -> set[str]:
    return set(re.findall(r"\$\{\.*(\w+)", OmegaConf.to_yaml(config)))


def _suggestion(name: str, known: Sequence[str]) -> str:
    """Return a sentence that suggests the closest known name, or an empty string."""
    like = difflib.get_close_matches(name, known, 1)
    return f" Did you mean {like[0]}?" if like else ""


def check(config: DictConfig, groups: Sequence[str] | None = None) -> None:
    """Check that every ``_target_`` of a configuration accepts its arguments' names and types.

    Args:
        config: a composed configuration.
        groups: config groups to check; None checks the whole configuration.

    Raises:
        ValueError: with the first unknown or wrongly typed key, and the allowed names or types.
    """
    values: Any
    if groups is None:
        values = OmegaConf.to_container(config, resolve=True)
        for name, hint in OWN.items():
            if name in values:
                check_value(name, values[name], hint)
    else:
        values = {name: OmegaConf.to_container(config[name], resolve=True) for name in groups}
    _check(values, "")


def _check(node: Any, path: str) -> None:
    if isinstance(node, list):
        for index, value in enumerate(node):
            _check(value, f"{path}[{index}]")
    if not isinstance(node, dict):
        return
    hints, open_ended = _parameters(node["_target_"]) if "_target_" in node else ({}, True)
    for name, value in node.items():
        key = f"{path}.{name}".removeprefix(".")
        if name not in SPECIAL and (key, value) != DERIVED:
            if name in hints:
                check_value(key, value, hints[name])
                if key in DATA_KEYS and node["_target_"].startswith("recipes.") and URL.match(str(value)):
                    raise ValueError(f"{key} is a URL, but must be a path. Download the data, or mount the storage.")
            elif not open_ended:
                own = path in ("data", "model") and not node["_target_"].startswith("recipes.")
                origin = f" If it is of the default {path}, add `- override /{path}: null` to your defaults." * own
                fix = _suggestion(name, list(hints)) or origin
                raise ValueError(f"{key} is not known: {node['_target_']} takes {', '.join(hints) or 'nothing'}.{fix}")
        _check(value, key)


def _parameters(target: str) -> tuple[dict[str, Any], bool]:
    """Return the types of a target's named parameters, and whether it also takes ``**kwargs``."""
    with suppress(ModuleNotFoundError):  # a nested name or a missing package: get_object() handles both
        import_module(target.rpartition(".")[0])  # lets the module raise its own, more helpful ImportError
    called = get_object(target)
    function = called.__init__ if inspect.isclass(called) else called
    try:
        parameters = signature(called).parameters
    except ValueError:  # a C function without a signature
        return {}, True
    try:
        known = typing.get_type_hints(function)
    except Exception:  # an annotation may hold any expression, such as a name that only a type checker imports
        known = {}
    named = {n: p for n, p in parameters.items() if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)}
    named = {n: p for n, p in named.items() if p.default is not SUPPRESS}  # a strategy names these for LightningCLI
    open_ended = any(p.kind == p.VAR_KEYWORD for p in parameters.values())
    hints = {name: known.get(name, Any) for name in named}
    for name, parameter in named.items():
        if parameter.default is None:  # as in `path: str = None`
            hints[name] = typing.Optional[hints[name]]  # noqa: UP045  (not every annotation supports |)
    return hints, open_ended


def check_value(key: str, value: Any, hint: Any) -> None:
    """Check a plain value against a type hint.

    Raises:
        ValueError: with the allowed types.
    """
    if not _fits(value, hint):
        raise ValueError(f"{key} must be {_name(hint)}, got {value!r}.")


def _fits(value: Any, hint: Any) -> bool:
    """Return whether a plain value matches a type hint. Objects built from a ``_target_`` are not checked."""
    if hint is Any:
        return True
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if isinstance(value, dict):
        return "_target_" in value or hint not in (bool, int, float, str)
    if origin in (typing.Union, types.UnionType):
        return any(_fits(value, each) for each in arguments)
    if origin is typing.Literal:
        return value in arguments
    if hint is float:
        return isinstance(value, (int, float)) and not isinstance(value, bool)
    if hint is int:
        return isinstance(value, int) and not isinstance(value, bool)
    if hint in (bool, str, type(None)):
        return isinstance(value, hint if hint is not type(None) else types.NoneType)
    if isinstance(origin, type) and issubclass(origin, (Sequence, set)):
        return isinstance(value, list)
    if isinstance(origin, type) and issubclass(origin, Mapping):
        return False
    if isinstance(hint, type) and issubclass(hint, os.PathLike):
        return isinstance(value, str)
    return not isinstance(hint, type) or not isinstance(value, (bool, int, float, str))


def _name(hint: Any) -> str:
    if hint is type(None):
        return "null"
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):
        return " or ".join(_name(each) for each in arguments)
    if origin is typing.Literal:
        return " or ".join(map(repr, arguments))
    return getattr(hint, "__name__", str(hint)) if origin is None else str(hint).replace("typing.", "")
