"""Keeps the weights that all ranks already have off the link, where torch would broadcast them from rank 0.

Patches two private functions of torch while a model is wrapped in DDP, set up for an evaluation, or loaded from a
single file into shards. Neither Accelerate nor Lightning has an option for all of these. Without the functions, torch
sends everything, to the same result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import _state_dict_utils, utils
from torch.distributed.checkpoint import state_dict
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.communication.buckets import wait_for
from lightning_slowmo.communication.checksums import _digest, checksums
from lightning_slowmo.communication.equal_tensors import broadcast_if_different
from lightning_slowmo.communication.user_collectives import borrowing
from lightning_slowmo.communication.workers import SyncError, Workers
from lightning_slowmo.strategies.lightning.lightning_patches import Patches


def equalize_parameters(wrapper: DistributedDataParallel) -> None:
    """Collective: copy the parameters that differ from the wrapper's first rank, as ``init_sync=False`` may leave them.

    DDP broadcasts the buffers in its forward pass.
    """
    named = wrapper.module.named_parameters()
    _equalize(wrapper.process_group, [p for name, p in named if name not in wrapper.parameters_to_ignore])


@contextmanager
def sending_only_differences() -> Iterator[None]:
    """In this context, torch's broadcasts of a model leave out the tensors that are equal on all ranks."""
    patches = Patches()
    for module, name, replacement in (
        (utils, "_sync_params_and_buffers", _sync_tensors),
        (state_dict, "_broadcast_state_dict", _load_state),
    ):
        original = getattr(module, name, None)
        if original is not None and not isinstance(original, partial):  # else an enclosing context has replaced it
            patches.set(module, name, partial(replacement, original))
    try:
        yield
    finally:
        patches.undo()


def _equalize(group: Any, tensors: Sequence[Tensor]) -> None:
    """Collective: overwrite the tensors that differ with those of a group's first rank.

    Raises:
        SyncError: if the ranks have other shapes or dtypes.
    """
    if not tensors:
        return
    workers, layout = Workers(group), _digest([(t.shape, t.dtype) for t in tensors])
    with borrowing(group):
        layouts = wait_for(workers.all_gather(torch.tensor(layout, device=tensors[0].device))).tolist()
        if rank := next((rank for rank, other in enumerate(layouts) if other != layouts[0]), None):
            first, other = dist.get_global_rank(group, 0), dist.get_global_rank(group, rank)
            raise SyncError(
                f"The model's tensors have other shapes or dtypes on rank {other} than on rank {first}. Build the same "
                "model on all ranks."
            )
        broadcast_if_different(workers, tensors)


def _is_dense(value: Any) -> bool:
    return isinstance(value, Tensor) and value.layout is torch.strided and not (value.is_quantized or value.is_meta)


def _sync_tensors(broadcast: Callable[..., None], group: Any, tensors: list[Tensor], size: int, source: int) -> None:
    """Collective: do what DDP's first broadcast does, which remains for the tensors that have no checksum."""
    _equalize(group, [t for t in tensors if source == 0 and _is_dense(t)])
    broadcast(group, [t for t in tensors if source != 0 or not _is_dense(t)], size, source)


def _load_state(
    broadcast: Callable[..., None], whole: dict[str, Any], local: dict[str, Any], device: torch.device, **options: Any
) -> None:
    """Collective: fill a local state with its parts of rank 0's whole one. Equal entries come from this rank's own."""
    tensors = {key: x for key, x in whole.items() if _is_dense(x) and x.dim() and key in local}
    sums = checksums(tensors.values()).tolist()
    own = {key: (x.shape, x.dtype, total) for (key, x), total in zip(tensors.items(), sums, strict=True)}
    rows: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(rows, own)
    loaded: dict[str, Any] = {}
    for key in (key for key in own if all(row.get(key) == own[key] for row in rows)):
        x = tensors[key].detach().to(device)
        loaded[key] = (local[key], x) if isinstance(local[key], DTensor) else x
        _state_dict_utils._distribute_tensors(loaded, [key], device)
    broadcast({key: value for key, value in whole.items() if key not in loaded}, local, device, **options)
    local.update(loaded)
