"""Fine-tune SmolLM2-135M with LoRA on two hosts. Run this on both, replacing 127.0.0.1 with the address of the first.

    torchrun --nnodes 2 --node-rank 0 --master-addr 127.0.0.1 examples/lora_on_two_hosts.py    # on the first host
    torchrun --nnodes 2 --node-rank 1 --master-addr 127.0.0.1 examples/lora_on_two_hosts.py    # on the second

Ctrl-C stops the job, and the same commands resume it from the last checkpoint. The hosts need no shared disk.
At the end, each has the adapter in OUT/adapter, and the model with the adapter merged in OUT/model.

Unchanged, the commands run on one machine, in two terminals; add --cpu if it has a GPU, which two ranks cannot share.
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

from lightning_slowmo import SlowMoCallback

BATCH, LENGTH, HELD_OUT = 4, 64, 64


def make_data(tokenizer, file):
    """Cut a text, by default Python's help texts, into sequences, and hold out the last ones."""
    text = file.read_text(encoding="utf-8-sig") if file else "".join(topics[name] for name in sorted(topics))
    tokens = tokenizer(text, verbose=False)["input_ids"]
    if len(tokens) < (fewest := 2 * HELD_OUT * LENGTH):
        raise SystemExit(f"{file} has {len(tokens)} tokens: give a text of at least {fewest}.")
    rows = [{"input_ids": row, "labels": row} for row in torch.tensor(tokens).unfold(0, LENGTH, LENGTH)]
    return rows[:-HELD_OUT], rows[-HELD_OUT:]


def last_checkpoint(folder):
    """Return the latest checkpoint that all hosts have written whole; the Trainer writes its state last."""
    own = {int(file.parent.name.split("-")[1]) for file in folder.glob("checkpoint-*/trainer_state.json")}
    of_all = [None] * dist.get_world_size()
    dist.all_gather_object(of_all, own)
    steps = own.intersection(*of_all)
    return str(folder / f"checkpoint-{max(steps)}") if steps else None


def main():
    """Train or resume, evaluate, and export."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--strategy", choices=["quantized", "lean"], default="quantized")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M", help="a causal language model")
    parser.add_argument("--text", type=Path, help="a text file in UTF-8, the same on both hosts")
    parser.add_argument("--steps", type=int, default=48)
    parser.add_argument("--out", type=Path, default=Path("outputs/lora"))
    parser.add_argument("--cpu", action="store_true", help="train on CPUs even if there are GPUs")
    given = parser.parse_args()

    arguments = TrainingArguments(
        str(given.out), max_steps=given.steps, per_device_train_batch_size=BATCH, learning_rate=1e-3,
        logging_steps=6, eval_strategy="steps", eval_steps=24, save_steps=12, save_total_limit=2,
        save_on_each_node=True, ddp_find_unused_parameters=False, ddp_broadcast_buffers=False,
        use_cpu=given.cpu or not torch.cuda.is_available(), report_to="none",
    )  # fmt: skip
    if arguments.world_size == 1:
        parser.error("start this script with torchrun on each host, as --help shows")
    tokenizer = AutoTokenizer.from_pretrained(given.model)
    data, held_out = make_data(tokenizer, given.text)
    set_seed(0)  # the adapters start equal, so nothing is sent before the first step
    base = AutoModelForCausalLM.from_pretrained(given.model).float()
    model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))

    callback = SlowMoCallback(given.strategy)
    trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=held_out, callbacks=[callback])
    trainer.train(resume_from_checkpoint=last_checkpoint(given.out))

    loss = trainer.evaluate()["eval_loss"]
    trainer.save_model(given.out / "adapter")
    exports = trainer.is_local_process_zero()
    dist.destroy_process_group()  # or transformers would save the merged model on the first host only
    if exports:
        model.merge_and_unload().save_pretrained(given.out / "model")
        tokenizer.save_pretrained(given.out / "model")
        print(f"held-out loss {loss:.4f}; the model is in {given.out / 'model'}")


if __name__ == "__main__":
    main()
