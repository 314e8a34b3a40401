"""Stage 4: short fits of a Trainer. ``allreduce`` must equal ``ddp``, and each preset must resume exactly."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from secrets import token_hex
from typing import Any, Literal

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy, Strategy
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.checkpoint import broadcast_object
from lightning_slowmo.self_check.job import Job
from lightning_slowmo.self_check.monitor import TRAINING_PATIENCE, Monitor
from lightning_slowmo.self_check.shortened import inner_optimizer, shortened
from lightning_slowmo.self_check.syncs import judge
from lightning_slowmo.strategies.trainer import SlowMoStrategy

EPOCH, BATCH, WIDTH = 9, 8, 24
"""The steps of an epoch, which ends between two syncs and with one of ``lean`` in flight; the sizes of a batch."""

LIKE_DDP = 1e-4
"""The limit of the difference from DDP's weights, relative to their change. The sums are in another order."""

AGAINST_DDP = "if a script with strategy='ddp' fails here too, mend that first. Otherwise report this output as a bug."
RESUME = "rerun with a --folder that all ranks can write to. If it remains, report this output as a bug."


class Regression(LightningModule):
    """Two layers that start from the same weights in every process."""

    def __init__(self, algorithm: Any = None) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.algorithm = algorithm
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Return the loss of a batch."""
        return nn.functional.mse_loss(self.layers(batch[0]), batch[0].flip(1))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return an optimizer that suits the algorithm."""
        return inner_optimizer(self.algorithm, self.parameters(), lr=0.01)

    def weights(self) -> Tensor:
        """Return all weights as a vector on the CPU."""
        return torch.cat([p.detach().cpu().flatten() for p in self.parameters()])


def check_fits(
    monitor: Monitor,
    workers: Workers,
    names: Sequence[str],
    nodes: int,
    processes_per_worker: int | Literal["all"],
    parent: Path,
) -> None:
    """Collective: run the fits, with their checkpoints in a temporary folder below ``parent``."""
    job = monitor.job
    monitor.begin_stage("Trainer", "allreduce against ddp, and exact resumes")

    def strategy(algorithm: Any) -> Strategy:
        # Otherwise DDP within a worker would round the first step after a resume differently.
        ddp: dict[str, Any] = {"find_unused_parameters": True} if workers.node else {}
        return SlowMoStrategy(
            algorithm, processes_per_worker=processes_per_worker, process_group_backend=job.backend, **ddp
        )

    with monitor.step("allreduce against ddp", AGAINST_DDP, TRAINING_PATIENCE):
        expected = fit(job, nodes, DDPStrategy(process_group_backend=job.backend))
        difference = (fit(job, nodes, strategy("allreduce")) - expected).norm()
        distance = (difference / (expected - Regression().weights()).norm()).nan_to_num(torch.inf)
        judge(monitor, workers, "allreduce against ddp", float(distance), LIKE_DDP)
    for name in names:
        with monitor.step(f"the resume of {name}", RESUME, TRAINING_PATIENCE), _folder(workers, parent) as folder:
            whole = fit(job, nodes, strategy(shortened(name)), save_in=folder)
            checkpoint = _on_every_node(workers, job, folder / "epoch=0.ckpt")
            resumed = fit(job, nodes, strategy(shortened(name)), resume=checkpoint)
            like_first = torch.equal(whole, broadcast_object(workers, whole))
            findings = workers.gather_objects((like_first, torch.equal(resumed, whole)))
        with monitor.step(f"the resume of {name}", RESUME):
            for rank, (like_first, exact) in enumerate(findings):
                if not like_first:
                    monitor.fail("After the fit, its weights are not finite or differ from those of rank 0.", rank)
                if not exact:
                    monitor.fail("The resumed fit ends with other weights than the uninterrupted one.", rank)
        monitor.say(f"  {name}: all ranks end with equal weights, and the resume is exact")


def fit(job: Job, nodes: int, strategy: Strategy, save_in: Path | None = None, resume: Path | None = None) -> Tensor:
    """Collective: train until the end of the second epoch, each rank on its own data, and return the weights."""
    module = Regression(getattr(strategy, "algorithm", None))
    inputs = torch.randn(EPOCH * BATCH, WIDTH, generator=torch.Generator().manual_seed(job.rank))
    trainer = Trainer(
        accelerator=job.accelerator,
        strategy=strategy,
        devices=job.size // nodes,
        num_nodes=nodes,
        plugins=[job.environment],
        max_epochs=2,
        callbacks=[ModelCheckpoint(save_in, "{epoch}", save_top_k=-1)] if save_in else [],
        enable_checkpointing=save_in is not None,
        default_root_dir=save_in or (resume and resume.parent),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        use_distributed_sampler=False,
    )
    trainer.fit(module, DataLoader(TensorDataset(inputs), BATCH), ckpt_path=resume)
    return module.weights()


@contextmanager
def _folder(workers: Workers, parent: Path) -> Iterator[Path]:
    """Collective: yield a new folder with rank 0's path on all nodes, as Lightning has it, and remove it afterwards."""
    folder = broadcast_object(workers, parent.resolve() / f"slowmo-check-{token_hex(4)}")
    folder.mkdir(parents=True, exist_ok=True)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _on_every_node(workers: Workers, job: Job, path: Path) -> Path:
    """Collective: copy rank 0's file to the nodes that do not share its disk, and return the path."""
    content = broadcast_object(workers, path.read_bytes() if job.rank == 0 else None)
    if job.environment.local_rank() == 0 and not path.exists():
        path.write_bytes(content)
    workers.gather_objects(None)
    return path
