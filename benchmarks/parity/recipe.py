"""Our side of a comparison: ``slowmo-train`` on one rank, with a callback that records it."""

import runpy
import sys
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import patch

import lightning as L
import torch

from benchmarks.parity.runs import Run
from benchmarks.parity.tasks import Images, Translation


def train(rank: int, run: Run, arguments: str) -> None:
    """Run the command with an experiment's arguments, shrunk to the run's task, in float64."""
    if isinstance(run.task, Translation):
        from benchmarks.parity import fairseq_setup

        fairseq_setup.make_comparable()
    Record.run = run
    sys.argv[1:] = [
        "trainer=cpu",
        f"trainer.devices={run.task.processes}",
        "trainer.precision=64-true",
        "trainer.enable_progress_bar=false",
        f"+callbacks.record._target_={__name__}.Record",
        f"data.root={run.data}",
        f"hydra.run.dir={result_folder(run)}",
        *run.task.overrides(run.data),
        *arguments.split(),
    ]
    runpy.run_module("recipes.train", run_name="__main__", alter_sys=True)


def translate(rank: int, run: Run[Translation], arguments: str) -> list[str]:
    """Train as :func:`train` does, and return the translations whose BLEU the test has reported."""
    from benchmarks.parity import fairseq_setup  # noqa: F401
    from recipes.translation import module

    with patch.object(module, "corpus_bleu", wraps=module.corpus_bleu) as corpus_bleu:
        train(rank, run, arguments)
    return corpus_bleu.call_args.args[0]


def result_folder(run: Run) -> Path:
    """Return the folder in which ``slowmo-train`` has written its result and checkpoints."""
    return run.ours / "run"


class Record(L.Callback):
    """Records the weights before each update, and saves the augmented images for the other side."""

    run: ClassVar[Run]

    def on_train_start(self, trainer: L.Trainer, module: L.LightningModule) -> None:
        self.recorder = self.run.recorder(trainer.global_rank)
        self.batches: list[Any] = []

    def on_train_batch_start(self, trainer: L.Trainer, module: L.LightningModule, batch: Any, index: int) -> None:
        if isinstance(self.run.task, Images):
            self.batches.append(batch)

    def on_before_optimizer_step(self, trainer: L.Trainer, module: L.LightningModule, optimizer: Any) -> None:
        self.recorder.before_update(module.parameters())

    def on_train_end(self, trainer: L.Trainer, module: L.LightningModule) -> None:
        torch.save(self.batches, self.run.batches(trainer.global_rank))
