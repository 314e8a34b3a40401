"""The table of the presets' configurations."""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from typing import Any

from docs.figures.tables import markdown
from lightning_slowmo import PRESETS


def table() -> str:
    """Return the configuration of each preset."""
    lines = [(f"`{name}`", f"`{_code(algorithm)}`") for name, algorithm in PRESETS.items()]
    return markdown(("preset", "configuration"), lines, labels=2)


def _code(value: Any) -> str:
    """Return an expression for a value. A configuration has its period, and the settings that are not its defaults."""
    if not is_dataclass(value):
        return repr(value).replace("'", '"')
    arguments = []
    for field in fields(value):
        setting = getattr(value, field.name)
        default = field.default_factory() if callable(field.default_factory) else field.default
        if field.init and (setting != default or (field.name == "sync_every" and isinstance(setting, int))):
            arguments.append(f"{field.name}={_code(setting)}")
    return f"{type(value).__name__}({', '.join(arguments)})"
