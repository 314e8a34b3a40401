"""Fine-tune DistilGPT2 with transformers' Trainer over a slow link: DDP, its float16 hook, and ``quantized``.

    sudo python -m benchmarks.links.transformers_trainer

Two emulated hosts with one core each train all parameters with AdamW. A first run without an all-reduce times a step,
and the link's rate is set so that DDP's all-reduce takes five such steps. The time is that of all training steps,
without the start and the evaluation. The loss is on the last fifth of the text, which is held out.
"""

from __future__ import annotations

import argparse
import gc
import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from tqdm import tqdm

from benchmarks.hosts.network import FAST, Network, interface_bytes, running
from benchmarks.hosts.training import Hosts
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import Row, append_row
from lightning_slowmo import SlowMoCallback
from lightning_slowmo.quantities import bandwidth

TEXT = Path(__file__).parents[2] / "recipes" / "text" / "coriolanus.txt"
HOSTS, BATCH, LENGTH, LEARNING_RATE = 2, 2, 64, 1e-4
STEPS_PER_ALL_REDUCE, CALIBRATION_STEPS = 5, 5

TORCH_HOOKS = {"no_all_reduce": noop_hook, "ddp_fp16": fp16_compress_hook}
BITS = {"quantized": 4, "quantized_8_bits": 8}


class TorchHook(transformers.TrainerCallback):
    """Registers one of torch's communication hooks on a Trainer's DDP model."""

    def __init__(self, trainer: transformers.Trainer, hook: Any) -> None:
        self.trainer, self.hook = trainer, hook

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.trainer.model_wrapped.register_comm_hook(None, self.hook)


class Meter(transformers.TrainerCallback):
    """Limits the link's rate during training, and records the time after each step and the host's bytes."""

    def __init__(self, name: str, network: Any, rate: float) -> None:
        self.name, self.network, self.rate = name, network, rate

    def set_rate(self, rate: float) -> None:
        if dist.get_rank() == 0:
            self.network.set_rate(rate)
        dist.barrier()

    def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
        self.bar = tqdm(desc=self.name, total=args.max_steps, leave=False, disable=True if dist.get_rank() else None)
        self.set_rate(self.rate)
        self.sent_before, self.times = interface_bytes()[0], [time.perf_counter()]

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.times.append(time.perf_counter())
        self.bar.update()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self.set_rate(FAST)
        self.sent = interface_bytes()[0] - self.sent_before
        self.bar.close()


def make_trainer(name: str, folder: Path, steps: int, seed: int) -> transformers.Trainer:
    """Return a strategy's Trainer for the model and the tokens in a folder."""
    data = [{"input_ids": row, "labels": row} for row in torch.load(folder / "tokens.pt")]
    split = len(data) * 4 // 5
    arguments = transformers.TrainingArguments(
        str(folder), max_steps=steps, per_device_train_batch_size=BATCH, per_device_eval_batch_size=BATCH,
        learning_rate=LEARNING_RATE, seed=seed, ddp_find_unused_parameters=False, ddp_broadcast_buffers=False,
        use_cpu=True, save_strategy="no", report_to="none", disable_tqdm=True,
    )  # fmt: skip
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, local_files_only=True)
    trainer = transformers.Trainer(model, arguments, train_dataset=data[:split], eval_dataset=data[split:])
    trainer.remove_callback(transformers.PrinterCallback)
    if name in BITS:
        trainer.add_callback(SlowMoCallback("quantized", bits=BITS[name], seed=seed))
    elif name in TORCH_HOOKS:
        trainer.add_callback(TorchHook(trainer, TORCH_HOOKS[name]))
    return trainer


def calibrate(hosts: Hosts, folder: Path, given: argparse.Namespace) -> Row:
    """Return the pretrained model's loss, the time of a step without an all-reduce, and the link's rate."""
    # A Trainer that has evaluated first does not wrap its model in DDP, so the two measurements take one each.
    loss = make_trainer("ddp", folder, given.steps, given.seed).evaluate()["eval_loss"]
    trainer = make_trainer("no_all_reduce", folder, CALIBRATION_STEPS, given.seed)
    meter = Meter("calibration", hosts.network, FAST)
    trainer.add_callback(meter)
    trainer.train()
    step = median(later - earlier for earlier, later in pairwise(meter.times[2:]))  # DDP has rebuilt its buckets
    bits = 8 * sum(p.nbytes for p in trainer.model.parameters())  # each of two hosts sends as much as the gradients
    return {"initial_loss": loss, "compute_seconds": step, "rate": given.rate or bits / (STEPS_PER_ALL_REDUCE * step)}


def train(hosts: Hosts, rank: int, folder: Path, given: argparse.Namespace) -> list[Row]:
    """Return a row for each strategy."""
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    setting, rows = calibrate(hosts, folder, given), []
    for name in given.strategies:
        gc.collect()  # a Trainer holds its model and optimizer in reference cycles
        trainer = make_trainer(name, folder, given.steps, given.seed)
        meter = Meter(name, hosts.network, setting["rate"])
        trainer.add_callback(meter)
        trainer.train()
        loss, seconds = trainer.evaluate()["eval_loss"], meter.times[-1] - meter.times[0]
        rows.append({"strategy": name, "loss": loss, "seconds": seconds, "bytes_sent": meter.sent} | setting)
    return rows


def download(model: str, text: Path, folder: Path) -> None:
    """Store a model and a text's tokens in a folder, since the hosts reach only each other."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    tokens = tokenizer(text.read_text(encoding="utf-8"), verbose=False)["input_ids"]
    if len(tokens) < (fewest := 5 * HOSTS * BATCH * LENGTH):
        raise SystemExit(f"error: {text} has {len(tokens)} tokens; give a text of at least {fewest}.")
    torch.save(torch.tensor(tokens).unfold(0, LENGTH, LENGTH), folder / "tokens.pt")
    transformers.AutoModelForCausalLM.from_pretrained(model).save_pretrained(folder)


def main(arguments: Sequence[str] | None = None) -> None:
    """Append and print one row per strategy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--model", default="distilbert/distilgpt2", help="a causal language model's name or folder")
    add("--text", type=Path, default=TEXT, help="a text file")
    add("--steps", type=int, default=10)
    add("--seed", type=int, default=1)
    add("--rate", type=bandwidth, help="bandwidth of the link, such as 300mbit, instead of the calibrated one")
    add("--strategies", nargs="+", choices=["ddp", "ddp_fp16", *BITS], default=["ddp", "ddp_fp16", "quantized"])
    add("--out", type=Path, default=Path("outputs/transformers_trainer.jsonl"), help="the file that gets the rows")
    given = parser.parse_args(arguments)
    network = Network(HOSTS, FAST)
    with running(network) as folder:
        download(given.model, given.text, folder)
        rows = Hosts(HOSTS, network, own_cores=True).run(train, folder, given, limit=600 + 120 * given.steps)[0]
    with printed_table(["strategy"], ["held-out loss", "seconds", "MB sent"]) as print_row:
        for row in rows:
            append_row(
                given.out, row | {"model": given.model, "text": given.text.name, "steps": given.steps}, given.seed
            )
            print_row(row["strategy"], f"{row['loss']:.4f}", f"{row['seconds']:.1f}", f"{row['bytes_sent'] / 1e6:.0f}")


if __name__ == "__main__":
    main()
