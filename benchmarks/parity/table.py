"""Formats a comparison's row, for the command and for the manual."""

from benchmarks.result_rows import Row

FIGURES = "updates", "weights moved by", "aligned", "as released"


def figures(row: Row) -> list[str]:
    """Return a row's cells under the headings ``FIGURES``."""
    if "sentences" in row:
        equal = f"{row['equal_sentences']} of {row['sentences']} equal"
        return [str(row["steps"]), "", equal, equal]
    return [str(row["steps"]), *(number(row[column]) for column in ("moved", "aligned", "released"))]


def number(value: float) -> str:
    """Format a difference with two digits, or with one if it is small enough for an exponent."""
    if value == 0:
        return "0"
    return f"{value:.2g}" if value >= 1e-3 else f"{value:.0e}".replace("e-0", "e-")
