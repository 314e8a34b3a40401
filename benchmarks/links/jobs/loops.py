"""One job in the process of one host: in Hugging Face's Trainer, in Lightning's, or in a loop with Fabric."""

import os
from collections.abc import Callable
from dataclasses import replace
from itertools import chain, repeat
from statistics import fmean
from typing import Any

import lightning as L
import peft
import torch
import torch.distributed as dist
import transformers
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch import Tensor
from torch.nn import Module
from torch.utils.data import DataLoader

from benchmarks.hosts.training import Hosts
from benchmarks.links.fine_tuning import HOSTS, load_examples, load_model, trainer_of
from benchmarks.links.jobs.job import ALONE, Job, Stopwatch
from benchmarks.result_rows import Row
from lightning_slowmo import SlowMoFabricStrategy, SlowMoStrategy
from lightning_slowmo.plan import written

Examples = list[dict[str, Tensor]]


def in_transformers(job: Job, network: Module, data: Examples, held_out: Examples, watch: Stopwatch) -> None:
    """Run a job in Hugging Face's Trainer."""

    class Schedule(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_evaluate = state.global_step == job.evaluation_step
            control.should_save = state.global_step == job.save_step

        def on_optimizer_step(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
            watch.step_ends(state.global_step + 1)

    run = replace(job.run, strategy="ddp") if job.run.strategy == ALONE else job.run
    batches = {f"per_device_{kind}_batch_size": job.batch for kind in ("train", "eval")}
    trainer = trainer_of(run, network, data, held_out, output_dir=str(job.out), max_steps=job.last_step, **batches)
    trainer.add_callback(Schedule())
    trainer.train(resume_from_checkpoint=job.resumes)


def _optimizer(job: Job, network: Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW([p for p in network.parameters() if p.requires_grad], job.run.learning_rate, fused=True)


def _placement(job: Job, of_local_steps: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the arguments with which the Trainer or Fabric runs a job's strategy on the hosts."""
    name = job.run.strategy
    if name == ALONE:
        return {"accelerator": "cpu", "devices": 1}
    strategy = name if name in ("ddp", "quantized") else of_local_steps(written(name))
    return {"accelerator": "cpu", "devices": 1, "num_nodes": HOSTS, "strategy": strategy}


class LanguageModel(L.LightningModule):
    """Trains a causal language model of transformers."""

    def __init__(self, job: Job, network: Module) -> None:
        super().__init__()
        self.job, self.network = job, network

    def training_step(self, batch: dict[str, Tensor], _: int) -> Tensor:
        return self.network(**batch).loss

    def validation_step(self, batch: dict[str, Tensor], _: int) -> None:
        self.log("loss", self.network(**batch).loss, sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return _optimizer(self.job, self.network)


def in_lightning(job: Job, network: Module, data: Examples, held_out: Examples, watch: Stopwatch) -> None:
    """Run a job in Lightning's Trainer."""
    steps = LambdaCallback(on_train_batch_end=lambda trainer, *_: watch.step_ends(trainer.global_step))
    trainer = L.Trainer(
        max_steps=job.last_step, val_check_interval=job.evaluation_step, check_val_every_n_epoch=None,
        callbacks=[steps, ModelCheckpoint(job.out, "job", every_n_train_steps=job.save_step)], num_sanity_val_steps=0,
        logger=False, enable_progress_bar=False, enable_model_summary=False, **_placement(job, SlowMoStrategy),
    )  # fmt: skip
    loaders = DataLoader(data, job.batch, shuffle=True), DataLoader(held_out, job.batch)  # type: ignore[arg-type,var-annotated]
    trainer.fit(LanguageModel(job, network), *loaders, ckpt_path=job.out / "job.ckpt" if job.resumes else None)


def in_fabric(job: Job, network: Module, data: Examples, held_out: Examples, watch: Stopwatch) -> None:
    """Run a job in a loop with Fabric."""
    fabric = L.Fabric(**_placement(job, SlowMoFabricStrategy))
    fabric.launch()
    model, optimizer = fabric.setup(network, _optimizer(job, network))
    examples: Any = data, held_out
    loader, validation = fabric.setup_dataloaders(*(DataLoader(each, job.batch) for each in examples))
    state, file, first = {"model": model, "optimizer": optimizer}, job.out / "job.ckpt", 1
    if job.resumes:
        fabric.load(file, state)
        first += job.save_step
    for step, batch in zip(range(first, job.last_step + 1), chain.from_iterable(repeat(loader)), strict=False):
        fabric.backward(model(**batch).loss)
        optimizer.step()
        optimizer.zero_grad()
        watch.step_ends(step)
        if step == job.evaluation_step:
            getattr(fabric.strategy, "load_averaged_model", bool)()
            fabric.all_reduce(mean_loss(model, validation))
        if step == job.save_step:
            fabric.save(file, state)
    getattr(fabric.strategy, "finish", bool)()


LOOPS = {"transformers": in_transformers, "lightning": in_lightning, "fabric": in_fabric}


@torch.no_grad()
def mean_loss(model: Module, batches: Any) -> float:
    """Return a model's mean loss over some batches, and leave it in training mode."""
    model.eval()
    loss = fmean(model(**batch).loss.item() for batch in batches)
    model.train()
    return loss


def load_network(job: Job, rank: int) -> Module:
    """Load the pretrained model, with the adapters of ``examples/lora_on_two_hosts.py`` if the job has any."""
    transformers.set_seed(job.run.seed)
    network = load_model(job.run.folder)
    if job.lora:
        network = peft.get_peft_model(network, peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))
    for p in network.parameters():
        p.data = p.data.clone()  # loading ends when the file has been read, not when it is mapped
        p.data.view(-1)[0] += rank * job.differing
    return network.train()


def run_job(hosts: Hosts, rank: int, job: Job) -> Row:
    """Return the seconds and bytes of each phase after loading, and the loss on this host's held-out sequences."""
    network, examples = load_network(job, rank), load_examples(job.run.folder)
    data, held_out = examples[: -job.held_out], examples[-job.held_out :]
    own: Any = held_out[rank::HOSTS]
    dist.init_process_group("gloo")
    dist.barrier()
    if job.run.strategy == ALONE:
        dist.destroy_process_group()
        for name in ("RANK", "LOCAL_RANK", "GROUP_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "TORCHELASTIC_RUN_ID"):
            del os.environ[name]
        data, held_out, job = data[rank::HOSTS], own, replace(job, out=job.out / str(rank))
    watch = Stopwatch(job, network, shows_progress=rank == 0)
    LOOPS[job.loop](job, network, data, held_out, watch)
    phases = watch.stop()
    return phases if job.resumes else phases | {"loss": mean_loss(network, DataLoader(own, job.batch))}
