"""A process pool for simulated runs, which avoids starting Python for each run."""

import gc
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing.sharedctypes import Synchronized

from tqdm import tqdm

from recipes.configuration.hydra_context import hydra_job
from recipes.configuration.machines import uses_gpus
from recipes.launching.jobs import Job, composed, with_hydra_section
from recipes.launching.preflight import checked
from recipes.tracking.logs import IN_TABLE


def train_all(jobs: Sequence[Job], processes: int | None = None) -> list[str]:
    """Train the unfinished jobs with simulated workers, and print one line for each.

    Args:
        jobs: the runs; each must simulate its workers.
        processes: number of runs in parallel, which are spread over the GPUs; None for one per GPU.

    Returns:
        Names of the failed jobs, whose tracebacks are in their logs.
    """
    wanted = [job for job in jobs if not job.done]
    failed = []
    gpus = visible_gpus() if wanted else []
    if gpus and not any(uses_gpus(composed(job).trainer) for job in wanted):
        gpus = []
    processes = processes or max(1, min(len(gpus), len(wanted)))
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(processes, context, _start_process, (os.getpid(), gpus, context.Value("i"))) as pool:
        futures = {pool.submit(_train, job, alone=processes == 1): job for job in wanted}
        try:
            finished = as_completed(futures)  # a single run at a time shows its own bar
            bar = tqdm(finished, "runs", len(futures), leave=False, smoothing=0, disable=processes == 1 or None)
            for number, future in enumerate(bar, start=len(jobs) - len(wanted) + 1):
                job, error = futures[future], future.result()
                failed += [job.name] if error else []
                tqdm.write(f"# {number}/{len(jobs)} {job.name}: {f'failed: {error}' if error else job.outcome}")
                sys.stdout.flush()
        except BaseException:  # Ctrl-C: running jobs get the signal too, and no new ones start
            pool.shutdown(wait=False, cancel_futures=True)
            raise
    return failed


def visible_gpus() -> list[str]:
    """Return the entry in ``CUDA_VISIBLE_DEVICES`` of each GPU that this process may use."""
    import torch

    count, listed = torch.cuda.device_count(), os.environ.get("CUDA_VISIBLE_DEVICES")
    return listed.split(",")[:count] if listed else [str(index) for index in range(count)]


def _start_process(parent: int, gpus: Sequence[str], started: Synchronized[int]) -> None:
    """Give a new process of the pool the next GPU, before it initializes CUDA."""
    _exit_with_parent(parent)
    if gpus:
        with started.get_lock():
            os.environ["CUDA_VISIBLE_DEVICES"] = gpus[started.value % len(gpus)]
            started.value += 1


def _exit_with_parent(parent: int) -> None:
    """Exit when the parent process is killed; this process would otherwise wait for work forever."""

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(1)
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


def _train(job: Job, alone: bool = False) -> str:
    """Train in this process, and return the message of a failure or an empty string.

    Args:
        job: the run.
        alone: whether no other run is in progress, so that this one may use all cores and show a progress bar.
    """
    import torch

    from recipes.training.job import run

    os.environ[IN_TABLE] = "1"
    if not alone:
        torch.set_num_threads(1)
    try:
        config = checked(composed(job))
        if not alone:
            config.trainer.enable_progress_bar = False
        with hydra_job(with_hydra_section(job)):
            run(config)
    except Exception as error:  # a failed run must not stop the others
        return f"{type(error).__name__}: {error}"
    finally:
        gc.collect()  # the replicas are in reference cycles
    return ""
