"""Add the quantized all-reduce or local steps to Hugging Face's Trainer with one callback, and compare them with DDP.

    torchrun --nproc-per-node 2 examples/transformers_trainer.py
    torchrun --nproc-per-node 2 examples/transformers_trainer.py --lora --strategies quantized lean

Try "quantized" first: it keeps DDP's hyperparameters and checkpoints.

A small byte-level GPT-2 is trained from scratch on Python's help texts, so nothing is downloaded.
"""

import argparse
import logging
import os
import tempfile
from pydoc_data.topics import topics

os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1")

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

from lightning_slowmo import SlowMoCallback

STEPS, LENGTH = 200, 64


def make_data():
    """Cut the texts into sequences; the last 256 are the evaluation set."""
    text = "".join(topics[name] for name in sorted(topics)).encode("ascii", "ignore")
    rows = torch.frombuffer(bytearray(text), dtype=torch.uint8).long().split(LENGTH)[:-1]
    data = [{"input_ids": row, "labels": row} for row in rows]
    return data[:-256], data[-256:]


def make_model(lora):
    """Build a two-layer GPT-2, optionally with LoRA adapters."""
    set_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=128, n_positions=LENGTH, n_embd=96, n_layer=2, n_head=4))
    if lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(r=8, target_modules=["c_attn", "c_fc"], modules_to_save=["lm_head"]))
    return model


def main():
    """Train with and without the callback."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--strategies", nargs="+", default=["ddp", "quantized", "local_sgd"])
    parser.add_argument("--lora", action="store_true")
    given = parser.parse_args()
    data, test = make_data()
    for name in given.strategies:
        model, callbacks = make_model(given.lora), [] if name == "ddp" else [SlowMoCallback(name)]
        with tempfile.TemporaryDirectory() as folder:
            arguments = TrainingArguments(
                folder, max_steps=STEPS, per_device_train_batch_size=16, learning_rate=3e-3, lr_scheduler_type="cosine",
                warmup_steps=20, eval_strategy="steps", eval_steps=50, save_steps=STEPS, logging_steps=50,
                use_cpu=True, disable_tqdm=True, report_to="none",
            )  # fmt: skip
            trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=test, callbacks=callbacks)
            trainer.train()
            trainer.save_model()
            if trainer.is_world_process_zero():
                losses = [f"{row['eval_loss']:.3f}" for row in trainer.state.log_history if "eval_loss" in row]
                print(f"{name}: loss {', '.join(losses)} after 50, 100, 150 and 200 steps")
                print(f"{name}: saved {', '.join(sorted(os.listdir(folder)))}")


if __name__ == "__main__":
    logging.disable(logging.INFO)
    main()
