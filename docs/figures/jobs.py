"""The tables of whole jobs from ``benchmarks.links.jobs``."""

from statistics import median

from benchmarks.result_rows import Row, grouped
from benchmarks.step_time.report import link_name
from docs.figures import fine_tuning
from docs.figures.tables import estimate, load, markdown, per_machine, stamped

ALONE, SLOW_LINK = "alone", 100e6
LABELS = {ALONE: "training alone"} | fine_tuning.LABELS
LOOPS = {"lightning": "Lightning's Trainer", "fabric": "Fabric", "transformers": "Hugging Face's Trainer"}


def typical(rows: list[Row], column: str) -> float:
    """Return a column's median over some jobs."""
    return median(row[column] for row in rows)


def _megabytes(rows: list[Row]) -> float:
    """Return the bytes that a host has sent in all phases of a job, as the mean of both."""
    return median(sum(value for name, value in row.items() if name.endswith("_bytes")) for row in rows) / 2e6


def lora_jobs(**where: object) -> list[Row]:
    """Return the LoRA jobs at their usual learning rate. Those on a fast link count only for the loss."""
    return load("speed/lora_job", differing=False, lr=1e-3, **where)


def _slowdown(own: list[Row], rows: list[Row]) -> float:
    """Return the time of some jobs over that of training alone with the same commit, and so in the same sitting."""
    alone = grouped(rows, "strategy", "commit")[ALONE, own[0]["commit"]]
    return typical(own, "seconds") / typical(alone, "seconds")


def lora() -> str:
    """Return the time to the first step, the whole time and the loss of the LoRA job."""
    runs, timed, lines = grouped(lora_jobs(), "strategy"), lora_jobs(rate=SLOW_LINK), []
    for name in (name for name in LABELS if name in runs):
        own, loss = grouped(timed, "strategy")[name][-1:], estimate(runs[name], "loss")
        times = f"{typical(own, 'start_seconds'):.1f}", f"{_slowdown(own, timed):.2f}"
        lines.append((LABELS[name], *times, f"{_megabytes(own):.0f}", f"{loss.mean:.3f}", loss.seeds))
    headings = "strategy", "to the first step, s", "job ÷ training alone", "MB sent", "held-out loss", "seeds"
    return stamped(markdown(headings, lines), timed)


def short() -> str:
    """Return the time, the end and the loss of each short job with all parameters."""
    rows, lines = load("speed/short_job"), []
    (alone,) = grouped(rows, "strategy")[ALONE]
    for row in rows:
        label = LABELS[row["strategy"]]
        link = "" if row is alone else link_name(row["rate"])
        slowdowns = _training_seconds(row) / _training_seconds(alone), row["seconds"] / alone["seconds"]
        end = f"{row['end_seconds']:.0f}", f"{row['end_bytes'] / 2e6:.0f}"
        lines.append((label, link, *(f"{each:.2f}" for each in slowdowns), *end, f"{row['loss']:.3f}"))
    headings = "strategy", "link", "job ÷ training alone", "with evaluation and save", "its end, s", "its end, MB"
    return stamped(markdown((*headings, "held-out loss"), lines, labels=2), rows)


def _training_seconds(row: Row) -> float:
    """Return the seconds of a job's start, its steps and its end."""
    return row["seconds"] - row["evaluation_seconds"] - row["save_seconds"]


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
