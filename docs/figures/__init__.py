"""Generates the manual's tables from the result rows and the presets: ``make figures``.

A page marks a generated passage as follows. The first word names a module of this package and its function, and any
others are its arguments::

    <!-- generated: race.table -->
    <!-- end of generated -->

The passages are committed, so that the pages are complete in the repository too. A test fails if one is out of date.
"""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path

from docs.figures.tables import ROOT

PASSAGE = re.compile(r"^<!-- generated: ([^\n]+) -->$.*?^<!-- end of generated -->$", re.MULTILINE | re.DOTALL)


def pages() -> list[Path]:
    """Return the pages that have generated passages."""
    found = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("recipes/**/README.md")]
    return sorted(page for page in found if PASSAGE.search(page.read_text(encoding="utf-8")))


def regenerated(text: str) -> str:
    """Return a page with all its generated passages up to date."""

    def passage(match: re.Match[str]) -> str:
        name, *arguments = match[1].split()
        module, _, function = name.rpartition(".")
        generate = getattr(import_module(f"docs.figures.{module}"), function)
        return f"<!-- generated: {match[1]} -->\n\n{generate(*arguments)}\n\n<!-- end of generated -->"

    return PASSAGE.sub(passage, text)
