"""The README's table and picture: speed on a GPU and on CPUs, and the losses of fine-tuning and pretraining."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.result_rows import Row
from docs.figures import choice, fine_tuning, gpu, pretraining, two_bits
from docs.figures.tables import markdown, paired, versions_of, with_interval
from lightning_slowmo.colours import COLOURS
from recipes.report.plots import STYLE

ADVICE = {
    "quantized": "**try first**: all-reduce of {ddp_16bit:g} to {quantized:g} steps",
    "quantized_2bit": "{quantized:g} to {quantized_2bit:g} steps",
    "slowmo": "to follow SlowMo's paper",
    "lean": "over {quantized_2bit:g} steps, as between sites",
    "ddp": "up to {ddp:g} steps",
    "ddp_fp16": "{ddp:g} to {ddp_16bit:g} steps",
    "ddp_powersgd": "",
}
"""The strategies that are shown, and when to take each, with fields for :func:`choice.limits`."""

ON_GPU = {"ddp_fp16": "bf16_hook", "ddp_powersgd": "powersgd"}
"""The names that torch's hooks have in the GPU's rows."""

LABELS = fine_tuning.LABELS | {"ddp_fp16": "torch's 16-bit hook"}

RIVALS_COLOUR = "#BBBBBB"
BAR_COLOURS = COLOURS | {"quantized_2bit": COLOURS["quantized"]}


def figures() -> list[Row]:
    """Return each strategy's step time over that of training alone, and the percent by which its losses exceed DDP's.

    A loss is a mean with the half-width of its interval. It is None for DDP itself, and where there is no run.
    """
    slowdowns, rows = fine_tuning.slowdowns("two_bits") | fine_tuning.slowdowns(), []
    pretrained = {"quantized_2bit": two_bits.above_ddp("pretraining_wide")}
    for name in ADVICE:
        gaps = {
            "fine-tuning": paired(*fine_tuning.above_ddp(name), "loss"),
            "pretraining": paired(*(pretrained.get(name) or pretraining.above_ddp(name)), "value"),
        }
        losses = {task: gap and (_rounded(gap.mean), _rounded(gap.half)) for task, gap in gaps.items()}
        rows.append({"strategy": name, "slowdown": _rounded(slowdowns[name]), **losses})
    return rows


def _rounded(value: float | None) -> float | None:
    """Drop the last digits, which differ between versions of the libraries and would change the picture's digest."""
    return None if value is None else round(value, 6)


def _speedups(slowdowns: Mapping[str, float]) -> dict[str, str]:
    """Format DDP's step time over each strategy's, given all over that of training alone."""
    return {name: f"{slowdowns['ddp'] / slowdown:.1f}" for name, slowdown in slowdowns.items()}


def table() -> str:
    """Return the README's table."""
    rows, lines = figures(), []
    on_gpu = _speedups(gpu.slowdowns(gbit=10))
    on_cpus = _speedups({row["strategy"]: row["slowdown"] for row in rows})
    for row in rows:
        name = row["strategy"]
        speedups = on_gpu.get(ON_GPU.get(name, name), ""), on_cpus[name]
        losses = (with_interval(*row[task], 1, "+") if row[task] else "" for task in ("fine-tuning", "pretraining"))
        lines.append((LABELS[name], ADVICE[name].format_map(choice.limits()), *speedups, *losses))
    headings = "strategy", "when to take it", "GPU speed-up, 10 Gbit/s", "CPU speed-up, 1 Gbit/s"
    text = markdown((*headings, "fine-tuning loss", "pretraining loss"), lines, labels=2)
    timed_on_cpus = versions_of([*fine_tuning.timed(), *fine_tuning.timed("two_bits")])
    return f"{text}\n\n*The GPU is {gpu.timed_on()}; the CPUs' times are of {timed_on_cpus}.*"


@rc_context(STYLE)
def draw(rows: Sequence[Row], path: Path) -> None:
    """Plot the result of :func:`figures` as three panels of bars."""
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    time, *losses = figure.subplots(1, 3, sharey=True)
    losses[1].sharex(losses[0])
    for place, row in enumerate(rows):
        colour = BAR_COLOURS.get(row["strategy"], RIVALS_COLOUR)
        _bar(time, place, colour, f"{row['slowdown']:.2f}", row["slowdown"])
        for axes, task in zip(losses, ("fine-tuning", "pretraining"), strict=True):
            if row[task]:
                _bar(axes, place, colour, f"{row[task][0]:+.1f}", *row[task])
            else:
                _bar(axes, place, colour, "baseline" if row["strategy"] == "ddp" else "not run", 0)
    time.set_yticks(range(len(rows)), [fine_tuning.LABELS[row["strategy"]].replace("`", "") for row in rows])
    time.invert_yaxis()
    time.axvline(1, color="white", linewidth=1)
    time.set(title="Fine-tuning on CPUs at 1 Gbit/s", xlabel="step time ÷ training alone")
    losses[0].set(title="Fine-tuning, 120 steps", xlabel="loss above DDP's, %")
    losses[1].set(title="Pretraining, 4,000 steps", xlabel="loss above DDP's, %")
    for axes in losses:
        axes.axvline(0, color="black", linewidth=0.8)
    for axes in (time, *losses):
        axes.margins(x=0.2)
        axes.grid(False)
        axes.tick_params(left=False)
        axes.spines.left.set_visible(False)
    figure.savefig(path, dpi=150)


def _bar(axes: Axes, place: int, colour: str, label: str, value: float, half: float | None = None) -> None:
    """Draw a bar with its interval, and its label to the right of both."""
    axes.barh(place, value, height=0.7, color=colour, xerr=half, error_kw={"linewidth": 1, "capsize": 2})
    end = max(0.0, value + (half or 0.0))
    axes.annotate(label, (end, place), xytext=(4, 0), textcoords="offset points", va="center")
