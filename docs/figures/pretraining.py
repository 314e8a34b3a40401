"""The table of the runs of the usual length."""

from __future__ import annotations

from benchmarks.accuracy.rows import TABLES
from benchmarks.result_rows import Row, grouped
from docs.figures.accuracy import as_code, task_rows
from docs.figures.tables import by_seed, in_percent, markdown, mean, stamped, versus

SETTINGS = {
    "8 workers": ("pretraining", 1),
    "half the rate": ("pretraining", 0.5),
    "twice the rate": ("pretraining", 2),
    "32 workers": ("pretraining_32_workers", 1),
    "Muon": ("pretraining_muon", 1),
}
"""Each setting's task, and the factor on its learning rate."""


def above_ddp(strategy: str, task: str = "pretraining", factor: float = 1) -> tuple[list[Row], list[Row]]:
    """Return a strategy's runs and DDP's at its best rate, with their losses in percent of DDP's.

    DDP's weights depend only on the total batch, so its runs with 8 workers also stand for 32.
    """
    ddp = task_rows(task, strategy="ddp") or task_rows("pretraining", strategy="ddp")
    return in_percent(task_rows(task, factor, strategy=strategy), ddp, "value")


def table() -> str:
    """Return the loss and the bytes of each strategy in each setting."""
    lines, shown = [], []
    for label, (task, factor) in SETTINGS.items():
        runs = grouped(task_rows(task, factor), "strategy")
        for name in sorted(runs, key=[*TABLES[task].rows].index):
            own = runs[name]
            loss, sent = mean(own, "value", 3, interval=False), mean(own, "mb_sent", 0, interval=False)
            gap = versus(*above_ddp(name, task, factor), "value", 1)
            lines.append((label, as_code(name), loss, gap, sent, len(by_seed(own, "value"))))
            shown += own
    headings = "setting", "strategy", "bits per character", "above DDP's, %", "MB sent per worker", "seeds"
    return stamped(markdown(headings, lines, labels=2), shown)
