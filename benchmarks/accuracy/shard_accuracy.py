"""Compare ``lean``'s test loss on shards with that on whole models, in two fine-tuning tasks.

    text=data/multi30k/data/task1/raw/train.en.gz
    python -m benchmarks.accuracy.shard_accuracy distilgpt2 $text --shards 2 --steps 42
    python -m benchmarks.accuracy.shard_accuracy lora $text --shards 8 --seeds 1 2 3

``distilgpt2`` trains two workers on CPU processes, with FSDP2. ``lora`` would need 32 processes, so it simulates its
four workers, and gives them the blocks that the shards would have. A seed gives the same batches with any shards.
"""

import argparse
import logging
import warnings
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any
from unittest.mock import patch

import lightning as L
import torch
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset
from tqdm import tqdm

from benchmarks.accuracy import stacked
from benchmarks.accuracy.problems.problem import Split
from benchmarks.accuracy.rows import TABLES, adam
from benchmarks.accuracy.stacked import Training, rate_at
from benchmarks.hosts.processes import run_trainers
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row
from lightning_slowmo import Lean, SlowMoModelParallelStrategy
from lightning_slowmo.algorithms.lean import blocks

WORKERS, TEST_BATCH = 2, 8


class FineTuning(L.LightningModule):
    """Trains a model whose forward pass returns the loss, with AdamW and the schedule of the other benchmarks."""

    def __init__(self, model: nn.Module, rate: float, schedule: Training) -> None:
        super().__init__()
        self.model, self.rate, self.schedule = model, rate, schedule

    def configure_model(self) -> None:
        """Shard the model, if the strategy has a device mesh."""
        if self.device_mesh is not None:
            fully_shard(self.model, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch: Split) -> Tensor:
        """Return the loss."""
        return self.model(*batch)

    def configure_optimizers(self) -> Any:
        """Return AdamW, with a warm-up and a cosine decay."""
        (optimizer,) = adam([*self.parameters()], self.rate)
        factor = partial(rate_at, steps=self.schedule.steps, warmup=self.schedule.warmup)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.LambdaLR(optimizer, factor), "interval": "step"}]


def train(rank: int, problem: Any, schedule: Training, rate: float, shards: int, seed: int) -> float:
    """Train one process, and return its term of the mean test loss."""
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    processes = WORKERS * shards
    training, test = problem.data(held_out=False)
    torch.manual_seed(seed)
    samples = torch.randint(len(training[0]), (schedule.steps, processes, schedule.batch // shards))
    module = FineTuning(problem.module(), rate, schedule)
    trainer = L.Trainer(
        accelerator="cpu",
        devices=processes,
        strategy=SlowMoModelParallelStrategy("lean", WORKERS) if shards > 1 else "lean",
        max_epochs=1,
        use_distributed_sampler=False,
        logger=False,
        enable_checkpointing=False,
        enable_model_summary=False,
    )
    trainer.fit(module, DataLoader(TensorDataset(*training), batch_sampler=samples[:, rank].tolist()))
    # FSDP2 needs the same number of forward passes in every process.
    batches = torch.arange(rank, len(test[0]), processes).tensor_split(len(test[0]) // processes // TEST_BATCH)
    with torch.no_grad():
        return sum(float(module.model(*(t[batch] for t in test))) * len(batch) for batch in batches) / len(test[0])


def on_processes(problem: Any, schedule: Training, rate: float, shards: int, seed: int) -> float:
    """Return the test loss of two workers with this many processes each."""
    return sum(run_trainers(WORKERS * shards, train, problem, schedule, rate, shards, seed, limit=7200))


def simulated(problem: Any, schedule: Training, rate: float, shards: int, seed: int) -> float:
    """Return the test loss of simulated workers whose blocks end where FSDP2's shards would."""
    block_rows = blocks.block_rows

    def within_shards(rows: int, *others: Any) -> tuple[range, ...]:
        height = -(-rows // shards)
        return tuple(
            range(first + block.start, first + block.stop)
            for first in range(0, rows, height)
            for block in block_rows(min(height, rows - first), *others)
        )

    with patch.object(blocks, "block_rows", within_shards):
        return stacked.train(problem, schedule, Lean(), adam, rate, seed, held_out=False).rating


TASKS = {"distilgpt2": on_processes, "lora": simulated}


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the two test losses of each seed, and their mean difference."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("text", help="a file with one caption per line")
    parser.add_argument("--shards", type=int, default=2, help="processes per worker")
    parser.add_argument("--steps", type=int, help="default: the task's")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    add_out_argument(parser, "shards")
    given = parser.parse_args(arguments)
    table = TABLES[given.task]
    if given.shards < 2 or table.training.batch % given.shards:
        parser.error(f"--shards must be at least 2, and divide a worker's batch of {table.training.batch}")
    schedule = replace(table.training, steps=given.steps or table.training.steps)
    loss = partial(TASKS[given.task], table.problem(given.text), schedule, table.rates["AdamW"])
    losses = {}
    for seed in tqdm(given.seeds, unit="seed", leave=False, disable=None):
        whole, sharded = losses[str(seed)] = [loss(1, seed), loss(given.shards, seed)]
        run = {"task": given.task, "steps": schedule.steps, "shards": given.shards}
        append_row(given.out, run | {"whole": whole, "sharded": sharded}, seed)
    if len(losses) > 1:
        losses["mean"] = [fmean(column) for column in zip(*losses.values(), strict=True)]
    with printed_table(["seed"], ["whole models", f"{given.shards} shards", "difference"]) as print_row:
        for seed, (whole, sharded) in losses.items():
            print_row(seed, f"{whole:.4f}", f"{sharded:.4f}", f"{sharded - whole:+.4f}")


if __name__ == "__main__":
    main()
