"""A process pool for simulated runs, which avoids starting Python for each run."""

from __future__ import annotations

import multiprocessing
import os
import threading
import time
import traceback
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed

from tqdm import tqdm

from recipes.reproduce.jobs import Job, composed


def train_all(jobs: Sequence[Job], processes: int) -> list[str]:
    """Train the unfinished jobs with simulated workers.

    Args:
        jobs: the runs; each must have ``trainer=simulated`` among its overrides.
        processes: number of runs in parallel.

    Returns:
        Names of the failed jobs, whose tracebacks have been printed.
    """
    wanted = [job for job in jobs if not job.done]
    failed = []
    with ProcessPoolExecutor(
        processes, multiprocessing.get_context("spawn"), _exit_with_parent, (os.getpid(),)
    ) as pool:
        futures = {pool.submit(_train, job): job for job in wanted}
        try:
            for future in tqdm(as_completed(futures), total=len(futures), desc="runs", smoothing=0):
                error = future.result()
                if error:
                    failed.append(futures[future].name)
                    tqdm.write(f"{futures[future].name} failed:\n{error}")
        except BaseException:  # Ctrl-C: running jobs get the signal too, and no new ones start
            pool.shutdown(wait=False, cancel_futures=True)
            raise
    return failed


def _exit_with_parent(parent: int) -> None:
    """Exit when the parent process is killed; this process would otherwise wait for work forever."""

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(1)
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


def _train(job: Job) -> str:
    """Train in this process, and return the traceback of a failure or an empty string."""
    import torch

    from recipes import config as configuration
    from recipes.job import run
    from recipes.simulated import resolved

    torch.set_num_threads(1)
    try:
        config = composed(job)
        configuration.check_names(config)
        config.trainer.enable_progress_bar = False
        config = resolved(config)
        configuration.check(config)
        run(config)
    except Exception:  # a failed run must not stop the others
        return traceback.format_exc()
    return ""
