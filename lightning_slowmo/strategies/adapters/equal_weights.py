"""Keeps the weights that all ranks already have off the link, where torch would broadcast them from rank 0.

Patches two private functions of torch while a model is wrapped in DDP, set up for an evaluation, or loaded from a
single file into shards. Neither Accelerate nor Lightning has an option for all of these. Without the functions, torch
sends everything, to the same result.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_warn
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
from lightning_slowmo.strategies.adapters.ddp_constructor import SKIPPED
from lightning_slowmo.strategies.lightning.lightning_patches import Patches


def complete_constructor(wrapper: DistributedDataParallel) -> None:
    """Collective: compare the parameters and copy the buffers, once, if ``init_sync=False`` has skipped that.

    Raises:
        SyncError: if the ranks' gradients would not match in DDP's buckets.
    """
    group, skipped, SKIPPED[wrapper] = wrapper.process_group, SKIPPED.get(wrapper), "nothing"
    if skipped == "nothing":
        return
    parameters = _of_ddp(wrapper, wrapper.module.named_parameters())
    buffers = [*filter(_is_dense, _of_ddp(wrapper, wrapper.module.named_buffers()))]
    _require_equal(group, "shapes or dtypes", [(p.shape, p.dtype) for p in parameters], wrapper.device)
    _require_equal(group, "values of requires_grad", [p.requires_grad for p in parameters], wrapper.device)
    _require_equal(group, "strides", [p.stride() for p in parameters if p.requires_grad], wrapper.device)
    if wrapper.broadcast_buffers or skipped == "parameters and buffers":
        _equalize(group, buffers)
    elif skipped is None and _other_rank(group, checksums(buffers).tolist(), wrapper.device):
        rank_zero_warn(
            "The ranks have different buffers, and keep them. To start from rank 0's, pass forward_sync_buffers=False "
            "and init_sync=True to DDP, or import lightning_slowmo before you wrap the model."
        )


def equalize_parameters(wrapper: DistributedDataParallel) -> None:
    """Collective: do what DDP's constructor has skipped, and copy the parameters that differ from the first rank."""
    complete_constructor(wrapper)
    _equalize(wrapper.process_group, _of_ddp(wrapper, wrapper.module.named_parameters()))


def _of_ddp(wrapper: DistributedDataParallel, named: Iterable[tuple[str, Tensor]]) -> list[Tensor]:
    return [t for name, t in named if name not in wrapper.parameters_to_ignore]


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
    with patches:
        yield


def _equalize(group: Any, tensors: Sequence[Tensor]) -> None:
    """Collective: overwrite the tensors that differ with those of a group's first rank.

    Raises:
        SyncError: if the ranks have other shapes or dtypes.
    """
    if tensors:
        _require_equal(group, "shapes or dtypes", [(t.shape, t.dtype) for t in tensors], tensors[0].device)
        with borrowing(group):
            broadcast_if_different(Workers(group), tensors)


def _require_equal(group: Any, what: str, value: Any, device: torch.device) -> None:
    """Collective: raise a SyncError unless all ranks of a group have the same description of their tensors."""
    if rank := _other_rank(group, value, device):
        first, other = dist.get_global_rank(group, 0), dist.get_global_rank(group, rank)
        raise SyncError(
            f"The model's tensors have other {what} on rank {other} than on rank {first}. Build the same model on all "
            "ranks."
        )


def _other_rank(group: Any, value: Any, device: torch.device) -> int:
    """Collective: return the first rank of a group whose value differs from its first rank's; 0 if there is none."""
    with borrowing(group):
        digests = wait_for(Workers(group).all_gather(torch.tensor(_digest(value), device=device))).tolist()
    return next((rank for rank, other in enumerate(digests) if other != digests[0]), 0)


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
