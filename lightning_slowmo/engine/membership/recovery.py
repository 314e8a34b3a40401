"""Recovery of fixed workers when the parameters of some have become NaN or infinite."""

import warnings

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import buckets, wait_for
from lightning_slowmo.communication.equal_tensors import differing_tensors
from lightning_slowmo.communication.workers import SyncError
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.tensors.state import same_shape_tensors
from lightning_slowmo.runtime.inner_state import reset_state


def recover(replica: Replica, finite: Tensor, skip: bool) -> None:
    """Collective: reset all workers to the average of the workers whose parameters are finite.

    Args:
        replica: this worker's state.
        finite: for each process, whether its parameters are finite.
        skip: whether the user has allowed training to continue.

    Raises:
        SyncError: on all workers, unless ``skip`` is set and a finite worker with a positive weight is left.
    """
    workers, ranks = replica.workers, ", ".join(str(rank) for rank, ok in enumerate(finite.tolist()) if not ok)
    text = f"The parameters of rank {ranks} have become NaN or infinite."
    processes = workers.gather_objects((workers.rank, workers.share))  # a worker may have several
    diverged = {worker for (worker, _), ok in zip(processes, finite, strict=True) if not ok}
    shares = {worker: share for worker, share in processes if worker not in diverged and share}
    if not shares:
        raise SyncError(f"{text} Lower the learning rate, or look for a mistake in the loss.")
    if not skip:
        raise SyncError(f"{text} Lower the learning rate, or continue without that worker: on_nonfinite='skip'.")
    warnings.warn(f"{text} All workers continue from the average of the others.", stacklevel=2)
    ok = workers.rank not in diverged
    for runtime in replica.runtimes:
        for bucket in buckets(runtime.trained_groups()):
            x = bucket.read() if ok else torch.zeros_like(bucket.read())
            bucket.write(wait_for(workers.mean(x)) * (workers.size / sum(shares.values())))
        if not ok:
            reset_state(runtime.optimizer, runtime.held_parameters())
        runtime.restart()
    # Batch-norm statistics are NaN too: diverged workers copy all other tensors from the first finite worker.
    source = min(shares)
    others = same_shape_tensors(workers, replica.module, exclude=set(replica.parameters()))
    for bucket in buckets([differing_tensors(workers, [t for t in others if t.is_floating_point()])]):
        x = bucket.read()
        x = wait_for(workers.mean(x if workers.rank == source else torch.zeros_like(x)))
        if not ok:
            bucket.write(x.mul_(workers.size / shares[source]))
