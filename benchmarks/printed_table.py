"""Prints a benchmark's rows as a Markdown table, while they are measured."""

import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from tqdm import tqdm

from benchmarks.stamp import stamp

LABEL_WIDTH, FIGURE_WIDTH = 19, 6


@contextmanager
def printed_table(labels: Sequence[str], figures: Sequence[str]) -> Iterator[Callable[..., None]]:
    """Print the command and a table's headings, and yield a function that prints a row from its cells.

    Only a finished table ends with the package's version.

    Args:
        labels: headings of the first columns, which are aligned left.
        figures: headings of the other columns, which are aligned right.
    """
    left = [max(len(heading), LABEL_WIDTH) for heading in labels]
    right = [max(len(heading), FIGURE_WIDTH) for heading in figures]
    formats = [f"<{width}" for width in left] + [f">{width}" for width in right]

    def print_row(*cells: object) -> None:
        padded = [format(str(cell), spec) for cell, spec in zip(cells, formats, strict=True)]
        tqdm.write(f"| {' | '.join(padded)} |")
        sys.stdout.flush()

    print(f"`python {shlex.join(sys.orig_argv[1:])}`\n")
    print_row(*labels, *figures)
    print_row(*("-" * width for width in left), *(":".rjust(width, "-") for width in right))
    yield print_row
    print(stamp())
