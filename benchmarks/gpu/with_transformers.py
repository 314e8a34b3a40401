"""An ordinary program under Hugging Face's Trainer."""

import torch
import transformers

from benchmarks.gpu.task import BATCH, HELD_OUT, SAMPLES, WORDS, Outcome, Run, sequences, weights_of
from lightning_slowmo import SlowMoCallback


def train(run: Run, rank: int) -> Outcome:
    """Collective: train a small Llama, and evaluate it."""
    transformers.logging.set_verbosity_error()
    transformers.set_seed(0)
    sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=WORDS, **sizes))
    held_out = sequences(HELD_OUT, seed=1)
    with torch.no_grad():
        first_loss = float(model(held_out, labels=held_out).loss)
    arguments = transformers.TrainingArguments(
        str(run.folder),
        max_steps=run.steps,
        learning_rate=5e-3,
        per_device_train_batch_size=BATCH,
        per_device_eval_batch_size=HELD_OUT // run.processes,
        bf16=run.device.type == "cuda",
        use_cpu=run.device.type == "cpu",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        model,
        arguments,
        train_dataset=[{"input_ids": row, "labels": row} for row in sequences(SAMPLES, seed=0)],
        eval_dataset=[{"input_ids": row, "labels": row} for row in held_out],
        callbacks=[] if run.strategy == "ddp" else [SlowMoCallback(run.strategy)],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    weights = weights_of(model)
    return Outcome(first_loss, trainer.evaluate()["eval_loss"], weights)
