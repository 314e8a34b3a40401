"""The tables of whole jobs from ``benchmarks.links.jobs``."""

from statistics import median

from benchmarks.result_rows import Row, grouped
from docs.figures import fine_tuning
from docs.figures.tables import estimate, load, markdown, per_machine

ALONE = "alone"
LABELS = {ALONE: "training alone"} | fine_tuning.LABELS
LOOPS = {"lightning": "Lightning's Trainer", "fabric": "Fabric", "transformers": "Hugging Face's Trainer"}


def typical(rows: list[Row], column: str) -> float:
    """Return a column's median over some jobs."""
    return median(row[column] for row in rows)


def _megabytes(rows: list[Row]) -> float:
    """Return the bytes that a host has sent in all phases of a job, as the mean of both."""
    return median(sum(value for name, value in row.items() if name.endswith("_bytes")) for row in rows) / 2e6


def lora() -> str:
    """Return the time to the first step, the whole time and the loss of the LoRA job."""

    def table(rows: list[Row]) -> str:
        runs, lines = grouped(rows, "strategy"), []
        for name in (name for name in LABELS if name in runs):
            own = runs[name]
            start, whole = typical(own, "start_seconds"), typical(own, "seconds")
            ratio, loss = whole / typical(runs[ALONE], "seconds"), estimate(own, "loss").mean
            lines.append(
                (LABELS[name], f"{start:.1f}", f"{whole:.0f}", f"{ratio:.2f}", f"{loss:.3f}", f"{_megabytes(own):.0f}")
            )
        headings = "strategy", "to the first step, s", "whole job, s", "÷ training alone", "held-out loss", "MB sent"
        return markdown(headings, lines)

    return per_machine(load("speed/lora_job", differing=False), table)


def phases(model: str) -> str:
    """Return the seconds of each phase outside the steps, in each loop."""
    names = "start", "evaluation", "save", "resume", "end"

    def table(rows: list[Row]) -> str:
        lines = [
            (LOOPS[loop], LABELS[name], *(f"{typical(own, f'{phase}_seconds'):.1f}" for phase in names))
            for (loop, name), own in grouped(rows, "loop", "strategy").items()
        ]
        return markdown(("loop", "strategy", *(f"{name}, s" for name in names)), lines, labels=2)

    return per_machine(load("speed/job_phases", model=model), table)
