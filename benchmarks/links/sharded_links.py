"""Measure sharded training on two emulated hosts: the step time, the bytes that leave a host, and the slow state.

    sudo python -m benchmarks.links.sharded_links --rate 100mbit

Each host is one worker, whose processes hold the shards of a transformer. The rows run in turn, for several rounds. A
run is measured over whole periods after a warm-up, so the start and the final average do not count.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from statistics import fmean, median
from typing import Any, NamedTuple

import lightning as L
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils._pytree import tree_leaves
from tqdm import tqdm

from benchmarks.hosts.contenders import Row
from benchmarks.hosts.network import Network
from benchmarks.hosts.training import Hosts, loader_of
from benchmarks.hosts.usage import Recorder
from benchmarks.printed_table import printed_table
from lightning_slowmo.quantities import bandwidth

HOSTS, WARM_UP, STEPS = 2, 7, 12
WORDS, WIDTH, LAYERS, LENGTH = 1000, 256, 2, 64

NO_SYNCS, HYBRID, UNSHARDED = "FSDP2 without syncs", "hybrid sharding", "lean, unsharded"
ROWS = HYBRID, "slowmo_fsdp", "lean_fsdp", UNSHARDED


class Measurement(NamedTuple):
    """One process's seconds per step, its host's bytes per step, and the bytes of its slow state."""

    seconds: float
    sent: float
    slow_state: int


class Transformer(L.LightningModule):
    """A transformer of 2.1 million parameters."""

    def __init__(self, row: str) -> None:
        super().__init__()
        self.row = row
        layers = [nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True) for _ in range(LAYERS)]
        self.net = nn.Sequential(nn.Embedding(WORDS, WIDTH), *layers, nn.Linear(WIDTH, WORDS))

    def configure_model(self) -> None:
        """Shard within the host. Hybrid sharding also all-reduces the gradients between the hosts."""
        if self.row != UNSHARDED:
            mesh = init_device_mesh("cpu", (HOSTS, self.trainer.num_devices), mesh_dim_names=("host", "shard"))
            for part in (*self.net[1:-1], self.net):
                fully_shard(part, mesh=mesh if self.row == HYBRID else mesh["shard"])

    def training_step(self, tokens: Tensor) -> Tensor:
        """Return the loss of predicting each token's successor in the vocabulary."""
        return nn.functional.cross_entropy(self.net(tokens).flatten(0, 1), (tokens.flatten() + 1) % WORDS)

    def configure_optimizers(self) -> Any:
        """Return AdamW."""
        return torch.optim.AdamW(self.parameters(), 1e-3, fused=True)


def train(hosts: Hosts, rank: int, row: str, batch: int) -> Measurement:
    """Train one process on its host."""
    torch.manual_seed(0)
    module, recorder, steps = Transformer(row), Recorder(), WARM_UP + STEPS + 1
    of_lightning = ModelParallelStrategy(HOSTS * hosts.processes, 1)
    strategy = {NO_SYNCS: of_lightning, HYBRID: of_lightning, UNSHARDED: "lean"}.get(row, row)
    torch.manual_seed(1 + rank)
    batches = torch.randint(WORDS, (steps, batch // hosts.processes, LENGTH))
    trainer = hosts.fit(module, loader_of(batches), Row(lambda: strategy), steps, [recorder])
    engine = getattr(trainer.strategy, "engine", None)
    state = tree_leaves([*engine.runtimes[0].state.values()]) if engine else []
    usage = recorder.marks[WARM_UP + STEPS - 1].since(recorder.marks[WARM_UP - 1])
    return Measurement(usage.seconds / STEPS, usage.sent / STEPS, sum(t.nbytes for t in state if torch.is_tensor(t)))


def measure(network: Network, row: str, processes: int, batch: int) -> Measurement:
    """Return the time and the slow state of the slowest and the largest process, and the hosts' mean bytes."""
    ranks = Hosts(HOSTS, network, processes).run(train, row, batch, limit=600)
    seconds, sent, slow_state = zip(*ranks, strict=True)
    return Measurement(max(seconds), fmean(sent), max(slow_state))


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the medians of each row, and its time in each round."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=bandwidth, default="100mbit")
    parser.add_argument("--shards", type=int, default=2, help="processes per host")
    parser.add_argument("--batch", type=int, default=8, help=f"sequences of {LENGTH} tokens per process")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, help="the rows besides the one without syncs")
    given = parser.parse_args(arguments)
    found: dict[str, list[Measurement]] = {}
    with Network(HOSTS, given.rate) as network:
        for row in tqdm([NO_SYNCS, *given.rows] * given.rounds, unit="run", disable=None):
            processes = 1 if row == UNSHARDED else given.shards
            found.setdefault(row, []).append(measure(network, row, processes, given.batch * given.shards))
    alone = median(run.seconds for run in found[NO_SYNCS])
    figures = "ms per step", "÷ without syncs", "MB per step and host", "slow state per process, MB", "ms in each round"
    with printed_table(["strategy"], figures) as print_row:
        for row, runs in found.items():
            seconds, sent, state = map(median, zip(*runs, strict=True))
            times = f"{1e3 * seconds:.0f}", f"{seconds / alone:.2f}"
            rounds = ", ".join(f"{1e3 * run.seconds:.0f}" for run in runs)
            print_row(row, *times, f"{sent / 1e6:.3f}", f"{state / 1e6:.2f}", rounds)


if __name__ == "__main__":
    main()
