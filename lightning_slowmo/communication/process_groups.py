"""Settings and errors of the process groups that workers use."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Literal

TIMEOUT = timedelta(minutes=30)
"""How long a worker waits for the others by default."""

NCCL_SETTINGS = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",  # the waiting process raises the error; torch's watchdog does not kill it
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",  # no flight-recorder dump, for which torch would wait several minutes
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "250",
}

TORCHRUN_DEFAULTS = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}
"""Values that torchrun sets in every process, and that therefore do not count as the user's choice."""


class SyncError(RuntimeError):
    """The workers could not communicate, or their models or settings do not match."""


@contextmanager
def nccl_settings(*names: str) -> Iterator[None]:
    """Set the named :data:`NCCL_SETTINGS`, or all, while process groups are created. The user's own values stay."""
    before = {name: os.environ.get(name) for name in names or NCCL_SETTINGS}
    defaults = TORCHRUN_DEFAULTS if "TORCHELASTIC_RUN_ID" in os.environ else {}
    replaced = {name: value for name, value in before.items() if value in (None, defaults.get(name))}
    os.environ.update({name: NCCL_SETTINGS[name] for name in replaced})
    try:
        yield
    finally:
        for name, value in replaced.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def ranks_by_worker(machines: Sequence[float], per_worker: int | Literal["all"]) -> list[list[int]]:
    """Split each machine's ranks into workers, given the machine of each rank; launchers order ranks differently."""
    workers = []
    for machine in sorted(set(machines)):
        ranks = [rank for rank, other in enumerate(machines) if other == machine]
        size = len(ranks) if per_worker == "all" else per_worker
        if len(ranks) % size:
            raise ValueError(f"processes_per_worker={per_worker} does not divide a machine's {len(ranks)} processes.")
        workers += [ranks[start : start + size] for start in range(0, len(ranks), size)]
    if len({len(worker) for worker in workers}) > 1:
        raise ValueError(f"All machines must have as many processes, got {[len(worker) for worker in workers]}.")
    return workers
