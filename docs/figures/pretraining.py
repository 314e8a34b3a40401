"""The table of the runs of the usual length."""

from benchmarks.result_rows import Row
from docs.figures.accuracy import as_code, task_rows
from docs.figures.tables import by_seed, in_percent, load, markdown, mean, paired, sources, stamped, versus

SETTINGS = {
    "8 workers": ("pretraining", 1),
    "half the rate": ("pretraining", 0.5),
    "twice the rate": ("pretraining", 2),
    "32 workers": ("pretraining_32_workers", 1),
}
"""Each setting's task, and the factor on its learning rate."""

STRATEGIES = "quantized", "quantized, 4 bits", "lean", "slowmo"

OUTER_STEPS = {
    "diloco, every 30": "`diloco`",
    "sparse_loco, senders": "`sparse_loco`",
    "sparse_loco, workers": '`sparse_loco` with `divide_by="workers"`',
}
"""The label of each row of ``outer_steps.jsonl``. Those runs had another CPU, so the file has DDP's runs on it too."""


def above_ddp(strategy: str, task: str = "pretraining", factor: float = 1) -> tuple[list[Row], list[Row]]:
    """Return a strategy's runs and DDP's at its best rate, with their losses in percent of DDP's.

    DDP's weights depend only on the total batch, so its runs with 8 workers also stand for 32.
    """
    if (task, factor) == ("pretraining", 1) and strategy in OUTER_STEPS:
        runs, ddp = (load("accuracy/outer_steps", strategy=name) for name in (strategy, "ddp"))
        return in_percent(runs, ddp, "value")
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


def outer_steps() -> str:
    """Return the loss and the bytes of ``diloco``, and of both rules of ``sparse_loco``."""
    lines, shown = [], []
    for name, label in {"ddp": "`ddp`", **OUTER_STEPS}.items():
        runs = load("accuracy/outer_steps", strategy=name)
        losses = ", ".join(f"{loss:.3f}" for _, loss in sorted(by_seed(runs, "value").items()))
        gap = versus(*above_ddp(name), "value", 1) if name in OUTER_STEPS else ""
        lines.append((label, losses, gap, mean(runs, "mb_sent", 0, interval=False)))
        shown += runs
    return stamped(markdown(("strategy", "loss of each seed", "above DDP, %", "MB sent per worker"), lines), shown)
