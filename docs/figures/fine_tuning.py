"""The tables of fine-tuning SmolLM2-135M with ``benchmarks.links.transformers_trainer``."""

from statistics import median

from benchmarks.links.periods import step_seconds_by_period
from benchmarks.result_rows import Row, grouped
from benchmarks.step_time.report import link_name
from docs.figures.tables import by_seed, estimate, in_percent, load, markdown, per_machine, stamped, versus

ALONE, GIGABIT, PARAMETERS = "no_all_reduce", 1e9, 134_515_008

LABELS = {
    ALONE: "no all-reduce",
    "ddp": "`ddp`",
    "ddp_fp16": "torch's float16 hook",
    "ddp_powersgd": "torch's PowerSGD hook",
    "quantized": "`quantized`",
    "quantized_2bit": "`quantized_2bit`",
    "lean": "`lean`",
    "DiLoCo(6, 1.0, 0.0, compressor=Uniform(bits=3, fit_range=True))": "a plain mean, without overlap",
    "slowmo": "`slowmo`",
}
"""The rows of ``--strategies all`` and some variants, in the order of the tables."""


def _labelled(runs: dict[str, list[Row]]) -> dict[str, str]:
    """Return the label of each strategy that has runs. Those without a label of their own come last."""
    known = {name: label for name, label in LABELS.items() if name in runs}
    return known | {name: f"`{name}`" for name in runs if name not in known}


def at_best_rate() -> dict[str, list[Row]]:
    """Return each strategy's runs at the learning rate at which DDP's first seed has the lowest loss."""
    trials = load("accuracy/fine_tuning", strategy="ddp", seed=1)
    rate = min(trials, key=lambda row: row["loss"])["lr"]
    return grouped(load("accuracy/fine_tuning", lr=rate), "strategy")


def above_ddp(strategy: str) -> tuple[list[Row], list[Row]]:
    """Return a strategy's runs and DDP's, with their losses in percent of DDP's."""
    runs = at_best_rate()
    return in_percent(runs.get(strategy, []), runs["ddp"], "loss")


def timed(file: str = "fine_tuning") -> list[Row]:
    """Return the last machine's timed rounds with tcmalloc at 1 Gbit/s."""
    rows = load(f"speed/{file}", allocator="tcmalloc", rate=GIGABIT)
    return [row for row in rows if row["machine"] == rows[-1]["machine"]]


def step_seconds(rows: list[Row]) -> float:
    """Return the step time, as the median over all periods."""
    return median(step_seconds_by_period(rows))


def per_step(rows: list[Row], column: str) -> float:
    """Return a counter's increase per step, as the median over the rounds."""
    return median(row[column] / row["steps"] for row in rows)


def slowdowns(file: str = "fine_tuning") -> dict[str, float]:
    """Return each strategy's step time at 1 Gbit/s over that of training alone."""
    runs = grouped(timed(file), "strategy")
    return {name: step_seconds(own) / step_seconds(runs[ALONE]) for name, own in runs.items()}


def losses() -> str:
    """Return the held-out loss of each strategy and setting."""
    runs, lines = at_best_rate(), []
    for name, label in _labelled(runs).items():
        loss, seeds = estimate(runs[name], "loss").mean, len(by_seed(runs[name], "loss"))
        lines.append((label, f"{loss:.3f}", versus(*above_ddp(name), "loss", 1), seeds))
    table = markdown(("strategy", "held-out loss", "above DDP's, %", "seeds"), lines)
    return stamped(table, [row for own in runs.values() for row in own])


def times() -> str:
    """Return each strategy's step time on each link, its bytes and its memory."""

    def table(rows: list[Row]) -> str:
        links = {rate: grouped(own, "strategy") for rate, own in grouped(rows, "rate").items()}
        lines = []
        for name, label in _labelled(links[GIGABIT]).items():
            own = links[GIGABIT][name]
            seconds = [f"{step_seconds(runs[name]):.2f}" if name in runs else "" for runs in links.values()]
            ratio = step_seconds(own) / step_seconds(links[GIGABIT][ALONE])
            sent, peak = per_step(own, "bytes_sent") / 1e6, max(row["peak_bytes"] for row in own) / 1e9
            lines.append((label, f"{ratio:.2f}", *seconds, f"{sent:.0f}", f"{peak:.1f}"))
        seconds_on = (f"seconds at {link_name(rate)}" for rate in links)
        return markdown(("strategy", "step ÷ training alone", *seconds_on, "MB sent", "peak GB"), lines)

    return per_machine(load("speed/fine_tuning", allocator="tcmalloc"), table)


def precisions() -> str:
    """Return the step of ``quantized`` at each of its default precisions, beside the float16 hook's."""
    labels = {
        "quantized": "`quantized`, 4 bits",
        "quantized_8_bits_error_feedback": "`quantized`, 8 bits with error feedback",
        "ddp_fp16": LABELS["ddp_fp16"],
    }
    rows, lines = timed("fine_tuning_precisions"), []
    for name, label in labels.items():
        own = grouped(rows, "strategy")[name]
        sent, peak = per_step(own, "bytes_sent") / 1e6, max(row["peak_bytes"] for row in own) / 1e9
        lines.append((label, f"{step_seconds(own):.2f}", f"{sent:.0f}", f"{peak:.1f}"))
    return stamped(markdown(("strategy", "seconds at 1 Gbit/s", "MB sent", "peak GB"), lines), rows)


def breakdown() -> str:
    """Return where the time of a step goes at 1 Gbit/s, with each allocator."""
    rows, lines = load("speed/fine_tuning_allocators"), []
    for (allocator, name), own in grouped(rows, "allocator", "strategy").items():
        total, cpu, thread = (per_step(own, key) for key in ("seconds", "cpu_seconds", "training_thread_seconds"))
        seconds = (f"{each:.2f}" for each in (thread, cpu - thread, total - cpu))
        lines.append((allocator, LABELS[name], *seconds, f"{per_step(own, 'page_faults'):,.0f}"))
    headings = "allocator", "strategy", "training thread, s", "other threads, s", "idle, s", "page faults"
    return stamped(markdown(headings, lines, labels=2), rows)
