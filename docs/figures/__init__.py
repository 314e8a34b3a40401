"""Generates the manual's tables and figures from the result rows: ``make figures``.

A page marks a generated passage as follows. The first word names a module of this package and its function, and any
others are its arguments::

    <!-- generated: pretraining.table -->
    <!-- end of generated -->

A figure inside a sentence is followed by a marker, which names a function of :mod:`docs.figures.headlines` and its
arguments. The figure keeps the form in which it is written: its number of decimals, a word, or a fraction::

    `lean` ends 0.99<!--=end_gap lean--> points, or one<!--=end_gap lean--> point, below `quantized`.

Both are committed, so that the pages are complete in the repository too. A test fails if one is out of date.
"""

import re
import shlex
from importlib import import_module
from pathlib import Path

from docs.figures.tables import ROOT

PASSAGE = re.compile(r"^<!-- generated: ([^\n]+) -->$.*?^<!-- end of generated -->$", re.MULTILINE | re.DOTALL)
FIGURE = re.compile(r"(-?\d+(?:\.\d+)?|[a-z]+)<!--=([^\n]+?)-->")

NUMBERS = dict(enumerate(("no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten")))
FRACTIONS = dict(enumerate(("half", "third", "quarter", "fifth", "sixth", "seventh", "eighth", "ninth", "tenth"), 2))


def pages() -> list[Path]:
    """Return the pages that have generated passages or figures."""
    found = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("recipes/**/README.md")]
    texts = {page: page.read_text(encoding="utf-8") for page in found}
    return sorted(page for page, text in texts.items() if PASSAGE.search(text) or FIGURE.search(text))


def written_like(example: str, value: float) -> str:
    """Return a value in the form of ``example``. For a fraction, the value is its denominator.

    Raises:
        ValueError: if the example is a word, and no such word stands for the value.
    """
    if not example.isalpha():
        return f"{value:.{len(example.partition('.')[2])}f}"
    for words in (NUMBERS, FRACTIONS):
        if example in words.values() and round(value) in words:
            return words[round(value)]
    raise ValueError(f"The figure {value:.3g} cannot be written like {example!r}. Write it in digits.")


def regenerated(text: str) -> str:
    """Return a page with all its generated passages and figures up to date."""

    def passage(match: re.Match[str]) -> str:
        name, *arguments = match[1].split()
        module, _, function = name.rpartition(".")
        generate = getattr(import_module(f"docs.figures.{module}"), function)
        return f"<!-- generated: {match[1]} -->\n\n{generate(*arguments)}\n\n<!-- end of generated -->"

    def figure(match: re.Match[str]) -> str:
        name, *arguments = shlex.split(match[2])
        compute = getattr(import_module("docs.figures.headlines"), name)
        return f"{written_like(match[1], compute(*arguments))}<!--={match[2]}-->"

    return FIGURE.sub(figure, PASSAGE.sub(passage, text))
