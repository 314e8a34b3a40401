"""The strategies, the models and one training run of :mod:`benchmarks.links.sharded_links`."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import torch
import torch._dynamo  # optimizers and FSDP2 would import it in every new process
import torch.distributed as dist
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils._pytree import tree_leaves

import benchmarks.hosts.preload  # noqa: F401  # the fork server loads this module in its place
from benchmarks.accuracy.problems.language_model import DistilGPT2
from benchmarks.accuracy.shard_accuracy import FineTuning
from benchmarks.accuracy.stacked import Training
from benchmarks.hosts.contenders import Row
from benchmarks.hosts.training import Hosts, loader_of
from benchmarks.hosts.usage import Recorder
from benchmarks.memory.meters import ProcessMeter
from lightning_slowmo import QSDP, SlowMoModelParallelStrategy
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.communication.process_groups import _starting_threads_that_do_not_preempt
from recipes.storage.lines import read_text
from recipes.text.gpt import Block

HOSTS, LETTERS, LENGTH, HELD_OUT, TEST_BATCH = 2, 97, 32, 1024, 32


@dataclass(frozen=True)
class Contender:
    """A way to train on the two hosts.

    Attributes:
        shards: whether the shards span all processes, one host, or one host with torch's all-reduce between the hosts.
        strategy: a function that returns the strategy; None for Lightning's ModelParallelStrategy.
        reduce_dtype: the dtype in which FSDP2 reduces gradients; None for float32.
        timed: the steps that are timed. Steps that wait for the link hardly vary; local steps need whole periods.
    """

    shards: Literal["all", "host", "hybrid"] | None
    strategy: Callable[[], Any] | None = None
    reduce_dtype: torch.dtype | None = None
    timed: range = range(7, 19)


NO_SYNCS, HYBRID = "FSDP2 without syncs", "hybrid sharding"
CONTENDERS = {
    NO_SYNCS: Contender("host", timed=range(2, 10)),
    "FSDP2": Contender("all", timed=range(1, 3)),
    "FSDP2, bf16 reduction": Contender("all", reduce_dtype=torch.bfloat16, timed=range(1, 3)),
    "QSDP": Contender("all", lambda: SlowMoModelParallelStrategy("allreduce", 1, qsdp=QSDP()), timed=range(1, 4)),
    HYBRID: Contender("hybrid", timed=range(1, 4)),
    f"{HYBRID}, bf16 reduction": Contender("hybrid", reduce_dtype=torch.bfloat16, timed=range(1, 4)),
    "quantized_fsdp": Contender("host", lambda: "quantized_fsdp", timed=range(2, 10)),
    "lean_fsdp": Contender("host", lambda: "lean_fsdp"),
    "slowmo_fsdp": Contender("host", lambda: "slowmo_fsdp"),
    "lean, unsharded": Contender(None, lambda: "lean"),
}


@dataclass(frozen=True)
class Task:
    """A model and its training.

    Attributes:
        measures: what a run returns.
        size: the layers and the width of a GPT over characters; None for the pretrained DistilGPT2.
        batch: the sequences per process and micro-batch.
        steps: the optimizer steps; None for a contender's timed steps.
        lr: AdamW's peak learning rate.
        accumulate: the micro-batches per step.
    """

    measures: Literal["time", "memory", "loss"]
    size: tuple[int, int] | None
    batch: int
    steps: int | None = None
    lr: float = 6e-3
    accumulate: int = 1

    def model(self) -> nn.Module:
        """Return a model whose forward pass returns the loss."""
        return CharacterGPT(*self.size) if self.size else DistilGPT2("").module()

    def data(self, text: Path | None) -> tuple[Tensor, Tensor]:
        """Return the training and the held-out sequences of a text, or random ones."""
        if self.size is None:
            (training,), (held_out,) = DistilGPT2(str(text)).data(held_out=False)
            return training, held_out
        if text is None:
            tokens = torch.randint(LETTERS, (2 * HELD_OUT * LENGTH,), generator=torch.Generator().manual_seed(0))
        else:
            tokens = (torch.tensor([*read_text(text).encode()]) - 31).clamp(0, LETTERS - 1)  # printable ASCII
        sequences = tokens.unfold(0, LENGTH + 1, LENGTH + 1)
        return sequences[HELD_OUT:], sequences[:HELD_OUT]


TASKS = {
    "time": Task("time", (4, 192), batch=16),
    "accumulation": Task("time", (4, 192), batch=1, accumulate=4),
    "memory": Task("memory", (8, 320), batch=1, steps=6),
    "loss": Task("loss", (2, 64), batch=8, steps=300),
    "distilgpt2": Task("loss", None, batch=2, steps=12, lr=5e-5),
}


class CharacterGPT(nn.Module):
    """A GPT that returns its loss. With GPT-2's small initial weights, it would learn little in so short a run."""

    def __init__(self, layers: int, width: int) -> None:
        super().__init__()
        self.letters, self.places = nn.Embedding(LETTERS, width), nn.Embedding(LENGTH, width)
        self.blocks = nn.ModuleList(Block(width, heads=4) for _ in range(layers))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, LETTERS))
        for table in (self.letters, self.places):
            nn.init.normal_(table.weight, std=0.1)

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.letters(tokens[:, :-1]) + self.places.weight
        for block in self.blocks:
            hidden = block(hidden)
        return nn.functional.cross_entropy(self.head(hidden).flatten(0, 1), tokens[:, 1:].flatten())


class Sharded(FineTuning):
    """Shards each block of a model as a contender does."""

    def __init__(self, task: Task, contender: Contender, steps: int) -> None:
        super().__init__(task.model(), task.lr, Training(HOSTS, task.batch, steps, steps // 15))
        self.contender = contender

    def configure_model(self) -> None:
        if self.contender.shards is None:
            return
        mesh = self.device_mesh["data_parallel"]
        if self.contender.strategy is None and self.contender.shards != "all":
            mesh = dist.init_device_mesh("cpu", (HOSTS, self.trainer.num_devices), mesh_dim_names=("host", "shard"))
            mesh = mesh if self.contender.shards == "hybrid" else mesh["shard"]
        blocks = next(part for part in self.model.modules() if isinstance(part, nn.ModuleList))
        for part in (*blocks, self.model):
            fully_shard(part, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=self.contender.reduce_dtype))

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Let hybrid sharding all-reduce only once per step, which Lightning does not do by itself."""
        if self.contender.shards == "hybrid":
            self.model.set_requires_all_reduce((batch_idx + 1) % self.trainer.accumulate_grad_batches == 0)


def train(hosts: Hosts, rank: int, name: str, task: Task, data: tuple[Tensor, Tensor], seed: int) -> dict[str, float]:
    """Train one process, and return its measurements. A seed gives all contenders the same weights and batches."""
    contender, processes, (training, held_out) = CONTENDERS[name], HOSTS * hosts.processes, data
    steps, recorder, meter, peaks = task.steps or contender.timed.stop, Recorder(), ProcessMeter(), []
    if task.measures == "time" and contender.strategy:
        steps += 1  # the last step of a fit may average the workers
    torch.manual_seed(seed)
    samples = torch.randint(len(training), (steps * task.accumulate, processes, task.batch))
    loader = loader_of([(training[indices],) for indices in samples[:, rank]])
    row = Row(contender.strategy or (lambda: ModelParallelStrategy(processes, 1)))
    watch = LambdaCallback(on_train_batch_end=lambda *_: peaks.append(meter.take_peak()))
    callbacks = {"time": [recorder], "memory": [watch], "loss": []}[task.measures]
    # With fewer cores than processes, gloo's spinning threads would slow down torch's process groups, but not ours.
    with _starting_threads_that_do_not_preempt(), meter if task.measures == "memory" else nullcontext():
        module = Sharded(task, contender, steps)
        options: dict[str, Any] = {"gradient_clip_val": 1.0, "accumulate_grad_batches": task.accumulate}
        trainer = hosts.fit(module, loader, row, steps, callbacks, **options)
    if task.measures == "loss":
        with torch.no_grad():
            losses = [module.model(batch) for batch in held_out[rank::processes].split(TEST_BATCH)]
        return {"loss": float(torch.stack(losses).mean())}
    if task.measures == "memory":  # the first peak includes the whole model, before it is sharded
        return {"peak_bytes": max(peaks[1:]), "shard_bytes": sum(local_shard(p).nbytes for p in module.parameters())}
    first, last = (recorder.marks[step * task.accumulate - 1] for step in (contender.timed.start, contender.timed.stop))
    usage, engine = last.since(first), getattr(trainer.strategy, "engine", None)
    state = tree_leaves([*engine.runtimes[0].state.values()]) if engine else []
    return {
        "seconds": usage.seconds / len(contender.timed),
        "sent_bytes": usage.sent / len(contender.timed),
        "slow_state_bytes": sum(t.nbytes for t in state if torch.is_tensor(t)),
    }
