"""Fine-tune a hybrid-sharded language model with transformers' Trainer: exact HSDP, and ``quantized``.

    sudo python -m benchmarks.links.sharded_transformers --text data/multi30k/data/task1/raw/train.en.gz

Two emulated hosts of two processes train all parameters with AdamW. The bytes are those that leave a host during
training, and the loss is on sequences that are held out. The quantized run is also resumed shortly before its end, and
exported. With ``--model HuggingFaceTB/SmolLM2-135M-Instruct``, it needs about 12 GB of memory.
"""

import argparse
import gc
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from tqdm import tqdm
from transformers.distributed import DistributedConfig
from transformers.distributed.checkpoint import load_optimizer_distributed, save_optimizer_distributed

from benchmarks.hosts.network import FAST, Network, interface_bytes, running
from benchmarks.hosts.training import Hosts
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import Row, add_out_argument, append_row
from lightning_slowmo import SlowMoCallback
from lightning_slowmo.communication.checksums import checksums
from lightning_slowmo.communication.process_groups import _starting_threads_that_do_not_preempt
from lightning_slowmo.costs.quantities import count
from recipes.storage.lines import read_text

HOSTS, SHARDS, BATCH, LENGTH, HELD_OUT, LEARNING_RATE, RESUMED_STEPS = 2, 2, 2, 32, 128, 1e-4, 2
HYBRID = "hybrid sharding"


class ResumableTrainer(transformers.Trainer):
    """Saves and loads the optimizer of a model that ``from_pretrained`` has sharded, which the Trainer refuses to."""

    def _save_optimizer_and_scheduler(self, folder: str) -> None:
        save_optimizer_distributed(self.model, self.optimizer.optimizer, f"{folder}/shards")
        if self.args.should_save:
            torch.save(self.lr_scheduler.state_dict(), f"{folder}/scheduler.pt")

    def _load_optimizer_and_scheduler(self, folder: str) -> None:
        load_optimizer_distributed(self.model, self.optimizer.optimizer, f"{folder}/shards")
        self.lr_scheduler.load_state_dict(torch.load(f"{folder}/scheduler.pt"))

    def _load_from_checkpoint(self, *_: Any) -> None:
        """Do nothing: ``from_pretrained`` has read the checkpoint's weights."""


class Meter(transformers.TrainerCallback):
    """Shows the progress, records the host's bytes, and requests a checkpoint after one step, if any."""

    def __init__(self, saved_step: int | None = None) -> None:
        self.saved_step = saved_step

    def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
        self.bar = tqdm(total=args.max_steps, unit="step", leave=False, disable=dist.get_rank() > 0)
        self.sent_before = interface_bytes()[0]

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save = state.global_step == self.saved_step
        self.bar.update()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        dist.barrier()
        self.sent = interface_bytes()[0] - self.sent_before
        self.bar.close()


def make_trainer(weights: Path, folder: Path, given: argparse.Namespace, *callbacks: Any) -> ResumableTrainer:
    """Return a Trainer for some weights, and for the tokens in a folder."""
    gc.collect()  # a Trainer holds its model and optimizer in reference cycles
    data = [{"input_ids": row, "labels": row} for row in torch.load(folder / "tokens.pt")]
    plan = json.loads((folder / "plan.json").read_text())
    layout = DistributedConfig(fsdp_size=SHARDS, dp_replicate_size=HOSTS, fsdp_plan=plan)
    # With fewer cores than processes, gloo's spinning threads would slow down torch's process groups.
    with _starting_threads_that_do_not_preempt():
        model = transformers.AutoModelForCausalLM.from_pretrained(weights, distributed_config=layout)
    arguments = transformers.TrainingArguments(
        str(folder), max_steps=given.steps, per_device_train_batch_size=BATCH, per_device_eval_batch_size=16,
        learning_rate=LEARNING_RATE, seed=given.seed, use_cpu=True, save_strategy="no", report_to="none",
        disable_tqdm=True, prediction_loss_only=True,
    )  # fmt: skip
    training, held_out = data[HELD_OUT:], data[:HELD_OUT]
    trainer = ResumableTrainer(model, arguments, train_dataset=training, eval_dataset=held_out, callbacks=[*callbacks])
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


@torch.no_grad()
def error_of_export(trainer: transformers.Trainer, folder: Path) -> float:
    """Collective: export the model, and return the largest difference of the logits after loading it without shards."""
    tokens = trainer.eval_dataset[0]["input_ids"][None]
    logits = trainer.model.eval()(tokens).logits
    trainer.save_model(str(folder))
    return float((transformers.AutoModelForCausalLM.from_pretrained(folder)(tokens).logits - logits).abs().max())


def train(hosts: Hosts, rank: int, name: str, folder: Path, given: argparse.Namespace) -> Row:
    """Return the measurements of one strategy."""
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    if name == HYBRID:
        trainer = make_trainer(folder / "pretrained", folder, given, meter := Meter())
        initial_loss = trainer.evaluate()["eval_loss"]
        trainer.train()
        return {"initial_loss": initial_loss, "loss": trainer.evaluate()["eval_loss"], "bytes_sent": meter.sent}
    meter, callback = Meter(given.steps - RESUMED_STEPS), SlowMoCallback("quantized", seed=given.seed)
    trainer = make_trainer(folder / "pretrained", folder, given, meter, callback)
    trainer.train()
    weights = checksums(trainer.model.parameters())
    row = {"loss": trainer.evaluate()["eval_loss"], "bytes_sent": meter.sent}
    row["export_error"] = error_of_export(trainer, folder / "exported")
    del trainer
    checkpoint = folder / f"checkpoint-{meter.saved_step}"
    trainer = make_trainer(checkpoint, folder, given, SlowMoCallback("quantized", seed=given.seed))
    trainer.train(resume_from_checkpoint=str(checkpoint))
    return row | {"resumes_exactly": checksums(trainer.model.parameters()).equal(weights)}


def download(given: argparse.Namespace, folder: Path) -> None:
    """Store the model, its FSDP plan and the text's tokens in a folder, since the hosts reach only each other."""
    needed = LENGTH * (HELD_OUT + given.steps * HOSTS * SHARDS * BATCH)
    tokenizer = transformers.AutoTokenizer.from_pretrained(given.model)
    tokens = tokenizer(read_text(given.text)[: 10 * needed], verbose=False)["input_ids"]
    if len(tokens) < needed:
        raise SystemExit(f"error: {given.text} has {len(tokens)} tokens; give a text of at least {needed}.")
    torch.save(torch.tensor(tokens[:needed]).view(-1, LENGTH), folder / "tokens.pt")
    model = transformers.AutoModelForCausalLM.from_pretrained(given.model, dtype=torch.float32)
    model.save_pretrained(folder / "pretrained")
    blocks = [name for name, part in model.named_modules() if type(part).__name__ in model._no_split_modules]
    plan = None if model.fsdp_plan else dict.fromkeys(blocks, "free_full_weight")
    (folder / "plan.json").write_text(json.dumps(plan))


def main(arguments: Sequence[str] | None = None) -> None:
    """Append and print one row per strategy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--model", default="EleutherAI/pythia-14m", help="a causal language model's name or folder")
    add("--text", type=Path, required=True, help="a text file")
    add("--steps", type=count, default=50)
    add("--seed", type=int, default=1)
    add("--strategies", nargs="+", choices=[HYBRID, "quantized"], default=[HYBRID, "quantized"])
    add_out_argument(parser, "sharded_transformers")
    given = parser.parse_args(arguments)
    if given.steps <= RESUMED_STEPS:
        parser.error(f"--steps must be above {RESUMED_STEPS}, the number of steps after the resume")
    network, settings = Network(HOSTS, FAST), {"model": given.model, "text": given.text.name, "steps": given.steps}
    with running(network) as folder, printed_table(["strategy"], ["held-out loss", "MB sent per host"]) as print_row:
        download(given, folder)
        for name in given.strategies:
            ranks = Hosts(HOSTS, network, SHARDS).run(train, name, folder, given, limit=600 + 120 * given.steps)
            row = {"strategy": name} | ranks[0] | settings
            if name != HYBRID:
                row["resumes_exactly"] = all(rank["resumes_exactly"] for rank in ranks)
            append_row(given.out, row, given.seed)
            print_row(name, f"{row['loss']:.4f}", f"{row['bytes_sent'] / 1e6:.0f}")


if __name__ == "__main__":
    main()
