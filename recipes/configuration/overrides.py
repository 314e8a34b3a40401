"""Helpers for Hydra's override grammar, which accepts few characters in an unquoted value."""

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from hydra.conf import HydraConf
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override, Quote, QuotedString
from hydra.errors import HydraException
from omegaconf import OmegaConf

from recipes.configuration.settings import IRRELEVANT

PATH_KEYS = ("ckpt_path", "data.root", "data.path", "data.cache", "data.text.cache", "hydra.run.dir", "hydra.sweep.dir")
"""Config keys whose values are paths."""


def override(key: str, value: object) -> str:
    """Return ``key=value``, with a string or path quoted if Hydra would otherwise misread it.

    Example:
        >>> print(override("data.root", "data/cifar10"), override("data.root", "runs (copy)"), override("seed", 1))
        data.root=data/cifar10 data.root='runs (copy)' seed=1
    """
    if not isinstance(value, (str, os.PathLike)) or re.fullmatch(r"[A-Za-z_/][\w/.-]*", str(value), re.ASCII):
        return f"{key}={value}"
    return f"{key}={quoted(str(value))}"


def quoted(text: str) -> str:
    """Return a string in Hydra's quotes, with quotes inside it escaped."""
    return QuotedString(text, Quote.single).with_quotes()


def quote_paths(arguments: Iterable[str]) -> list[str]:
    """Return command-line arguments in which paths that Hydra cannot parse, such as ``data.root=Läufe``, are quoted."""
    result = []
    for argument in arguments:
        key, equals, value = argument.partition("=")
        is_path = equals and key.lstrip("+") in PATH_KEYS
        result.append(override(key, value) if is_path and not _parses(argument) else argument)
    return result


def options(hydra: HydraConf) -> list[str]:
    """Return the command-line options, such as ``--config-dir``, that determine where the configuration came from."""
    folders = [source.path for source in hydra.runtime.config_sources if source.provider == "project"]
    found = [f"--config-dir={os.path.relpath(folder, hydra.runtime.cwd)}" for folder in folders]
    return found + ([f"--config-name={hydra.job.config_name}"] if hydra.job.config_name != "train" else [])


def _as_typed(overrides: Any) -> list[str]:
    """Return one of Hydra's lists of overrides. Iterating over it would resolve interpolations that only a job can."""
    words: Any = OmegaConf.to_container(overrides)
    return words


def _with_absolute_interpolations(overrides: Any) -> list[str]:
    """Return Hydra's overrides with ``a.b=${.c}`` as ``a.b=${a.c}``, which also resolves in ``run.overrides``."""

    def absolute(word: str) -> str:
        keys = word.lstrip("+~").partition("=")[0].split(".")
        return re.sub(r"(?<=\$\{)\.+", lambda dots: "".join(f"{key}." for key in keys[: -len(dots[0])]), word)

    return [absolute(word) for word in _as_typed(overrides)]


def task_overrides(hydra: HydraConf) -> dict[str, Override]:
    """Return the parsed overrides of ``hydra.sweeper.params`` and of the command line, the last for each key."""
    return {each.get_key_element().lstrip("+~"): each for each in _parsed_overrides(hydra)}


def _parsed_overrides(hydra: HydraConf) -> list[Override]:
    params = [f"{key}={value}" for key, value in (hydra.sweeper.get("params") or {}).items()]
    return OverridesParser.create().parse_overrides([*params, *_as_typed(hydra.overrides.task)])


def repeatable(overrides: Iterable[str]) -> list[str]:
    """Return the overrides that repeat a run, without those that have no effect on its result."""
    return [each for each in overrides if each.partition("=")[0].lstrip("+") not in IRRELEVANT]


def shorten_path(value: str) -> str:
    """Shorten an absolute path, which is machine-specific, to its last component; return other values unchanged."""
    if value.startswith(("'/", "'~")) and value.endswith("'"):  # quoted for Hydra
        return f"'{shorten_path(value[1:-1])}'"
    return f".../{Path(value).name}" if value.startswith(("/", "~")) else value


def rounded(value: str) -> str:
    """Round a sweeper's float, which has all 17 digits, to four for a label; return other values unchanged."""
    return f"{float(value):.4g}" if re.fullmatch(r"-?\d+\.\d{9,}(e-?\d+)?", value) else value


def _parses(argument: str) -> bool:
    try:
        OverridesParser.create().parse_overrides([argument])
    except HydraException:
        return False
    return True
