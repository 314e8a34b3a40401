"""An algorithm's settings as the plain data that checkpoints store, and the settings with which a run resumes."""

import re
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import fields, is_dataclass, replace
from importlib import import_module
from numbers import Integral, Real
from typing import Any

from lightning_utilities.core.rank_zero import rank_zero_info, rank_zero_warn

from lightning_slowmo.runtime.base import Algorithm

DERIVED = "made"
"""The attribute of a setting that was given as None, and that its configuration has derived from the others."""

MODULES = "lightning_slowmo", "lightning_slowmo.runtime.schedules", "lightning_slowmo.topology"
"""The modules whose dataclasses a checkpoint may name."""


def as_preset[Configuration: Algorithm](algorithm: Configuration, name: str) -> Configuration:
    """Return a copy of a configuration that remembers the name by which the user has asked for it."""
    return _marked(algorithm, name, ())


def overridden[Configuration: Algorithm](algorithm: Configuration, keywords: Mapping[str, Any]) -> Configuration:
    """Return a configuration with the settings that the user has passed beside it. A resume does not change those."""
    changed = replace(algorithm, **keywords) if keywords else algorithm  # type: ignore[type-var]
    return _marked(changed, algorithm._preset, {*algorithm._keywords, *keywords}) if algorithm._preset else changed


def _marked[Configuration: Algorithm](
    algorithm: Configuration, preset: str | None, keywords: Iterable[str]
) -> Configuration:
    marked = copy(algorithm)
    vars(marked).update(_preset=preset, _keywords=tuple(sorted(keywords)))
    return marked


def stored(algorithm: Algorithm) -> dict[str, Any]:
    """Return what a checkpoint stores of a configuration.

    Example:
        >>> from lightning_slowmo import LocalSGD
        >>> stored(LocalSGD(sync_every=6))
        {'preset': None, 'values': {'class': 'LocalSGD', 'sync_every': 6, 'overlap': 0, 'fragments': 1}}
    """
    values = plain(algorithm) if is_dataclass(algorithm) else {"class": type(algorithm).__name__}
    return {"preset": algorithm._preset, "values": values}


def plain(value: Any) -> Any:
    """Return a setting as numbers, strings, lists and dictionaries. Of a function or a graph, only a text remains."""
    if value is None or hasattr(value, DERIVED):
        return None
    if type(value) in (bool, str):
        return value
    if isinstance(value, Real):
        return int(value) if isinstance(value, Integral) else float(value)
    if is_dataclass(type(value)):
        return {"class": type(value).__name__} | {
            f.name: plain(getattr(value, f.name)) for f in fields(value) if f.init
        }
    if isinstance(value, Mapping):
        return {plain(key): plain(entry) for key, entry in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str):
        return [plain(entry) for entry in value]
    return {"text": re.sub(r" at 0x\w+", "", repr(value))}


def rebuilt(data: Any) -> Any:
    """Return the setting of which :func:`plain` has made some data.

    Raises:
        ValueError: if it was a function, or an object of a class that is not this package's.
    """
    if isinstance(data, list):
        return tuple(map(rebuilt, data))
    if not isinstance(data, dict):
        return data
    if "text" in data:
        raise ValueError(f"{data['text']} is not stored")
    entries = {key: rebuilt(entry) for key, entry in data.items() if key != "class"}
    return _class_named(data["class"])(**entries) if "class" in data else entries


def _class_named(name: str) -> Any:
    for module in MODULES:
        if is_dataclass(found := getattr(import_module(module), name, None)):
            return found
    raise ValueError(f"{name} is not a class of this package")


def resumed[Configuration: Algorithm](
    given: Configuration, saved: Mapping[str, Any] | None, report: bool = True
) -> Configuration:
    """Return the configuration with which a run resumes.

    A preset that is given by name takes the saved settings, except those that were passed beside the name, and
    those that make a run another preset's. A configuration takes those that it leaves open or omits, as far as its
    class says so. Anything else that the user gives wins, with a warning that lists the differences.

    Args:
        given: the configuration that the user has asked for.
        saved: the result of :func:`stored`; None if the settings are not known. With the key ``"defaults_of"``, they
            are inferred from the defaults of that release.
        report: whether to log and to warn.
    """
    if saved is None:
        return given
    chosen = given
    if given._preset and saved["preset"] in (given._preset, None):
        values = saved["values"]
        own = {name: getattr(given, name) for name, other in given._of_other_presets if values.get(name) == other}
        chosen = _marked(_with_values(given, values | own), given._preset, given._keywords)
    elif given._left_open and saved["values"]["class"] == type(given).__name__:
        kept = {name: saved["values"][name] for name in given._left_open if getattr(given, name) is None}
        chosen = overridden(given, kept)
    elif given._omitted and saved["values"]["class"] == type(given).__name__:
        chosen = _with_values(given, stored(given)["values"] | {name: saved["values"][name] for name in given._omitted})
    before, now = stored(given)["values"], stored(chosen)["values"]
    if report and (taken := _differences(now, before)):
        name = given._preset or type(given).__name__
        rank_zero_info(f"{name!r} resumes with the settings with which its run was saved: {taken}.")
    if report and (changed := _differences(now, saved["values"], given._keywords)):
        source = f"the defaults of version {saved['defaults_of']}" if "defaults_of" in saved else "the checkpoint's"
        rank_zero_warn(f"The run resumes with other settings than {source}: {changed}. To keep those, pass them.")
    return chosen


def _with_values(given: Any, values: Mapping[str, Any]) -> Any:
    """Return a preset with saved values, or as it is if they cannot take its place in an engine that exists."""
    own = stored(given)["values"]
    if not hasattr(given, "__dataclass_fields__") or _family(values) != _family(own):
        return given
    arguments = {name: getattr(given, name) for name in given._keywords}
    try:
        kind = type(given) if values["class"] == own["class"] else _class_named(values["class"])
        for name in values.keys() - {"class", *arguments}:
            is_same = name in own and values[name] == own[name]
            arguments[name] = getattr(given, name) if is_same else rebuilt(values[name])
        return kind(**arguments)
    except TypeError, ValueError:  # the warning then lists the differences
        return given


def _family(values: Mapping[str, Any]) -> tuple[Any, bool]:
    """Return the settings that decide whether workers gossip, for which an engine has another membership."""
    return (values.get("base") or {}).get("class"), values.get("transport") == "gossip"


def _differences(values: Mapping[str, Any], others: Mapping[str, Any], ignored: Sequence[str] = ()) -> str:
    names = [name for name in values if name in others and name not in ignored and values[name] != others[name]]
    return ", ".join(f"{name}={_text(values[name])} instead of {_text(others[name])}" for name in names)


def _text(data: Any) -> str:
    if isinstance(data, dict) and "class" in data:
        return f"{data['class']}({', '.join(f'{key}={_text(data[key])}' for key in data if key != 'class')})"
    return data["text"] if isinstance(data, dict) and "text" in data else repr(data)
