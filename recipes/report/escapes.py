"""Keeps the names that users choose from being read as markup, as formulas or as paths."""

import re
from typing import Any

_MARKDOWN = re.compile(r"[\\`*|$~]|(?<![^\W_])_|_(?![^\W_])|(?<=\])\(")
"""Characters with a meaning in running Markdown text. An underscore inside a word has none."""


def markdown(text: str) -> str:
    """Return a text for one line or one table cell of Markdown."""
    escaped = _MARKDOWN.sub(r"\\\g<0>", " ".join(text.splitlines()))
    return re.sub(r"&(?=#?\w+;)", "&amp;", escaped).replace("<", "&lt;")


def spreadsheet(cell: Any) -> Any:
    """Return a CSV cell, with an apostrophe before a text that a spreadsheet would evaluate."""
    return f"'{cell}" if isinstance(cell, str) and cell.lstrip().startswith(("=", "+", "-", "@")) else cell


def file_name(text: str) -> str:
    """Return a text as a file name or a LaTeX label."""
    return re.sub(r"[^\w.+-]", "_", text)
