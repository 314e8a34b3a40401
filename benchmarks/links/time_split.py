"""Compare the parts of the time that a run reports with the true ones, and its advice with the gain that it brings.

    sudo python -m benchmarks.links.time_split

Two emulated hosts train with Adam, and sleep in each step in place of a GPU's work. A first run, of equal ranks over a
fast link, gives the length of a step. A slow rank then sleeps for a further 1.5 such steps, and a slow link needs 3 for
a step's bytes. The true parts follow from the runs' own clocks: a rank's computing is a step of equal ranks over a fast
link plus its longer sleep, the wait for the other rank is what the slow one adds to that over a fast link, and the wait
for the link is the rest. The gain of an advised strategy is that of the last 36 steps.
"""

import argparse
import logging
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache, partial
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import lightning as L
import torch
from torch import Tensor, nn
from torchvision.models import resnet18

from benchmarks.hosts.contenders import Row
from benchmarks.hosts.network import FAST, Network
from benchmarks.hosts.training import Hosts, loader_of
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row
from lightning_slowmo.runtime import time_split

HOSTS, STEPS, SETTLED_STEPS = 2, 60, 36

SLEEP = 0.06
"""The seconds of a step's sleep."""

LAG, TRANSFER = 1.5, 3
"""The steps that a slow rank sleeps longer, and that a slow link needs for the bytes of one."""


class WithAdapter(nn.Module):
    """A frozen layer with a LoRA adapter of rank 16."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.frozen = nn.Linear(width, width).requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(width, 16, bias=False), nn.Linear(16, width, bias=False))

    def forward(self, x: Tensor) -> Tensor:
        return self.frozen(x) + self.adapter(x)


class Model(NamedTuple):
    """Functions that create a network and a batch for it, and the batches of a step."""

    network: Callable[[], nn.Module]
    batch: Callable[[], Tensor]
    accumulation: int = 1


DENSE = Model(lambda: nn.Sequential(*(nn.Linear(512, 512) for _ in range(4))), partial(torch.randn, 1, 512))
MODELS = {
    "dense": DENSE,
    "lora": DENSE._replace(network=lambda: nn.Sequential(*(WithAdapter(512) for _ in range(16)))),
    "table": Model(
        lambda: nn.Sequential(nn.Embedding(20_000, 64), nn.Linear(64, 512), nn.Linear(512, 256)),
        partial(torch.randint, 20_000, [512]),
    ),
    "resnet18": Model(partial(resnet18, num_classes=10), partial(torch.randn, 2, 3, 32, 32)),
    "accumulation": DENSE._replace(accumulation=4),
}


@dataclass(frozen=True)
class Situation:
    """A run. ``lag`` is the slow rank's further sleep in seconds, and ``rate`` is in bits per second."""

    model: str
    strategy: str
    rate: float = FAST
    slow_rank: int | None = None
    lag: float = 0.0
    sync_dist: bool = False


class Result(NamedTuple):
    """A rank's seconds per step and per settled step, its bytes per step, its reported shares, and its explanation.

    ``advice_inputs`` has the arguments of the explanation's advice, if it has any.
    """

    step: float
    settled: float
    sent: float
    reported: list[float]
    said: str
    advice_inputs: dict[str, Any]


class Sleeper(L.LightningModule):
    """Sleeps before each batch, and notes when each has ended."""

    def __init__(self, network: nn.Module, seconds: float, sync_dist: bool) -> None:
        super().__init__()
        self.network = network
        self.seconds = seconds
        self.sync_dist = sync_dist
        self.ends: list[float] = []

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        time.sleep(self.seconds)

    def training_step(self, batch: Tensor) -> Tensor:
        loss = self.network(batch).square().mean()
        if self.sync_dist:  # as self.log(..., sync_dist=True) does, which a Trainer without logs ignores
            self.trainer.strategy.reduce(loss.detach().clone())
        return loss

    def on_train_batch_end(self, *_: Any) -> None:
        self.ends.append(time.perf_counter())

    def configure_optimizers(self) -> Any:
        return torch.optim.Adam([p for p in self.parameters() if p.requires_grad], fused=True)


def train(hosts: Hosts, rank: int, situation: Situation) -> Result:
    """Train in one process."""
    logging.disable(logging.NOTSET)
    logger, lines = logging.getLogger("lightning.pytorch"), BufferingHandler(10**6)
    logger.handlers, logger.propagate = [lines], False
    logging.getLogger("lightning.fabric").setLevel(logging.WARNING)
    model = MODELS[situation.model]
    sleep = SLEEP + situation.lag if rank == situation.slow_rank else SLEEP
    torch.manual_seed(0)
    module = Sleeper(model.network(), sleep / model.accumulation, situation.sync_dist)
    torch.manual_seed(rank)
    loader = loader_of([model.batch() for _ in range(STEPS * model.accumulation)])
    row = Row(lambda: situation.strategy)
    with patch.object(time_split, "advice", wraps=time_split.advice) as advice:
        report = hosts.fit(module, loader, row, STEPS, accumulate_grad_batches=model.accumulation).strategy.report
    inputs = {}
    if advice.called:
        setting, step = advice.call_args.args
        inputs = {"setting": asdict(setting), "measured": step._asdict()}
    parts = report.computing_seconds, report.rank_wait_seconds, report.link_wait_seconds
    ends = module.ends[model.accumulation - 1 :: model.accumulation]
    return Result(
        step=(ends[-1] - ends[0]) / (STEPS - 1),
        settled=(ends[-1] - ends[-1 - SETTLED_STEPS]) / SETTLED_STEPS,
        sent=report.payload_bytes / STEPS,
        reported=[part / sum(parts) for part in parts],
        said=" ".join(text for line in lines.buffer if (text := line.getMessage()).startswith("In all")),
        advice_inputs=inputs,
    )


@cache
def measure(situation: Situation) -> list[Result]:
    """Return the result of each rank."""
    with Network(HOSTS, situation.rate) as network:
        return Hosts(HOSTS, network, own_cores=True).run(train, situation, limit=600)


def situation_of(model: str, strategy: str, slow_link: bool, slow_rank: int | None, sync_dist: bool) -> Situation:
    """Return a situation whose link and slow rank are in proportion to the model's step."""
    equal = measure(Situation(model, strategy))[0]
    rate = round(8 * equal.sent / (TRANSFER * equal.settled), -4) if slow_link else FAST
    return Situation(model, strategy, rate, slow_rank, 0.0 if slow_rank is None else LAG * equal.settled, sync_dist)


def true_shares(situation: Situation, rank: int) -> list[float]:
    """Return a rank's shares of computing, of waiting for the other rank, and of waiting for the link."""
    equal = measure(Situation(situation.model, situation.strategy))[rank].step
    free = measure(replace(situation, rate=FAST, sync_dist=False))[rank].step
    step = measure(situation)[rank].step
    computing = free if rank == situation.slow_rank else equal
    return [computing / step, (free - computing) / step, 1 - free / step]


def compare_shares(out: Path, runs: Sequence[tuple[str, str, int]]) -> None:
    """Print and store a row for each situation and rank, given the model, the strategy and the slow rank of some."""
    columns = ["Mbit/s", "sync_dist", "slow rank", "named", "rank", "reported, %", "true, %"]
    with printed_table(["model", "strategy"], columns) as print_row:
        for model, strategy, slow in runs:
            cases = (False, None, False), (False, slow, False), (True, None, False), (True, slow, False)
            for case in (*cases, (True, slow, True)):
                situation = situation_of(model, strategy, *case)
                ranks = measure(situation)
                named = next(map(int, re.findall(r"Rank (\d+) on", ranks[0].said)), None)
                for rank, found in enumerate(ranks):
                    shares = {"reported": found.reported, "true": true_shares(situation, rank)}
                    append_row(out, asdict(situation) | {"named": named, "rank": rank, "step": found.step} | shares)
                    texts = (" ".join(f"{100 * share:3.0f}" for share in each) for each in shares.values())
                    link = f"{situation.rate / 1e6:g}"
                    print_row(model, strategy, link, situation.sync_dist, situation.slow_rank, named, rank, *texts)


def follow_advice(out: Path, models: Sequence[str]) -> None:
    """Print and store for each model the strategy that ``quantized`` advises on a slow link, and what it gains."""
    with printed_table(["model", "advice"], ["Mbit/s", "estimated gain", "measured gain"]) as print_row:
        for model in models:
            situation = situation_of(model, "quantized", slow_link=True, slow_rank=None, sync_dist=False)
            before = measure(situation)[0]
            row = {"model": model, "rate": situation.rate, "advised": None, "estimated_gain": None, "gain": None}
            if found := re.search(r'strategy="(\w+)", it would be an estimated ([\d.]+)', before.said):
                after = measure(replace(situation, strategy=found[1]))[0]
                gain = round(before.settled / after.settled, 2)
                row |= {"advised": found[1], "estimated_gain": float(found[2]), "gain": gain}
            append_row(out, row | before.advice_inputs)
            print_row(model, str(row["advised"]), f"{situation.rate / 1e6:g}", row["estimated_gain"], row["gain"])


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure each model under ``quantized``, and the first under ``lean`` too. The ranks are slow in turn."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=[*MODELS], help="the models (default: all)")
    add_out_argument(parser, "time_split")
    options = parser.parse_args(arguments)
    follow_advice(options.out, options.models)
    runs = [(model, "quantized", (index + 1) % HOSTS) for index, model in enumerate(options.models)]
    compare_shares(options.out, [*runs, (options.models[0], "lean", 0)])


if __name__ == "__main__":
    main()
