"""What workers do when the parameters of some have become NaN or infinite."""

from __future__ import annotations

import warnings
from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_slowmo.algorithms.base import Running
from lightning_slowmo.communication.buckets import buckets, trainable
from lightning_slowmo.communication.workers import SyncError, Workers
from lightning_slowmo.engine.averaged_model import AveragedModel


def recover(healthy: Tensor, workers: Workers, runtimes: Sequence[Running], agreed: AveragedModel, skip: bool) -> None:
    """Go on from the mean of those whose parameters are finite. All workers must call this.

    Args:
        healthy: for each process, whether its parameters are finite.
        workers: who takes part.
        runtimes: what runs on each optimizer.
        agreed: what the workers agree on.
        skip: whether the others are to go on.

    Raises:
        SyncError: on all workers, if they are not, or nobody is left who counts in a mean.
    """
    ranks = ", ".join(str(rank) for rank, well in enumerate(healthy.tolist()) if not well)
    text = f"The parameters of rank {ranks} have become NaN or infinite."
    of_processes = workers.gather_objects((workers.rank, workers.share))  # several may be one worker
    ill = {worker for (worker, _), well in zip(of_processes, healthy, strict=True) if not well}
    shares = {worker: share for worker, share in of_processes if worker not in ill and share}
    if not shares:
        raise SyncError(f"{text} Lower the learning rate, or look for a mistake in the loss.")
    if not skip:
        raise SyncError(f"{text} Lower the learning rate, or go on without that worker: on_nonfinite='skip'.")
    warnings.warn(f"{text} All workers go on from the mean of the others.", stacklevel=2)
    own = workers.rank not in ill
    for runtime in runtimes:
        for bucket in buckets(trainable(runtime.optimizer)):
            x = bucket.read() if own else torch.zeros_like(bucket.read())
            bucket.write(workers.mean(x)() * (workers.size / sum(shares.values())))
        if not own:
            runtime.optimizer.state.clear()
        runtime.restart()
    # Statistics of batch norm have become NaN, too: those who are ill take all else from the first who is well.
    first = min(shares)
    others = agreed.alike({p for runtime in runtimes for group in trainable(runtime.optimizer) for p in group})
    for bucket in buckets([[t for t in others if t.is_floating_point()]]):
        x = bucket.read()
        x = workers.mean(x if workers.rank == first else torch.zeros_like(x))()
        if not own:
            bucket.write(x.mul_(workers.size / shares[first]))
