"""The life of a Trainer, with the peak memory of each phase."""

import gc
import logging
import tempfile
import warnings
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from typing import Any

import lightning as L
import torch

from benchmarks.emulated_gpu.device import CARD, PretendAccelerator
from benchmarks.hosts import processes
from benchmarks.memory.meters import DeviceMeter, ProcessMeter
from benchmarks.memory.models import QLoRA, Shapes
from benchmarks.memory.stand_ins import InHostMemory, OneRankOfDDP, OneRankOfQuantized, OneWorker
from lightning_slowmo import SlowMoStrategy
from lightning_slowmo.communication.checksums import checksums
from lightning_slowmo.presets import configuration

PHASES = "start", "steps", "validation", "save", "end", "resume"

LONGEST_PERIOD, SAVED_AT, STEPS = 6, 14, 17
"""Periods are shortened so that two outer steps precede the checkpoint, at which lean has an all-reduce in flight."""


@dataclass(frozen=True)
class Setting:
    """A row of the benchmark; the fields are its options."""

    device: str
    model: str
    workers: int
    strategy: str
    shrink: int = 1

    @property
    def has_real_peers(self) -> bool:
        return self.device == "cpu" and self.workers == 2

    def make_model(self) -> L.LightningModule:
        return QLoRA() if self.model == "qlora" else Shapes(self.shrink, lora=self.model == "lora")

    def make_strategy(self) -> Any:
        name, _, offload = self.strategy.partition("+")
        options: dict[str, Any] = {"offload_slow_state": "cpu" if offload else None}
        device = CARD if self.device == "gpu" else torch.device("cpu")
        if name == "ddp":
            return name if self.has_real_peers else OneRankOfDDP(device)
        if name == "quantized":
            return name if self.has_real_peers else OneRankOfQuantized(device, self.workers)
        algorithm: Any = configuration(name)
        if isinstance(period := getattr(algorithm, "sync_every", None), int):
            algorithm = replace(algorithm, sync_every=min(period, LONGEST_PERIOD))
        if self.has_real_peers:
            return SlowMoStrategy(algorithm, **options)
        return OneWorker(device, algorithm, self.workers, **options)


class Phases(L.Callback):
    """Saves a checkpoint after the first epoch, and attributes the meter's peaks to the phases."""

    _reads_weights = False  # or each epoch would end with the averaged model, a phase that this benchmark lacks

    def __init__(self, meter: Any, path: Path, peaks: dict[str, int], first: str) -> None:
        self.meter, self.path, self.peaks, self.phase = meter, path, peaks, first

    def begin(self, phase: str) -> None:
        self.peaks[self.phase] = max(self.peaks[self.phase], self.meter.take_peak())
        self.phase = phase

    def on_train_epoch_start(self, *_: Any) -> None:
        self.begin("steps")

    def on_train_batch_end(self, trainer: L.Trainer, *_: Any) -> None:
        self.begin({SAVED_AT: "validation", STEPS: "end"}.get(trainer.global_step, "steps"))

    def on_train_epoch_end(self, trainer: L.Trainer, _: Any) -> None:
        if trainer.global_step == SAVED_AT and not trainer.ckpt_path:
            self.begin("save")
            trainer.save_checkpoint(self.path)


def _fit(setting: Setting, phases: Phases, plugins: list[Any]) -> list[int]:
    """Train a new model, and return the checksums of its weights."""
    model = setting.make_model()
    trainer = L.Trainer(
        strategy=setting.make_strategy(),
        accelerator=PretendAccelerator() if setting.device == "gpu" else "cpu",
        devices=2 if setting.has_real_peers else 1,
        precision="bf16-true" if setting.model == "bf16-true" else "32-true",
        max_steps=STEPS,
        callbacks=[phases],
        plugins=plugins,
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, range(SAVED_AT), range(1), ckpt_path=phases.path if phases.phase == "resume" else None)
    phases.begin("end")
    return checksums(model.parameters()).tolist() if setting.has_real_peers else []


def _live(rank: int, setting: Setting, folder: str) -> dict[str, int]:
    """Train, validate, save, end and resume in this process, and return each phase's peak in bytes."""
    warnings.simplefilter("ignore")
    warnings.filterwarnings("error", ".*resum(e|ing) from the (averaged|edited)")
    logging.disable(logging.WARNING)
    if setting.model == "qlora":
        for library in ("bitsandbytes", "peft", "transformers.models.gpt2.modeling_gpt2"):
            import_module(library)  # before the meter starts
    plugins = [InHostMemory()] if setting.device == "gpu" else []
    with DeviceMeter() if setting.device == "gpu" else ProcessMeter() as meter:
        path, peaks = Path(folder, "model.ckpt"), dict.fromkeys(PHASES, 0)
        uninterrupted = _fit(setting, Phases(meter, path, peaks, "start"), plugins)
        gc.collect()
        meter.take_peak()
        if _fit(setting, Phases(meter, path, peaks, "resume"), plugins) != uninterrupted:
            raise RuntimeError("The resumed run has ended with other weights than the uninterrupted one.")
    return peaks


def measure(setting: Setting) -> dict[str, float]:
    """Return the largest process's peak of each phase and of ``all``, and a checkpoint's size, in copies of GPT-2."""
    with torch.device("meta"):
        shapes = Shapes(1 if setting.model == "qlora" else setting.shrink, lora=False)
    with tempfile.TemporaryDirectory() as folder:
        ranks = processes.run_trainers(2 if setting.has_real_peers else 1, _live, setting, folder, limit=1800)
        found = {phase: max(peaks[phase] for peaks in ranks) for phase in PHASES}
        found["all"] = max(found.values())
        if setting.has_real_peers:
            found["disk"] = sum(file.stat().st_size for file in Path(folder).rglob("*") if file.is_file())
    copy = 4 * sum(p.numel() for p in shapes.parameters())
    return {name: size / copy for name, size in found.items()}
