"""The table of the runs of the usual length."""

from __future__ import annotations

from benchmarks.result_rows import Row
from docs.figures.accuracy import as_code, task_rows
from docs.figures.tables import in_percent, markdown, mean, paired, sources, stamped, versus

SETTINGS = {
    "8 workers": ("pretraining", 1),
    "half the rate": ("pretraining", 0.5),
    "twice the rate": ("pretraining", 2),
    "32 workers": ("pretraining_32_workers", 1),
}
"""Each setting's task, and the factor on its learning rate."""

STRATEGIES = "quantized", "lean", "slowmo"


def above_ddp(strategy: str, task: str = "pretraining", factor: float = 1) -> tuple[list[Row], list[Row]]:
    """Return a strategy's runs and DDP's at its best rate, with their losses in percent of DDP's.

    DDP's weights depend only on the total batch, so its runs with 8 workers also stand for 32.
    """
    ddp = task_rows(task, strategy="ddp") or task_rows("pretraining", strategy="ddp")
    return in_percent(task_rows(task, factor, strategy=strategy), ddp, "value")


def table() -> str:
    """Return each strategy's loss above DDP's in each setting over AdamW, and its bytes."""
    lines, shown = [], []
    for label, (task, factor) in SETTINGS.items():
        runs = [above_ddp(name, task, factor) for name in STRATEGIES]
        gaps = [gap for each in runs if (gap := paired(*each, "value"))]
        counts = " to ".join(map(str, sorted({gap.seeds for gap in gaps})))
        lines.append((label, *(versus(*each, "value", 1) for each in runs), counts))
        shown += sources(*gaps)
    sent = (mean(task_rows("pretraining", strategy=name), "mb_sent", 0, interval=False) for name in STRATEGIES)
    lines.append(("MB sent by each of 8 workers", *sent, ""))
    return stamped(markdown(("setting", *map(as_code, STRATEGIES), "seeds"), lines), shown)
