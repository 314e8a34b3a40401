"""Launchers of a run: on this machine, on several nodes with torchrun, or through SLURM."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from dataclasses import dataclass

from recipes.machines import cpus_per_task, uses_gpus
from recipes.reproduce.jobs import Job, composed


@dataclass(frozen=True)
class Local:
    """Trains on this machine, with the processes that the experiment's trainer configures.

    Attributes:
        overrides: config overrides that change the number of processes.
    """

    overrides: tuple[str, ...] = ()

    def command(self, job: Job) -> list[str]:
        """Return the command for a job that already has the launcher's overrides."""
        return [sys.executable, *job.train()]


@dataclass(frozen=True)
class Simulated:
    """Simulates all workers in one process on one device.

    Attributes:
        workers: number of workers; ``auto`` for the experiment's number.
    """

    workers: str

    @property
    def overrides(self) -> tuple[str, ...]:
        """Config overrides that make a run simulated."""
        return ("trainer=simulated", f"trainer.workers={self.workers}")

    def command(self, job: Job) -> list[str]:
        """Return the command for a job."""
        return [sys.executable, *job.train()]


@dataclass(frozen=True)
class Torchrun:
    """Trains on several nodes, which run the same command and share the output folder.

    Attributes:
        nodes: number of nodes.
        processes: processes per node.
        rendezvous: host and port of one node.
    """

    nodes: int
    processes: int
    rendezvous: str

    @property
    def overrides(self) -> tuple[str, ...]:
        """Config overrides with the numbers of nodes and processes."""
        return (f"trainer.num_nodes={self.nodes}", f"trainer.devices={self.processes}")

    def command(self, job: Job) -> list[str]:
        """Return the command that each node runs."""
        rendezvous = ["--rdzv-backend", "c10d", "--rdzv-endpoint", self.rendezvous, "--rdzv-id", job.name]
        size = ["--nnodes", str(self.nodes), "--nproc-per-node", str(self.processes)]
        return [sys.executable, "-m", "torch.distributed.run", *size, *rendezvous, *job.train()]


@dataclass(frozen=True)
class Slurm:
    """Queues each run as a SLURM job, without waiting for it.

    Attributes:
        nodes: number of nodes per job.
        processes: processes per node.
        options: options for sbatch, such as ``--partition=long``.
    """

    nodes: int
    processes: int
    options: tuple[str, ...] = ()

    @property
    def overrides(self) -> tuple[str, ...]:
        """Config overrides with the numbers of nodes and processes."""
        return (f"trainer.num_nodes={self.nodes}", f"trainer.devices={self.processes}")

    def command(self, job: Job) -> list[str]:
        """Return the sbatch command, whose script starts every worker with srun."""
        size = [f"--nodes={self.nodes}", f"--ntasks-per-node={self.processes}"]
        log = ["--output", str(job.folder).replace("%", "%%") + "/slurm-%j.log", "--job-name", job.name]
        # In some SLURM versions from 22.05 on, srun does not inherit --cpus-per-task from sbatch.
        cpus = "${SLURM_CPUS_PER_TASK:+--cpus-per-task=$SLURM_CPUS_PER_TASK}"
        workers = f"srun {cpus} {shlex.join([sys.executable, *job.train()])}"
        return ["sbatch", "--parsable", *size, *self._resources(job), *log, *self.options, "--wrap", workers]

    def _resources(self, job: Job) -> list[str]:
        """Return the requests for GPUs and CPUs that :attr:`options` lack. SLURM's default is one CPU and no GPU."""
        config, given = composed(job), " " + " ".join(self.options)
        gpus = uses_gpus(config.trainer) and not re.search(r" (--gpus|-G|--gres[= ]\S*gpu)", given)
        cpus = not re.search(r" (--cpus-per-|-c)", given)
        return [f"--gpus-per-node={self.processes}"] * gpus + [f"--cpus-per-task={cpus_per_task(config.data)}"] * cpus


Launcher = Local | Simulated | Torchrun | Slurm


def launch(job: Job, launcher: Launcher, dry_run: bool = False) -> bool:
    """Start a run if it has not finished.

    Args:
        job: the run, with the launcher's overrides.
        launcher: the launcher that starts it.
        dry_run: print the command and start nothing.

    Returns:
        False if it failed, or could not be queued.
    """
    if job.done:
        return True
    command = launcher.command(job)
    if dry_run or isinstance(launcher, Slurm):
        print(shlex.join(command), flush=True)
    if dry_run:
        return True
    job.folder.mkdir(parents=True, exist_ok=True)  # SLURM does not create its log's folder
    return subprocess.run(command, check=False).returncode == 0
