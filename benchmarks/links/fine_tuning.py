"""One run of :mod:`benchmarks.links.transformers_trainer`: a strategy's Trainer in the process of one host."""

import resource
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import transformers
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from tqdm import tqdm

from benchmarks.hosts.network import FAST, Network, interface_bytes
from benchmarks.hosts.training import Hosts
from benchmarks.result_rows import Row
from lightning_slowmo import SlowMoCallback
from lightning_slowmo.algorithms.lean.schedule import START
from lightning_slowmo.plan import written
from lightning_slowmo.runtime.schedules import with_constant_period

HOSTS, BATCH, LENGTH = 2, 2, 64

WARM_UP = 3
"""The steps before a timed run's measurement. In them DDP rebuilds its buckets, and PowerSGD starts to compress."""

TORCH_HOOKS: dict[str, Callable[[], tuple[Any, Callable]]] = {
    "no_all_reduce": lambda: (None, noop_hook),
    "ddp_fp16": lambda: (None, fp16_compress_hook),
    "ddp_powersgd": lambda: (PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2), powerSGD_hook),
}
QUANTIZED: dict[str, dict[str, Any]] = {
    "quantized": {},
    "quantized_2bit": {"bits": 2},
    "quantized_8_bits": {"bits": 8},
    "quantized_8_bits_error_feedback": {"bits": 8, "error_feedback": True},
}
EVERY_STEP = "ddp", *TORCH_HOOKS, *QUANTIZED
"""The strategies that run within DDP. Any other name is a preset or a configuration of local steps."""

ONE_BUCKET_MB = 100_000
"""PowerSGD's hook blocks one of gloo's two threads, so two buckets would deadlock."""


@dataclass(frozen=True)
class Run:
    """The settings of a run.

    Attributes:
        folder: the folder with the model and the tokens.
        strategy: the strategy's name.
        steps: the optimizer steps; in a timed run, the fewest that are measured.
        learning_rate: the first learning rate of AdamW, which falls linearly to zero.
        seed: the seed of the batches' order and of the rounding.
        rate: the link's bits per second.
        batch: the sequences of each host in a step.
    """

    folder: Path
    strategy: str
    steps: int
    learning_rate: float
    seed: int
    rate: float = FAST
    batch: int = BATCH

    @property
    def period(self) -> int:
        """The steps between two syncs of a parameter, in the strategy's first stage."""
        if self.strategy in EVERY_STEP:
            return 1
        return getattr(with_constant_period(written(self.strategy), first=True), "sync_every", 1)

    @property
    def timed_steps(self) -> int:
        """The steps, rounded up to whole periods."""
        return -(-self.steps // self.period) * self.period

    @property
    def warm_up(self) -> int:
        """The steps before the timed ones, in which the syncs allocate their buffers.

        Overlapped syncs take one more period for that. Blocking ones fault in new pages during their first two syncs.
        ``lean`` has other buffers in its first steps.
        """
        if self.strategy in EVERY_STEP:
            return WARM_UP
        periods = 1 if written(self.strategy).overlap_steps >= 1 else 2
        return WARM_UP + periods * self.period + START * (self.strategy == "lean")


class TorchHook(transformers.TrainerCallback):
    """Registers one of torch's communication hooks on a Trainer's DDP model."""

    def __init__(self, trainer: transformers.Trainer, name: str) -> None:
        self.trainer, self.name = trainer, name

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.trainer.model_wrapped.register_comm_hook(*TORCH_HOOKS[self.name]())


class Usage(NamedTuple):
    """The counters of a process and of its host. The CPU's seconds include the training thread's and the kernel's."""

    seconds: float
    cpu_seconds: float
    training_thread_seconds: float
    kernel_seconds: float
    page_faults: int
    bytes_sent: int

    @staticmethod
    def now() -> Usage:
        own = resource.getrusage(resource.RUSAGE_SELF)
        seconds = time.perf_counter(), own.ru_utime + own.ru_stime, time.thread_time(), own.ru_stime
        return Usage(*seconds, own.ru_minflt, interface_bytes()[0])


class Meter(transformers.TrainerCallback):
    """Limits the link's rate during some steps, and records the usage before them and after each."""

    def __init__(self, run: Run, network: Network, skipped: int, steps: int) -> None:
        self.run, self.network, self.first, self.last = run, network, skipped, skipped + steps
        self.marks: list[Usage] = []

    def on_train_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        hidden = True if dist.get_rank() else None
        self.bar = tqdm(desc=self.run.strategy, total=args.max_steps, leave=False, disable=hidden)
        self._mark(state.global_step)

    def on_step_end(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        self.bar.update()
        self._mark(state.global_step)

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self.bar.close()

    def _mark(self, step: int) -> None:
        if step == self.first:
            self._set_rate(self.run.rate)
        if self.first <= step <= self.last:
            self.marks.append(Usage.now())
        if step == self.last:
            self._set_rate(FAST)
            self.marks[-1] = self.marks[-1]._replace(bytes_sent=interface_bytes()[0])  # with those that were queued

    def _set_rate(self, rate: float) -> None:
        if dist.get_rank() == 0:
            self.network.set_rate(rate)
        dist.barrier()

    def measurements(self) -> Row:
        """Return the usage of all measured steps together, the seconds of each, and the process's peak memory."""
        first, last = self.marks[0]._asdict(), self.marks[-1]._asdict()
        totals = {name: last[name] - first[name] for name in first}
        each = [round(later.seconds - earlier.seconds, 3) for earlier, later in pairwise(self.marks)]
        return totals | {"step_seconds": each, "peak_bytes": 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss}


def load_model(folder: Path) -> Any:
    """Load the model that the benchmark has stored, and silence transformers."""
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    return transformers.AutoModelForCausalLM.from_pretrained(folder, local_files_only=True)


def load_examples(folder: Path) -> list[dict[str, torch.Tensor]]:
    """Load the sequences of tokens that the benchmark has stored."""
    return [{"input_ids": row, "labels": row} for row in torch.load(folder / "tokens.pt")]


def trainer_of(run: Run, model: Any, data: Any, held_out: Any, **settings: Any) -> transformers.Trainer:
    """Return a Trainer with a run's strategy. The settings are further ``TrainingArguments``."""
    arguments = transformers.TrainingArguments(
        learning_rate=run.learning_rate, seed=run.seed, ddp_find_unused_parameters=False, ddp_broadcast_buffers=False,
        ddp_bucket_cap_mb=ONE_BUCKET_MB if run.strategy == "ddp_powersgd" else None,
        use_cpu=True, save_strategy="no", report_to="none", disable_tqdm=True, **settings,
    )  # fmt: skip
    trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=held_out)
    trainer.remove_callback(transformers.PrinterCallback)
    if run.strategy in QUANTIZED:
        trainer.add_callback(SlowMoCallback("quantized", seed=run.seed, **QUANTIZED[run.strategy]))
    elif run.strategy in TORCH_HOOKS:
        trainer.add_callback(TorchHook(trainer, run.strategy))
    elif run.strategy != "ddp":
        trainer.add_callback(SlowMoCallback(written(run.strategy)))
    return trainer


def make_trainer(run: Run, steps: int) -> transformers.Trainer:
    """Return a Trainer that takes so many steps."""
    data = load_examples(run.folder)
    batches = {f"per_device_{kind}_batch_size": run.batch for kind in ("train", "eval")}
    split, model = len(data) * 4 // 5, load_model(run.folder)
    return trainer_of(run, model, data[:split], data[split:], output_dir=str(run.folder), max_steps=steps, **batches)


def evaluate(hosts: Hosts, rank: int, run: Run) -> float:
    """Return the pretrained model's held-out loss."""
    return make_trainer(run, run.steps).evaluate()["eval_loss"]


def train(hosts: Hosts, rank: int, run: Run) -> Row:
    """Return the held-out loss after training, and the usage of all steps with any final average."""
    trainer, meter = make_trainer(run, run.steps), Meter(run, hosts.network, 0, run.steps)
    trainer.add_callback(meter)
    trainer.train()
    measured = meter.measurements()
    return {"loss": trainer.evaluate()["eval_loss"], **measured, "steps": run.steps, "epochs": trainer.state.epoch}


def time_steps(hosts: Hosts, rank: int, run: Run) -> Row:
    """Return the usage of whole periods after a warm-up. One more step follows them, which has the final average."""
    steps = run.timed_steps
    trainer, meter = make_trainer(run, run.warm_up + steps + 1), Meter(run, hosts.network, run.warm_up, steps)
    trainer.add_callback(meter)
    trainer.train()
    return {**meter.measurements(), "steps": steps, "period": run.period}
