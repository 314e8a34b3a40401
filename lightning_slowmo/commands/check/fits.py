"""Stage 4: short fits of a Trainer, compared with ``ddp``, with their own resumes, and with simulated workers."""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from secrets import token_hex
from typing import Any, Literal

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy, Strategy
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_slowmo.checkpoints.checkpoint import broadcast_object
from lightning_slowmo.commands.check.comparisons import (
    EXACT,
    NOISY,
    ROUNDED,
    delay_a_stream,
    distance,
    limit_against_cpu,
)
from lightning_slowmo.commands.check.job import Job
from lightning_slowmo.commands.check.monitor import TRAINING_PATIENCE, Monitor
from lightning_slowmo.commands.check.regression import (
    EPOCHS,
    Regression,
    _ShardedRegression,
    batches,
    train_alone,
    train_simulated,
)
from lightning_slowmo.commands.check.shortened import _SHARDED_HOOK, HOOK, TILED_HOOK, shortened
from lightning_slowmo.commands.check.syncs import BETWEEN_PROCESSES, REPORT, judge
from lightning_slowmo.communication.process_groups import ranks_by_worker
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.quantized.pipeline import OVERLAP_SWITCH
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.strategies.quantized import QuantizedStrategy
from lightning_slowmo.strategies.quantized_fsdp import QuantizedModelParallelStrategy
from lightning_slowmo.strategies.trainer import SlowMoStrategy

LIKE_DDP = 1e-4
"""The limit of the difference from DDP's weights, relative to their change. The sums are in another order."""

BUCKET_MB = 1e-3
"""The size of DDP's buckets under the quantized hook, at which the tiny model has several in flight."""

AGAINST_DDP = "if a script with strategy='ddp' fails here too, mend that first. Otherwise report this output as a bug."
AGAINST_SIMULATION = f"rerun with --backend gloo, then with --processes-per-worker 1. {REPORT}"
RESUME = "rerun with a --folder that all ranks can write to. If it remains, report this output as a bug."
_HANGING_HOOK = f"if it has hung, rerun with {OVERLAP_SWITCH}=0, and keep that for training if it helps. Otherwise "


class Fits:
    """Runs the fits of a job, or of a team, whose workers are connected."""

    def __init__(
        self, monitor: Monitor, job: Job, workers: Workers, processes_per_worker: int | Literal["all"]
    ) -> None:
        self.monitor, self.job, self.workers, self.processes_per_worker = monitor, job, workers, processes_per_worker
        nodes = workers.gather_objects(job.environment.node_rank())
        self.node_ranks, self.nodes = nodes, len(set(nodes))

    def check_against_ddp(self) -> None:
        """Collective: compare ``allreduce`` with Lightning's DDP."""
        expected = self.fit(DDPStrategy(process_group_backend=self.job.backend)).weights()
        found = self.fit(self.strategy("allreduce")).weights()
        judge(self.monitor, "allreduce against ddp", distance(found, expected, Regression().weights()), LIKE_DDP)

    def check_resume(self, name: str, parent: Path) -> Tensor:
        """Collective: compare the ranks of a fit, and that fit with a resumed one. Return its weights."""
        with _folder(self.workers, parent) as folder:
            whole = self.fit(self.strategy(name), save_in=folder).weights()
            resumed = self.fit(self.strategy(name), resume=folder / "epoch=0.ckpt").weights()
            like_first = torch.equal(whole, broadcast_object(self.workers, whole))
            findings = self.monitor.gather((like_first, torch.equal(resumed, whole)))
        for rank, (like_first, exact) in enumerate(findings):
            if not like_first:
                self.monitor.fail("After the fit, its weights are not finite or differ from the first rank's.", rank)
            if not exact:
                self.monitor.fail("The resumed fit ends with other weights than the uninterrupted one.", rank)
        self.monitor.say(f"  {name}: all ranks end with equal weights, and the resume is exact")
        return whole

    def check_against_simulation(self, name: str, in_float32: Tensor) -> None:
        """Collective: compare a fit in float64, and the weights of one in float32, with simulated workers.

        Only float64 has a tight limit: in float32, a flipped quantized value changes all later gradients.
        """
        algorithm, strategy = shortened(name), self.strategy(name)
        module = self.fit(strategy, precision="64-true")
        ranks = ranks_by_worker(self.node_ranks, self._per_worker(name))
        expected = train_simulated(algorithm, ranks, _owners(strategy, module), self.job.device)
        unsynced = train_alone(algorithm, ranks[0])
        what = f"{name}, Trainer in float64 against simulation"
        judge(self.monitor, what, distance(module.weights(), expected, unsynced), EXACT)
        if limit_against_cpu(algorithm, torch.float32) is not None:
            what = f"{name}, Trainer in float32 against simulation"
            judge(self.monitor, what, distance(in_float32, expected, unsynced), NOISY)

    def _check_error_feedback(self) -> None:
        """Collective: compare a fit of the hook with error feedback, in float64, with simulated workers."""
        strategy = QuantizedStrategy(
            8, error_feedback=True, process_group_backend=self.job.backend, bucket_cap_mb=BUCKET_MB
        )
        module, ranks = (
            self.fit(strategy, precision="64-true"),
            ranks_by_worker(self.node_ranks, self._per_worker(HOOK)),
        )
        expected = train_simulated(strategy.algorithm, ranks, _owners(strategy, module), self.job.device)
        found = distance(module.weights(), expected, train_alone(strategy.algorithm, ranks[0]))
        judge(self.monitor, f"{HOOK} with error feedback, Trainer in float64 against simulation", found, EXACT)

    def _check_shards(self) -> None:
        """Collective: compare a fit of ``quantized_fsdp`` in 8 bits with one process that has all ranks' batches."""
        algorithm, found = shortened(_SHARDED_HOOK), self.fit(self._sharded_strategy(bits=8)).weights()
        exact, unsynced = (train_alone(algorithm, range(size)) for size in (self.job.size, self._shards))
        judge(self.monitor, f"{_SHARDED_HOOK} against exact gradients", distance(found, exact, unsynced), ROUNDED)

    @property
    def _shards(self) -> int:
        """The processes of a sharded worker: a node's, or half of them if there is only one node."""
        if self.nodes > 1:
            return self.job.size // self.nodes
        return 1 if self.job.size % 2 else self.job.size // 2

    def _sharded_strategy(self, bits: int) -> Strategy:
        """Return ``quantized_fsdp`` with single-file checkpoints, since the nodes may not share a disk."""
        options: dict[str, Any] = {"save_distributed_checkpoint": False, "process_group_backend": self.job.backend}
        return QuantizedModelParallelStrategy(bits, workers=self.job.size // self._shards, **options)

    def _per_worker(self, name: str) -> int | Literal["all"]:
        """Return the processes that form a worker. The hook has no such setting: each of several nodes is one."""
        if name in (HOOK, TILED_HOOK):
            return "all" if self.nodes > 1 else 1
        return self.processes_per_worker

    def strategy(self, name: str) -> Strategy:
        """Return the strategy of a shortened preset, or that of a hook."""
        if name == _SHARDED_HOOK:
            return self._sharded_strategy(bits=4)
        if name in (HOOK, TILED_HOOK):
            bits = shortened(name).bits
            return QuantizedStrategy(bits, process_group_backend=self.job.backend, bucket_cap_mb=BUCKET_MB)
        # Otherwise DDP within a worker would round the first step after a resume differently.
        options: dict[str, Any] = {"find_unused_parameters": True} if self.workers.node else {}
        options |= {"processes_per_worker": self.processes_per_worker, "process_group_backend": self.job.backend}
        return SlowMoStrategy(shortened(name), **options)

    def fit(
        self,
        strategy: Strategy,
        save_in: Path | None = None,
        resume: Path | None = None,
        precision: Literal["32-true", "64-true"] = "32-true",
    ) -> Regression:
        """Collective: train until the end of the last epoch, each rank on its own data, and return the module."""
        kind = _ShardedRegression if isinstance(strategy, QuantizedModelParallelStrategy) else Regression
        job, module = self.job, kind(getattr(strategy, "algorithm", None))
        delaying = LambdaCallback(on_before_backward=lambda run, *_: delay_a_stream(job.device, run.global_step))
        trainer = Trainer(
            accelerator=job.accelerator,
            strategy=strategy,
            devices=job.gpu_indices if job.gpu_indices and job.accelerator == "cuda" else job.size // self.nodes,
            num_nodes=self.nodes,
            precision=precision,
            plugins=[job.environment],
            max_epochs=EPOCHS,
            callbacks=[delaying, ModelCheckpoint(save_in, "{epoch}", save_top_k=-1)] if save_in else [delaying],
            enable_checkpointing=save_in is not None,
            default_root_dir=save_in or (resume and resume.parent),
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            use_distributed_sampler=False,
        )
        trainer.fit(module, DataLoader(batches(job.rank), batch_size=None), ckpt_path=resume)  # type: ignore[arg-type]
        return module


def check_fits(
    monitor: Monitor,
    job: Job,
    workers: Workers,
    names: Sequence[str],
    processes_per_worker: int | Literal["all"],
    parent: Path,
) -> None:
    """Collective: run the fits of a job or team, with their checkpoints in a temporary folder below ``parent``."""
    monitor.begin_stage("Trainer", "allreduce against ddp, exact resumes, and the fits against simulated workers")
    with monitor.step("allreduce against ddp", AGAINST_DDP, TRAINING_PATIENCE):
        fits = Fits(monitor, job, workers, processes_per_worker)
        fits.check_against_ddp()
    for name in names:
        overlaps = name in (HOOK, TILED_HOOK) and job.backend == "nccl" and 1 < fits.nodes < job.size
        if_hung = _HANGING_HOOK if overlaps else ""
        with monitor.step(f"the resume of {name}", if_hung + RESUME, TRAINING_PATIENCE):
            in_float32 = fits.check_resume(name, parent)
        if name == _SHARDED_HOOK:
            with monitor.step(f"{name} against exact gradients", BETWEEN_PROCESSES, TRAINING_PATIENCE):
                fits._check_shards()
            continue
        with monitor.step(f"{name}, Trainer against simulation", if_hung + AGAINST_SIMULATION, TRAINING_PATIENCE):
            fits.check_against_simulation(name, in_float32)
        if name == HOOK:
            with monitor.step(f"{name} with error feedback", if_hung + AGAINST_SIMULATION, TRAINING_PATIENCE):
                fits._check_error_feedback()


def _owners(strategy: Strategy, module: Regression) -> list[int]:
    """Return the process of a worker that has synced each parameter in a fit; 0 unless they have divided the syncs."""
    runtime = strategy.engine.runtimes[0] if isinstance(strategy, SlowMoStrategy) else None
    if isinstance(runtime, OuterLoop) and runtime.shards.owners:
        return [runtime.shards.owners[p] for p in runtime.trained_parameters()]
    return [0 for _ in module.parameters()]


@contextmanager
def _folder(workers: Workers, parent: Path) -> Iterator[Path]:
    """Collective: yield a new folder with rank 0's path on all nodes, as Lightning has it, and remove it afterwards."""
    folder = broadcast_object(workers, parent.resolve() / f"slowmo-check-{token_hex(4)}")
    folder.mkdir(parents=True, exist_ok=True)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
