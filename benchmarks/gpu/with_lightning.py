"""Ordinary programs under Lightning's Trainer. Each has one feature that matters on a GPU."""

import multiprocessing
from pathlib import Path
from typing import Any

import lightning as L
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import Strategy
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.gpu.task import BATCH, HELD_OUT, LENGTH, SAMPLES, WORDS, Outcome, Run, images, sequences, weights_of
from lightning_slowmo import (
    QuantizedModelParallelStrategy,
    QuantizedStrategy,
    SlowMoModelParallelStrategy,
    SlowMoStrategy,
)
from recipes.text.gpt import GPT

OPTIONS: dict[str, dict[str, Any]] = {
    "float16": {"precision": "16-mixed", "gradient_clip_val": 1.0},
    "true_bfloat16": {"precision": "bf16-true"},
    "accumulation": {"accumulate_grad_batches": 2},
    "sync_batchnorm": {"sync_batchnorm": True},
    "fsdp": {"precision": "32-true"},
}
"""The Trainer's arguments in the programs that have any. The others take ``bf16-mixed`` on a GPU."""


class Classifier(L.LightningModule):
    """Predicts the labels of a task, with the network and the optimizer of a subclass."""

    network: nn.Module

    def __init__(self, run: Run) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.program = run.program

    def data(self, count: int, seed: int) -> TensorDataset:
        raise NotImplementedError

    def loss(self, inputs: Tensor, labels: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.network(inputs).flatten(0, -2).float(), labels.flatten())

    def training_step(self, batch: list[Tensor]) -> Tensor:
        loss = self.loss(*batch)
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: list[Tensor]) -> None:
        self.log("held_out", self.loss(*batch), sync_dist=True)

    def train_dataloader(self) -> DataLoader:
        return DataLoader(self.data(SAMPLES, seed=0), BATCH, pin_memory=self.device.type == "cuda")

    def val_dataloader(self) -> DataLoader:
        return DataLoader(self.data(HELD_OUT, seed=1), HELD_OUT)

    def on_train_end(self) -> None:
        self.weights = weights_of(self)


class LanguageModel(Classifier):
    """A small GPT."""

    network: GPT

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.network = GPT(WORDS, LENGTH, layers=1, width=128, heads=2)
        if run.program == "compiled":
            self.network.compile()
        elif run.program == "cuda_graphs":
            self.network.compile(mode="reduce-overhead")

    def data(self, count: int, seed: int) -> TensorDataset:
        tokens = sequences(count, seed)
        return TensorDataset(tokens[:, :-1], tokens[:, 1:])

    def configure_model(self) -> None:
        if self.device_mesh is not None:
            for part in (*self.network.blocks, self.network):
                fully_shard(part, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        if self.program == "muon":
            return torch.optim.Muon([p for p in self.parameters() if p.dim() == 2], 0.02)
        # torch's fused step cannot be clipped under a gradient scaler.
        return torch.optim.AdamW(self.parameters(), 3e-3, fused=self.program != "float16")


class ImageModel(Classifier):
    """A CNN with batch norm in the channels-last format, whose loader has forked workers."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        layers = [(nn.Conv2d(channels, 64, 3, padding=1), nn.BatchNorm2d(64), nn.ReLU()) for channels in (3, 64)]
        head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 3)
        self.network = nn.Sequential(*layers[0], *layers[1], *head).to(memory_format=torch.channels_last)

    def data(self, count: int, seed: int) -> TensorDataset:
        return TensorDataset(*images(count, seed))

    def train_dataloader(self) -> DataLoader:
        multiprocessing.current_process().daemon = False  # or it could have no children
        options = {"num_workers": 1, "multiprocessing_context": "fork", "pin_memory": self.device.type == "cuda"}
        return DataLoader(self.data(SAMPLES, seed=0), BATCH, **options)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)


def strategy_of(run: Run, rank: int) -> Strategy | str:
    """Return a strategy's name, or its object if the program gives it an option."""
    if run.strategy == "ddp":
        return run.strategy
    if run.program == "nodes":
        return QuantizedStrategy(2 if run.strategy == "quantized_2bit" else None, node=rank // 2)
    if run.program == "offload":
        return SlowMoStrategy(run.strategy, offload_slow_state="cpu")
    if run.program == "fsdp" and run.strategy == "quantized":
        return QuantizedModelParallelStrategy(workers=2)
    if run.program == "fsdp":
        return SlowMoModelParallelStrategy(run.strategy, workers=2)
    return run.strategy


def fit(run: Run, rank: int, *callbacks: L.Callback, resume: Path | None = None) -> Outcome:
    """Collective: train for two epochs, the first of which ends between two syncs."""
    module = ImageModel(run) if run.program in ("images", "sync_batchnorm") else LanguageModel(run)
    with torch.no_grad(), torch.compiler.set_stance("force_eager"):
        first_loss = float(module.loss(*module.data(HELD_OUT, seed=1).tensors))
    options = {"precision": "bf16-mixed" if run.device.type == "cuda" else "32-true"} | OPTIONS.get(run.program, {})
    trainer = L.Trainer(
        accelerator=run.device.type,
        devices=1,
        num_nodes=run.processes,
        strategy=strategy_of(run, rank),
        max_epochs=2,
        limit_train_batches=run.steps // 2 * options.get("accumulate_grad_batches", 1),
        num_sanity_val_steps=0,
        callbacks=[*callbacks],
        enable_checkpointing=bool(callbacks),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    trainer.fit(module, ckpt_path=resume)
    return Outcome(first_loss, float(trainer.callback_metrics["held_out"]), module.weights)


def train(run: Run, rank: int) -> Outcome:
    """Collective: run a program."""
    torch.compiler.reset()
    if run.program != "resume":
        return fit(run, rank)
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):  # the others add in any order
        whole = fit(run, rank, ModelCheckpoint(run.folder, "{epoch}", save_top_k=-1))
        resumed = fit(run, rank, resume=run.folder / "epoch=0.ckpt")
    return whole._replace(resumed_weights=resumed.weights)
