"""The papers' claims about speed: the runs that test them, and a table and a plot with each claim beside our figure."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.result_rows import read_rows
from benchmarks.step_time.report import LABELS, as_markdown, link_name, median_seconds
from benchmarks.step_time.timing import ALONE, END_TO_END, Timing
from lightning_slowmo.commands.plot_labels import literal
from recipes.report.plots import STYLE

MODEL, RATES = "gpt_1m", (1e9, 1e8, 1e7)

MNIST = Path(__file__).parents[2] / "recipes/results/papers/runs.jsonl"
"""The published rows that include the MNIST tables. The first row that is not ``lean`` is a table's baseline."""


@dataclass(frozen=True)
class Claim:
    """A strategy's speed-up over another.

    Attributes:
        row: the strategy.
        hosts: the number of workers; four where the bytes depend on it.
        mnist: its table and its run there, if it has one.
        paper: the paper's speed-up, as its lowest and highest value; None if we know of none.
        baseline: the other strategy.
    """

    row: str
    hosts: int
    mnist: str = ""
    paper: tuple[float, float] | None = None
    baseline: str = "ddp"

    @property
    def label(self) -> str:
        """The names of the strategy, and of a baseline other than DDP."""
        return LABELS.get(self.row, self.row) + ("" if self.baseline == "ddp" else f" over {self.baseline}")

    @property
    def stated(self) -> str:
        """The paper's speed-up in words."""
        if self.paper is None:
            return ""
        lowest, highest = self.paper
        return f"{highest:.2f}" if lowest == highest else f"{'up' if lowest == 1 else f'{lowest:g}'} to {highest:g}"


def _from_ms(baseline: float, own: float) -> tuple[float, float]:
    return baseline / own, baseline / own


CLAIMS = (
    # SlowMo, Table 2: ms per step of ResNet-50 on 32 nodes at 10 Gbit/s.
    Claim("local_sgd", 2, "slowmo/local_sgd", _from_ms(420, 294)),
    Claim("slowmo", 2, "slowmo/slowmo_local_sgd", _from_ms(294, 282), baseline="local_sgd"),
    Claim("sgp", 4, "slowmo/sgp", _from_ms(420, 304)),
    Claim("slowmo_sgp", 4, "slowmo/slowmo_sgp", _from_ms(304, 302), baseline="sgp"),
    Claim("osgp", 4, "slowmo/osgp", _from_ms(420, 271)),
    Claim("slowmo_osgp", 4, "slowmo/slowmo_osgp", _from_ms(271, 271), baseline="osgp"),
    Claim("dpsgd", 4, "squarm/dpsgd"),
    Claim("choco_sgd", 4, "squarm/choco_sgd", _from_ms(100, 80)),  # a fifth less time on ImageNet, with the sign
    Claim("squarm_sgd", 4, "squarm/squarm_sgd"),
    Claim("qprsgd", 2, "qprsgd/ring", (1, 18.6)),
    Claim("qprsgd_gossip", 4, "qprsgd/gossip", (1, 18.6)),
    Claim("apmsqueeze", 2),
    Claim(END_TO_END, 2, "apmsqueeze/apmsqueeze", (2, 10)),
    Claim("sketched_sgd", 2),
    Claim("sensed_sgd", 2),
    Claim("lean_at_first", 2, "qprsgd/lean"),
)


def rows_by_hosts() -> dict[int, list[str]]:
    """Return the rows that are timed with each number of hosts."""
    rows: dict[int, list[str]] = {}
    for claim in CLAIMS:
        rows.setdefault(claim.hosts, [ALONE, "ddp"]).append(claim.row)
    return rows


def _ms_and_speed_up(claim: Claim, rate: float, timings: Sequence[Timing]) -> tuple[float, float] | None:
    alike = [timing for timing in timings if (timing.run.hosts, timing.run.rate) == (claim.hosts, rate)]
    own, baseline = ([timing for timing in alike if timing.run.row == row] for row in (claim.row, claim.baseline))
    return (1e3 * median_seconds(own), median_seconds(baseline) / median_seconds(own)) if own and baseline else None


def _timed(claims: Sequence[Claim], timings: Sequence[Timing]) -> list[Claim]:
    return [claim for claim in claims if any(_ms_and_speed_up(claim, rate, timings) for rate in RATES)]


def _mnist_steps(claim: Claim) -> str:
    """Return the steps that a strategy needs to reach its MNIST table's target, and those of the table's baseline."""
    if not claim.mnist:
        return ""
    table, name = claim.mnist.split("/")
    rows = [row for row in read_rows(MNIST) if row["table"] == f"mnist_{table}" and "steps_to_target" in row]
    steps = {row["strategy"]: row["steps_to_target"] for row in rows}
    baseline = next(run for run in steps if run != "lean")
    return f"{steps[name]:.0f}" + ("" if name == baseline else f" ({baseline}: {steps[baseline]:.0f})")


def markdown(timings: Sequence[Timing]) -> str:
    """Return the table: the speed-up on each link, with the step time in parentheses."""
    lines = [["speed-up over ddp (ms per step)", "hosts", *map(link_name, RATES), "in the paper", "steps on MNIST"]]
    references = [Claim(row, hosts) for hosts in rows_by_hosts() for row in (ALONE, "ddp")]
    for claim in _timed((*references, *CLAIMS), timings):
        figures = (_ms_and_speed_up(claim, rate, timings) for rate in RATES)
        cells = [f"{each[1]:.2f} ({each[0]:,.0f})" if each else "" for each in figures]
        lines.append([claim.label, str(claim.hosts), *cells, claim.stated, _mnist_steps(claim)])
    return as_markdown(lines)


@rc_context(STYLE)
def draw(timings: Sequence[Timing], path: Path) -> None:
    """Plot each strategy's speed-up on each link, over the paper's."""
    claims = _timed(CLAIMS, timings)
    figure = Figure(figsize=(8.5, 1.3 + 0.3 * len(claims)), layout="constrained")
    axes = figure.subplots()
    stated = {index: claim.paper for index, claim in enumerate(claims) if claim.paper}
    margin = 1.04  # so that a single value is a visible bar
    lowest, highest = [low / margin for low, _ in stated.values()], [high * margin for _, high in stated.values()]
    axes.hlines([*stated], lowest, highest, color="#CCCCCC", linewidth=14, capstyle="butt", label="in the paper")
    for rate, marker, colour in zip(RATES, "os^", ("#56B4E9", "#0072B2", "#D55E00"), strict=True):
        figures = {index: _ms_and_speed_up(claim, rate, timings) for index, claim in enumerate(claims)}
        found = {index: each[1] for index, each in figures.items() if each}
        axes.plot([*found.values()], [*found], marker, color=colour, label=link_name(rate))
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xscale("log")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.set_yticks(range(len(claims)), [literal(f"{claim.label} ({claim.hosts} hosts)") for claim in claims])
    axes.invert_yaxis()
    axes.set_xlabel("speed-up per step, over ddp unless another baseline is named")
    figure.legend(loc="outside upper center", ncols=4, frameon=False)
    figure.savefig(path, dpi=150)
