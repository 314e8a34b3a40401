"""Groups the processes into workers, in a loop whose models are wrapped in DDP over all of them.

Patches the process group of each wrapper during training, so that it all-reduces only within its worker.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.communication.process_groups import this_machine
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.quantized.model_mesh import is_sharded
from lightning_slowmo.strategies.adapters.ddp_wrappers import outside_ddp, reset_reducer, wrappers_in
from lightning_slowmo.strategies.adapters.equal_weights import complete_constructor, equalize_parameters
from lightning_slowmo.strategies.lightning.lightning_patches import Patches


def form_workers(
    models: Sequence[Module], per_worker: int | Literal["all"], timeout: timedelta, device: torch.device, undo: Patches
) -> Workers:
    """Collective: return the workers, and confine each DDP wrapper to its worker until ``undo`` is closed.

    Raises:
        ValueError: if the processes of a worker would not average their gradients, or not only among themselves.
    """
    if per_worker == 1 or not dist.is_initialized() or dist.get_world_size() == 1:
        return Workers.from_world(timeout, device)
    wrappers = dict.fromkeys(wrappers_in(models))
    if not all(map(is_sharded, outside_ddp(models))):
        raise ValueError("processes_per_worker needs DDP within a worker: wrap each model in DistributedDataParallel.")
    if any(wrapper._comm_hooks for wrapper in wrappers):
        raise ValueError("With processes_per_worker, remove DDP's communication hook, which spans all workers.")
    machines: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(machines, this_machine())
    workers = Workers.from_world(timeout, device, per_node=per_worker, machine=machines.index(this_machine()))
    for wrapper in wrappers:
        complete_constructor(wrapper)
        wrapper._update_process_group(workers.node)
        undo.callback(_return_to_world, wrapper)
        equalize_parameters(wrapper)
    return workers


def _return_to_world(wrapper: DistributedDataParallel) -> None:
    wrapper._update_process_group(dist.group.WORLD)
    reset_reducer(wrapper)  # each worker has ordered the buckets by itself
