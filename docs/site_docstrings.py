"""Convert docstrings for the site: Sphinx roles become inline code, and examples become fenced Python blocks."""

import re
import textwrap
from typing import Any

import griffe

ROLE = re.compile(r":\w+:`~?(?:[\w.]*\.)?(\w+)`")
EXAMPLE = re.compile(r"^( *)(Example|Use)s?::\n\n((?:\1    .*\n?|\n)+)", re.M)


def shown(docstring: str) -> str:
    """Return a docstring as Markdown."""

    def example(match: re.Match[str]) -> str:
        indent, inner = match[1], match[1] + " " * 4
        code = textwrap.indent(textwrap.dedent(match[3]).strip("\n"), inner)
        return f"{indent}{match[2]}:\n{inner}```python\n{code}\n{inner}```\n"

    return ROLE.sub(r"`\1`", EXAMPLE.sub(example, docstring))


class Docstrings(griffe.Extension):
    """A Griffe extension that converts each docstring when it is loaded."""

    def on_instance(self, *, obj: Any, **_: Any) -> None:
        """Convert the docstring of one object."""
        if obj.docstring is not None:
            obj.docstring.value = shown(obj.docstring.value)
