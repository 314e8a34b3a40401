"""The side-by-side table: each strategy's result, and its paired difference from ``ddp``."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite

from benchmarks.accuracy.problems import Measure
from benchmarks.stamp import stamp
from recipes.report.intervals import difference, half_interval
from recipes.storage.record import Record


@dataclass(frozen=True)
class Line:
    """One table row: the runs of a strategy on a task, by seed."""

    name: str
    records: Mapping[int, Record]
    measure: Measure

    @property
    def values(self) -> dict[int, float]:
        """The metric by seed."""
        return {seed: record.value for seed, record in self.records.items()}

    def versus(self, ddp: Line) -> tuple[str, int]:
        """Return the paired difference with its interval, in bold if significant; and 1 if significantly worse."""
        found = difference(self.values, ddp.values)
        if found is None or found.half is None:
            return "" if found is None else f"{found.mean:+.{self.measure.digits}f}", 0
        text = f"{found.mean:+.{self.measure.digits}f} ± {found.half:.{self.measure.digits}f}"
        worse = found.is_seen and (found.mean > 0) == self.measure.lower
        return f"**{text}**" if found.is_seen else text, int(worse)


def markdown(tasks: Mapping[str, Sequence[Line]]) -> str:
    """Return one Markdown table of all tasks."""
    lines = ["| task | | rate | test | vs. `ddp` | MB sent | seeds |", "|---|---|---:|---:|---:|---:|---:|"]
    worse: dict[str, list[str]] = {}
    for task, rows in tasks.items():
        measure = rows[0].measure
        title = f"{task}: {measure.name.removeprefix('test/')}{', lower is better' if measure.lower else ''}"
        ddp = next(row for row in rows if row.name == "ddp")
        for row in rows:
            first, values = next(iter(row.records.values())), [record.value for record in row.records.values()]
            half = half_interval(values)
            mean = f"{sum(values) / len(values):.{measure.digits}f}"
            mean += "" if half is None else f" ± {half:.{measure.digits}f}"
            versus, behind = ("", 0) if row is ddp else row.versus(ddp)
            sent = f"{first.mb_sent:.3g}"
            if diverged := sum(not isfinite(value) for value in values):
                mean, versus, sent = f"{diverged} diverged", "", ""
            if behind or diverged:
                worse.setdefault(row.name, []).append(task)
            cells = [title, row.name, f"{first.settings['optimizer.lr']:g}", mean, versus, sent]
            lines.append(f"| {' | '.join(cells)} | {len(values)} |")
            title = ""
    found = [f"* {name} is worse than ddp in {len(where)}: {', '.join(where)}" for name, where in worse.items()]
    has_intervals = any(len(row.records) > 1 for rows in tasks.values() for row in rows)
    verdict = "No row is significantly worse than ddp (95 % interval)." if has_intervals else "There is one seed."
    return "\n".join([*lines, "", *(found or [verdict])])


def stamped_markdown(tasks: Mapping[str, Sequence[Line]]) -> str:
    """Return the table, and the versions of its runs."""
    records = [record for lines in tasks.values() for line in lines for record in line.records.values()]
    return markdown(tasks) + "\n" + stamp(record.versions["lightning_slowmo"] for record in records)
