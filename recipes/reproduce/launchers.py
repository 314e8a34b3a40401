"""Launchers of a run: on this machine, on several nodes with torchrun, or through SLURM."""

import shlex
import subprocess
import sys
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from recipes.configuration.machines import resources
from recipes.configuration.search_path import config_options
from recipes.configuration.simulated import resolved
from recipes.configuration.tables import compose_train
from recipes.launching.import_path import PYTHON, export_recipes
from recipes.launching.jobs import Job, composed
from recipes.launching.sbatch import requested_by_user, too_few_gpus
from recipes.reproduce.on_gpu import fast_settings
from recipes.reproduce.states import JOB_ID, SLURM_TIMEOUT
from recipes.storage.migrations.history import has_runs_with

SIMULATED = "trainer=simulated"

REQUEUE = ("--signal=USR1@120", "--requeue", "--open-mode=append")
"""Options of sbatch with which a run saves two minutes before its time limit, and continues. Later options win."""


@dataclass(frozen=True)
class Local:
    """Trains on this machine, with the processes that the experiment's trainer configures.

    Attributes:
        overrides: config overrides that change the number of processes.
    """

    overrides: tuple[str, ...] = ()

    def command(self, job: Job) -> list[str]:
        """Return the command for a job that already has the launcher's overrides."""
        return [*PYTHON, *job.train()]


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
        return (SIMULATED, f"trainer.workers={self.workers}")

    def command(self, job: Job) -> list[str]:
        """Return the command for a job."""
        return [*PYTHON, *job.train()]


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
        return [*PYTHON, "-m", "torch.distributed.run", *size, *rendezvous, "--no-python", *PYTHON, *job.train()]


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
        log = ["--output", str(job.folder).replace("%", "%%") + "/slurm-%j.log", "--job-name", job.name]
        # In some SLURM versions from 22.05 on, srun does not inherit --cpus-per-task from sbatch.
        cpus = "${SLURM_CPUS_PER_TASK:+--cpus-per-task=$SLURM_CPUS_PER_TASK}"
        workers = f"srun --kill-on-bad-exit=1 {cpus} {shlex.join([*PYTHON, *job.train()])}"
        return ["sbatch", "--parsable", *self._resources(job), *REQUEUE, *log, *self.options, "--wrap", workers]

    def _resources(self, job: Job) -> list[str]:
        """Return the job's size, and the GPUs and CPUs unless the user requests them. SLURM grants no GPU."""
        needed, given = resources(resolved(composed(job))), requested_by_user(self.options)
        if problem := too_few_gpus(self.options, needed):
            warnings.warn(problem, stacklevel=1)
        options = [f"--nodes={needed['nodes']}", f"--ntasks-per-node={needed['tasks_per_node']}"]
        if needed["gpus_per_node"] and "gpus_per_node" not in given:
            options.append(f"--gpus-per-node={needed['gpus_per_node']}")
        if "cpus_per_task" not in given:
            options.append(f"--cpus-per-task={needed['cpus_per_task']}")
        return options


Launcher = Local | Simulated | Torchrun | Slurm


def fitted(overrides: Sequence[str], given: Sequence[str], folder: Path) -> tuple[str, ...]:
    """Adapt a launcher's overrides to a row, so that a trainer file of the user's choice keeps its settings.

    With the built-in file, a simulated run also gets :func:`~recipes.reproduce.on_gpu.fast_settings`.

    Args:
        overrides: the launcher's overrides, which assume a built-in trainer file.
        given: the overrides of the row and of the command line.
        folder: the row's folder. If its runs have the launcher's overrides as they are, further ones do too.
    """
    own, _ = config_options(given)
    config = compose_train([word for word in given if not word.startswith("trainer.")])  # which may need SIMULATED
    choice = config.hydra.runtime.choices.trainer
    is_own = own is not None and any(Path(own, "trainer", f"{name}.yaml").is_file() for name in (choice, "cpu"))
    is_chosen = choice not in ("cpu", "paper") or any(word.startswith("trainer=") for word in given)
    is_built_in = choice == "simulated" or not (is_own or is_chosen)
    if SIMULATED in overrides and (is_built_in or has_runs_with(SIMULATED, folder)):
        return *overrides, *fast_settings((*given, *overrides), folder)
    existing = tuple(f"trainer.{key}=" for key in config.trainer)
    return tuple(word if word.startswith(existing) else f"++{word}" for word in overrides if word != SIMULATED)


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
    if dry_run:
        print(shlex.join(command), flush=True)
        return True
    job.folder.mkdir(parents=True, exist_ok=True)  # SLURM does not create its log's folder
    export_recipes()
    if isinstance(launcher, Slurm):
        return _submit(job, command)
    return subprocess.run(command, check=False).returncode == 0


def _submit(job: Job, command: list[str]) -> bool:
    """Run sbatch, keep the job's id in the run's folder, and return whether the job was queued."""
    waits = "--wait" in command or "-W" in command  # then the job's time limit bounds the wait
    try:
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=None if waits else SLURM_TIMEOUT)
    except FileNotFoundError:
        sys.exit(
            "sbatch is not installed here. Run the command on the cluster's login node, or choose another --launch."
        )
    except subprocess.TimeoutExpired:
        sys.exit(f"sbatch did not answer in {SLURM_TIMEOUT} s. Cancel {job.name} if squeue lists it, and try again.")
    if done.returncode == 0 and done.stdout.split():  # --test-only prints no id
        job_id = done.stdout.split()[-1]
        (job.folder / JOB_ID).write_text(f"{job_id}\n")
        print(f"# {job.name}: queued as job {job_id}", flush=True)
    return done.returncode == 0
