"""The tables of the comparisons with other programs."""

from benchmarks.parity import table
from benchmarks.parity.comparisons import COMPARISONS
from benchmarks.parity.conventions import Convention
from benchmarks.result_rows import Row
from docs.figures.tables import load, markdown, stamped


def latest() -> dict[str, Row]:
    """Return the last stored row of each comparison, in the order of the comparisons."""
    stored = {row["name"]: row for row in load("papers/parity")}
    return {name: stored[name] for name in COMPARISONS if name in stored}


def comparisons() -> str:
    """Return the differences of each comparison, and the releases that ran."""
    rows = latest()
    lines = [(f"`{name}`", COMPARISONS[name].title, *_size(row), *table.figures(row)) for name, row in rows.items()]
    headings = "comparison", "setting", "processes", "parameters", *table.FIGURES
    programs = ", ".join(dict.fromkeys(row["program"] for row in rows.values()))
    return stamped(markdown(headings, lines, labels=2), [*rows.values()]) + f"\n\nThe other programs are {programs}."


def _size(row: Row) -> tuple[int, str]:
    return row["processes"], f"{row['parameters']:,}"


def conventions() -> str:
    """Return each convention with the difference that it alone makes."""
    lines = []
    for name, row in latest().items():
        for key, effect in row.get("effects", {}).items():
            each = Convention[key]
            lines.append((each.title, each.theirs, each.ours, f"`{name}`", table.number(effect)))
    return markdown(("convention", "theirs", "ours", "measured in", "effect"), lines, labels=4)
