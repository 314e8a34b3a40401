"""Keeps the values of ``${oc.env:NAME}`` out of everything that a run writes or uploads.

A resolved configuration keeps such an expression in place of the text that it yields. Reading the key gives the value,
and ``OmegaConf.to_container(config)``, without ``resolve``, gives the form that may be written. Numbers, booleans,
paths of data and checkpoints that hold no credential, and the names of classes and of the metric are resolved.

Runs are compared by a salted hash of each value. A credential has none, so a rotated key leaves a run the same.

Replaces OmegaConf's resolver ``oc.env`` for the duration of a call, to see which variables a value reads.
"""

import hashlib
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException
from omegaconf.resolvers import oc

from recipes.configuration import credentials
from recipes.configuration.hydra_versions import register_resolver
from recipes.configuration.launch_paths import DATA_KEYS

PUBLIC = re.compile(r"metric|mode|check_data|run\.(?!overrides).*|.*\._target_")
"""The keys whose values only name something that a run writes anyway."""

PASSWORD = re.compile(r"(^|_)(SECRET|PASSWORD|PASSWD|CREDENTIALS?|API_?KEY|ACCESS_KEY)(_|$)", re.I)
"""The words that make a variable a credential wherever they stand in its name."""

TOKEN, SHORTEST_TOKEN = re.compile(r"(^|_)(KEY|TOKEN)$", re.I), 16
"""The names of further variables whose long values are kept off the console, although they may be a column."""

SHORTEST_SEARCHED = 8
"""A value with fewer characters is not replaced within other text, where it would match by chance."""

_MARK = "__variable_{}__"

_DIGEST = re.compile(r" #([0-9a-f]{8})$")

_secrets: dict[str, str] = {}
"""The expression, or else the mask, of each value that :func:`remember` has found."""

_credentials: dict[str, str] = {}

typed: set[tuple[str, str]] = set()
"""The name and the text of each credential that a remembered configuration spells out, however short it is."""


def with_expressions(config: Any) -> Any:
    """Return a configuration or a section as plain values, resolved except for text that comes from the environment."""
    with _variables_read() as read:
        values = OmegaConf.to_container(config, resolve=True)
    if read:
        _restore_expressions(config, values, "")
    return values


def digests(config: DictConfig) -> dict[str, str]:
    """Return by key a hash of each value that a resolved configuration keeps as an expression, without credentials."""
    found = {}
    for key, _, value, read in _expressions(config):
        rotating = [text for name, text in read.items() if _may_rotate(name, text, key)]
        if len(rotating) < len(read) and not key.startswith("run."):
            text = str(value).replace(config.run.folder, ".")
            for credential in rotating:
                text = text.replace(credential, "")
            found[key] = _digest(key, text)
    return found


def as_setting(expression: Any, digest: str) -> str:
    """Return the text by which runs are compared in a value from the environment."""
    return f"{expression} #{digest}"


def are_same(key: str, first: Any, second: Any) -> bool:
    """Return whether two values of a setting are equal, of which one may be written out and the other an expression."""
    value, expression = sorted((first, second), key=lambda each: "${" in str(each))
    if "${" not in str(expression) or value in (None, ...):
        return first == second
    if "${" in str(value):  # a variable that only one of the runs has hashed cannot be compared
        return first == second or _DIGEST.sub("", str(first)) == second or _DIGEST.sub("", str(second)) == first
    if found := _DIGEST.search(str(expression)):
        return _digest(key, str(value)) == found[1]
    start, _, rest = str(expression).partition("${")  # of a credential, which may have been rotated
    return str(value).startswith(start) and _DIGEST.sub("", str(value)).endswith(rest.rpartition("}")[2])


def remember(config: DictConfig) -> None:
    """Make :func:`secrets` return a resolved configuration's credentials and the values of its expressions."""
    typed.update(credentials.spelled_out(written := OmegaConf.to_container(config)))
    for known in (_secrets, _credentials):
        known.update(dict.fromkeys(credentials.searchable(written), credentials.MASK))
    for key, expression, value, read in _expressions(config):
        if key.startswith("run."):  # the overrides, which also name the paths of data
            continue
        found = dict.fromkeys(_texts(value), expression) if isinstance(expression, str) else {}
        for name, text in read.items():
            found[text] = f"${{oc.env:{name}}}"
            if is_credential(name, text, key) or (TOKEN.search(name) and len(text) >= SHORTEST_TOKEN):
                _credentials[text] = found[text]
        _secrets.update({text: shown for text, shown in found.items() if not _is_local_path(text)})


def credentials_in(node: Any, key: str) -> list[str]:
    """Return the names of the variables with credentials that a setting reads."""
    with _variables_read() as read, suppress(OmegaConfBaseException):
        if OmegaConf.is_config(value := OmegaConf.select(node, key)):
            OmegaConf.to_container(value, resolve=True)
    return [name for name, text in read.items() if is_credential(name, text, key)]


def secrets() -> dict[str, str]:
    """Return the expression of each remembered value, except the paths of this machine, which any traceback shows."""
    return dict(_secrets)


def redacted(text: str, only_credentials: bool = False) -> str:
    """Return a text with expressions in place of the remembered values."""
    known = _credentials if only_credentials else _secrets
    searched = sorted((each for each in known if len(each) >= SHORTEST_SEARCHED), key=len, reverse=True)
    return re.sub("|".join(map(re.escape, searched)), lambda found: known[found[0]], text) if searched else text


@contextmanager
def _variables_read(as_marks: bool = False) -> Iterator[dict[str, str]]:
    """Yield the variables that are read in this context and are set. With ``as_marks``, each reads as its name."""
    read: dict[str, str] = {}

    def env(name: str, *default: Any) -> str | None:
        if name not in os.environ:
            return oc.env(name, *default)
        read[name] = os.environ[name]
        return _MARK.format(name) if as_marks else read[name]

    register_resolver("oc.env", env, replace=True)
    try:
        yield read
    finally:
        register_resolver("oc.env", oc.env, replace=True)


def _restore_expressions(node: Any, values: Any, place: str) -> None:
    """Replace text from the environment in the resolved values of a node, in place."""
    written: Any = OmegaConf.to_container(node)
    for name in written if isinstance(written, dict) else range(len(written)):
        if not isinstance(written[name], (dict, list)) and not OmegaConf.is_interpolation(node, name):
            continue
        key = f"{place}.{name}".removeprefix(".") if isinstance(written, dict) else place
        with _variables_read() as read:
            found = node[name]
        marked = _marked(node, name) if read else None
        if OmegaConf.is_config(found) and marked is None:  # a variable may have selected it, but is not in it
            _restore_expressions(found, values[name], key)
        elif read and not all(_may_be_written(key, text, read) for text in _texts(values[name])):
            values[name] = _independent_expression(marked, read, values[name]) or written[name]


def _marked(node: Any, name: Any) -> Any:
    """Return a value with marks in place of its variables; None if it cannot be resolved without their values."""
    with _variables_read(as_marks=True), suppress(OmegaConfBaseException):
        return node[name]
    return None


def _independent_expression(marked: Any, read: dict[str, str], value: Any) -> str | None:
    """Return an expression of a value that refers to no other key, and so can be moved; None if there is none."""
    if not isinstance(marked, str):
        return None
    for name in sorted(read, key=len, reverse=True):
        marked = marked.replace(_MARK.format(name), f"${{oc.env:{name}}}")
    for expression in (marked, f"${{oc.decode:{marked}}}"):
        with suppress(OmegaConfBaseException):
            if "${" in marked and DictConfig({"value": expression}).value == value:
                return expression
    return None


def _expressions(node: DictConfig, prefix: str = "") -> Iterator[tuple[str, Any, Any, dict[str, str]]]:
    """Yield the key, the expression, the value and the variables of each setting that reads the environment."""
    written: Any = OmegaConf.to_container(node)
    for name, expression in written.items():
        if isinstance(expression, dict):
            yield from _expressions(node[name], f"{prefix}{name}.")
        elif "${" in str(expression):
            with _variables_read() as read:
                value = node[name]
                value = OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value
            yield f"{prefix}{name}", expression, value, read


def _texts(value: Any) -> list[str]:
    """Return the strings in a plain value, and any other object as text."""
    if isinstance(value, (dict, list)):
        parts = [*value, *value.values()] if isinstance(value, dict) else value
        return [text for part in parts for text in _texts(part)]
    return [] if isinstance(value, (bool, int, float, type(None))) else [str(value)]


def _may_be_written(key: str, text: str, read: dict[str, str]) -> bool:
    if PUBLIC.fullmatch(key):
        return True
    if any(is_credential(name, value, key) for name, value in read.items() if not os.path.exists(value)):
        return False
    if key in ("ckpt_path", *DATA_KEYS):
        return "://" not in text.removeprefix("file://")  # a URL can hold a password
    return key.startswith("data.") and _is_local_path(text)


def _is_local_path(text: str) -> bool:
    """Return whether the first folder or file that a text names exists. A key in base64 may begin with a slash."""
    path = Path(os.path.expanduser(text))
    return os.path.exists(Path(*path.parts[: 1 + path.is_absolute()]))


def is_credential(name: str, text: str, key: str = "") -> bool:
    """Return whether a variable may hold a credential, by its name or that of the setting which reads it."""
    return bool(PASSWORD.search(name)) or any(credentials.may_be_credential(each, text) for each in (name, key))


def _may_rotate(name: str, text: str, key: str) -> bool:
    """Return whether a variable certainly holds a credential, so that another value leaves a run the same."""
    return bool(PASSWORD.search(name)) or any(credentials.is_credential(each, text) for each in (name, key))


@cache
def _digest(key: str, text: str) -> str:
    """Return a short hash that is slow to guess. Its salt is the key, since all machines must arrive at the same."""
    return hashlib.pbkdf2_hmac("sha256", text.encode(errors="replace"), f"recipes {key}".encode(), 200_000, 4).hex()
