"""Reads the YAML and JSON files of a run's folder, which may be damaged or a stranger's, within fixed limits.

The result is plain data, in which an interpolation such as ``${oc.env:KEY}`` is only text.
"""

import json
import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

MAX_BYTES = 2_000_000
"""The largest file. It also limits the characters of a file's strings, with each YAML alias expanded."""

MAX_VALUES = 100_000
"""The most keys and values in a file, with each YAML alias expanded."""

MAX_DEPTH = 32
"""The deepest nesting of lists and mappings."""

MAX_REFERENCES = 5_000
"""The most references that resolving a configuration follows. OmegaConf parses each of them."""

REFERENCE = re.compile(r"\$\{([\w.]+)\}")
"""An interpolation of another config key."""


class DamagedFile(ValueError):
    """A file of a run cannot be parsed, has the wrong content, or exceeds a limit."""


class _Loader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):  # type: ignore[misc]
    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Leave merge keys unknown, since nested ones take exponential time. No run writes them."""


_Loader.add_constructor("tag:yaml.org,2002:int", lambda _, node: int(node.value))  # base 60 takes quadratic time
_Loader.add_multi_constructor("tag:yaml.org,2002:python/", lambda *_: None)  # torch's version in old hparams.yaml


def read_yaml(path: Path) -> Any:
    """Return the content of a YAML file.

    Raises:
        OSError: if the file cannot be opened.
        DamagedFile: if it cannot be parsed, or exceeds a limit.
    """
    with reading(path):
        content, depth = _bytes(path), 0
        for count, event in enumerate(yaml.parse(content, _Loader)):  # the loader recurses, and the parser does not
            depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
            _check(depth, count // 2, 0)  # a list or a mapping is two events
        return _within_limits(yaml.load(content, _Loader))


def read_unresolved(path: Path) -> Any:
    """Return the content of a YAML file whose references may be expanded. They count at each place where they are used.

    It raises the errors of :func:`read_yaml`.
    """
    content = read_yaml(path)
    pending: list[tuple[Any, tuple[Any, ...], int]] = [(content, (), 0)]  # a value, the nodes above it, and the depth
    values = characters = references = 0
    with reading(path):
        while pending:
            value, above, depth = pending.pop()
            if isinstance(value, (dict, list)):
                parts = value.values() if isinstance(value, dict) else value
                values, characters = values + len(value), characters + sum(map(len, _keys(value)))
                pending += ((part, (*above, value), depth + 1) for part in parts)
            else:
                keys = REFERENCE.findall(text := str(value))
                characters, references = characters + len(text), references + len(keys)
                if references > MAX_REFERENCES:
                    raise ValueError(f"it expands to more than {MAX_REFERENCES:,} references")
                pending += ((*_referred(above, key), depth + 1) for key in keys)
            _check(depth, values, characters)
    return content


def _keys(node: Any) -> list[str]:
    return list(map(str, node)) if isinstance(node, dict) else []


def _referred(above: tuple[Any, ...], key: str) -> tuple[Any, tuple[Any, ...]]:
    """Return the value that a reference leads to, or the interpolation on its way, and the nodes above that."""
    dots = len(key) - len(key.lstrip("."))
    *nodes, value = above[: max(1, len(above) + 1 - dots) if dots else 1]
    for name in filter(None, key.split(".")):
        if not isinstance(value, (dict, list)):
            break
        nodes.append(value)
        if isinstance(value, list):
            value = value[int(name)] if name.isdecimal() and int(name) < len(value) else None
        else:
            value = value.get(name, value.get(int(name)) if name.isdecimal() else None)
    return value, tuple(nodes)


def read_json(path: Path) -> Any:
    """Return the content of a JSON file. It raises the errors of :func:`read_yaml`."""
    with reading(path):
        return _within_limits(json.loads(_bytes(path)))


@contextmanager
def reading(path: Path) -> Iterator[None]:
    """Report as :class:`DamagedFile` the errors with which code fails on a file's unexpected content."""
    try:
        yield
    except DamagedFile:
        raise
    except (yaml.YAMLError, ValueError, TypeError, AttributeError, KeyError, RecursionError) as error:
        causes = {KeyError: f"it lacks {error}", RecursionError: f"it is nested deeper than {MAX_DEPTH} levels"}
        cause = " ".join(causes.get(type(error), str(error)).split())[:300].rstrip(".")
        raise DamagedFile(f"{path} is damaged, so restore or remove it: {cause}.") from None


def _bytes(path: Path) -> bytes:
    if not stat.S_ISREG(path.stat().st_mode):  # opening a pipe would wait for ever
        raise ValueError("it is not a regular file")
    with path.open("rb") as file:
        content = file.read(MAX_BYTES + 1)
    _check(0, 0, len(content))
    return content


def _within_limits(content: Any) -> Any:
    """Return parsed content after measuring it. An alias counts at each place where it is used."""
    pending, values, characters = [(content, 0)], 1, 0
    while pending:
        value, depth = pending.pop()
        if isinstance(value, (str, bytes)):
            characters += len(value)
        elif isinstance(value, (dict, list, tuple, set)):
            parts = [*value, *value.values()] if isinstance(value, dict) else value
            values, depth = values + len(parts), depth + 1
            pending += ((part, depth) for part in parts)
        _check(depth, values, characters)
    return content


def _check(depth: int, values: int, size: int) -> None:
    if depth > MAX_DEPTH:
        raise ValueError(f"it is nested deeper than {MAX_DEPTH} levels")
    if values > MAX_VALUES:
        raise ValueError(f"it has more than {MAX_VALUES:,} values")
    if size > MAX_BYTES:
        raise ValueError(f"it holds more than {MAX_BYTES // 10**6} MB")
