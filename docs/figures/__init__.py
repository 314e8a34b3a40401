"""Generates the manual's tables from the result files and the presets: ``make figures``.

A page marks a generated passage as follows. The first word names a function of :mod:`docs.figures.passages`, and the
others are its arguments::

    <!-- generated: table race/table.md -->
    <!-- end of generated -->

The passages are committed, so that the pages are complete in the repository too. A test fails if one is out of date.
"""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path

from docs.figures.result_files import ROOT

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
        generate = getattr(import_module(f"docs.figures.{module or 'passages'}"), function)
        return f"<!-- generated: {match[1]} -->\n\n{generate(*arguments)}\n\n<!-- end of generated -->"

    return PASSAGE.sub(passage, text)
