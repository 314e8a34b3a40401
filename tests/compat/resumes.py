"""One small fit in the Trainer, Fabric and transformers' Trainer, which every version from 0.17 on can run.

These commands freeze a version's checkpoints of all loops and strategies::

    PYTHONPATH=<0.17> python tests/compat/resumes.py FOLDER
    PYTHONPATH=<0.17> torchrun --nproc-per-node 2 tests/compat/resumes.py FOLDER
    rm -rf FOLDER/*/checkpoint-26 FOLDER/*/*/*.bin FOLDER/*/*/rng_state*
    tar --sort=name -cJf tests/compat/resumes_of_0.17.tar.xz -C FOLDER .
"""

import json
import os
import sys
from pathlib import Path

import lightning as L
import torch
from torch import nn

from lightning_slowmo import SlowMoCallback

STRATEGIES = "ddp", "quantized", "slowmo", "lean"

SAVED_AT, STEPS = 15, 26
"""The checkpoint lies between two syncs of ``slowmo`` and of ``lean``, and both sync before and after it."""


class Net(L.LightningModule):
    """Draws the batch of its rank and step by itself. Its table gets 8 bits in a new run, and had 4 in 0.17."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.head = nn.EmbeddingBag(16, 8), nn.Linear(8, 1)
        self.register_buffer("step", torch.tensor(0))
        self.losses = []

    def forward(self, x=None):
        seed = 1000 * int(os.environ.get("LOCAL_RANK", 0)) + int(self.step)
        tokens = torch.randint(16, (8, 2), generator=torch.Generator().manual_seed(seed))
        loss = (self.head(self.table(tokens)) - tokens.sum(1, keepdim=True) / 16).square().mean()
        self.step += 1
        self.losses.append(loss.item())
        return {"loss": loss}

    def training_step(self, _):
        return self()["loss"]

    def configure_optimizers(self):
        self.optimizer = torch.optim.Adam(self.parameters(), 0.01)
        return self.optimizer


def with_trainer(net, name, processes, folder, resume):
    class Save(L.Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step == SAVED_AT:
                trainer.save_checkpoint(folder / "saved.ckpt")

    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = L.Trainer(accelerator="cpu", devices=processes, strategy=name, max_steps=STEPS, callbacks=Save(), **quiet)
    trainer.fit(net, torch.utils.data.DataLoader(range(4 * STEPS)), ckpt_path=resume and resume / "saved.ckpt")
    return trainer.strategy


def with_fabric(net, name, processes, folder, resume):
    fabric = L.Fabric(accelerator="cpu", devices=processes, strategy=name)
    fabric.launch()
    model, optimizer = fabric.setup(net, net.configure_optimizers())
    state = {"model": model, "optimizer": optimizer}
    if resume:
        fabric.load(resume / "saved.ckpt", state)
    for step in range(int(net.step), STEPS):
        fabric.backward(model(None)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if step + 1 == SAVED_AT:
            fabric.save(folder / "saved.ckpt", state)
    if name != "ddp":
        fabric.strategy.finish()
    return fabric.strategy


def with_transformers(net, name, processes, folder, resume):
    import transformers

    arguments = transformers.TrainingArguments(
        str(folder), max_steps=STEPS, save_steps=SAVED_AT, lr_scheduler_type="constant", use_cpu=True,
        disable_tqdm=True, report_to="none", ddp_find_unused_parameters=False,
    )  # fmt: skip
    callbacks, rows = [] if name == "ddp" else [SlowMoCallback(name)], [{"x": 0}] * 16 * STEPS
    optimizers = net.configure_optimizers(), None
    trainer = transformers.Trainer(net, arguments, train_dataset=rows, callbacks=callbacks, optimizers=optimizers)
    trainer.train(resume and str(resume / f"checkpoint-{SAVED_AT}"))
    return next(iter(callbacks), None)


LOOPS = {"trainer": with_trainer, "fabric": with_fabric, "transformers": with_transformers}


def fit(loop, name, processes, folder, resume=None):
    """Train, and return this rank's losses, its final weights, the steps that Adam has counted, and the bytes."""
    report = getattr(LOOPS[loop](net := Net(), name, processes, folder, resume), "report", None)
    return {
        "losses": net.losses,
        "end": nn.utils.parameters_to_vector(net.parameters()).tolist(),
        "steps": [int(state["step"]) for state in net.optimizer.state.values()],
        "bytes": report and report.bytes_sent,
    }


def freeze(top, loop, name, processes):
    """Write a checkpoint, and beside it the result of the uninterrupted run."""
    went = fit(loop, name, processes, folder := Path(top, f"{loop} {name} {processes}"))
    if os.environ.get("LOCAL_RANK", "0") == "0":
        (folder / "went.json").write_text(json.dumps(went))


if __name__ == "__main__":
    for each in LOOPS:
        for strategy in STRATEGIES:
            freeze(sys.argv[1], each, strategy, int(os.environ.get("WORLD_SIZE", 1)))
