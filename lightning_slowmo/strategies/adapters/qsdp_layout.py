"""The layout of FSDP2's flat communication buffers, and which of their shards QSDP may quantize.

FSDP2 gives a custom collective only the buffer. The layout therefore comes from FSDP2's internals.

Patches FSDP2's ``foreach_reduce`` for good once QSDP is used, since only its arguments tell which gradients a buffer
has.
"""

from collections.abc import Iterable, Sequence
from functools import cache, wraps
from typing import Any, NamedTuple

import torch
from torch import nn

from lightning_slowmo.compression.base import FLOATS

STANDARD_LAYERS = (
    *(f"torch.nn.modules.{name}" for name in ("linear", "conv", "sparse", "activation", "rnn")),
    "transformers.pytorch_utils",  # GPT-2's Conv1D
)
"""The Python modules whose layers are known to read their weights as numbers."""


class Shard(NamedTuple):
    """One tensor in one rank's part of a buffer.

    Attributes:
        length: the number of the buffer's elements that it takes, with padding.
        quantized: whether it may be quantized.
        dtype: the tensor's dtype; None for the buffer's. FSDP2 gathers mixed dtypes in a buffer of bytes.
    """

    length: int
    quantized: bool
    dtype: torch.dtype | None = None


def parameter_groups(model: nn.Module) -> dict[Any, Any]:
    """Return the ``FSDPParamGroup`` of each ``fully_shard`` module that has parameters of its own.

    Raises:
        ValueError: if a module has several groups, for which FSDP2 accepts no custom collectives.
    """
    groups = {}
    module: Any
    for name, module in model.named_modules():
        if not hasattr(module, "set_custom_all_gather"):
            continue
        state = module._get_fsdp_state()
        if len(getattr(state, "_fsdp_param_groups", ())) > 1:
            raise ValueError(
                f"QSDP does not support {name or type(model).__name__}, whose shard_placement_fn returns several "
                "meshes: call fully_shard once for the layers of each mesh."
            )
        if state._fsdp_param_group:
            groups[module] = state._fsdp_param_group
    return groups


def shard_groups(groups: Iterable[Any]) -> dict[Any, torch.device]:
    """Return the process groups over which ``FSDPParamGroup`` objects are sharded, and the device of each."""
    return {g.mesh_info.shard_process_group: g.device for g in groups if hasattr(g.mesh_info, "shard_process_group")}


def weight_shards(parameters: Sequence[Any], buffer: torch.Tensor) -> list[Shard]:
    """Return the layout of the input of the all-gather that FSDP2 is launching for these ``FSDPParam`` objects."""
    # With reshard_after_forward=N, the backward pass gathers the forward pass's weights, which are already rounded.
    if parameters[0].sharded_state.name == "SHARDED_POST_FORWARD" or not any(map(_rounds_weight, parameters)):
        return [Shard(len(buffer), False)]
    shards = []
    for p in parameters:
        if _has_own_format(p):
            shards.append(Shard(sum(t.nbytes for t in p.all_gather_inputs) // buffer.itemsize, False))
        else:
            dtype = p.param_dtype or p.orig_dtype
            length = p.padded_sharded_param_size.numel() * dtype.itemsize // buffer.itemsize
            shards.append(Shard(length, _rounds_weight(p), dtype))
    return shards


def gradient_shards(parameters: Sequence[Any]) -> list[Shard]:
    """Return the layout of the output of a reduce-scatter, given the ``FSDPParam`` objects that are in it."""
    return [Shard(p.padded_sharded_param_size.numel(), _is_matrix(p)) for p in parameters]


@cache
def report_gradient_shards(collective: type[Any]) -> None:
    """Make FSDP2 set the attribute ``shards`` of each reduce-scatter of this class before calling it.

    Which gradients a buffer has, and in which order, changes between backward passes and between torch's versions. Only
    the arguments of ``foreach_reduce`` show it, so that function is wrapped. Other collectives are not affected.
    """
    from torch.distributed.fsdp._fully_shard import _fsdp_param_group

    foreach_reduce = _fsdp_param_group.foreach_reduce

    @wraps(foreach_reduce)
    def reporting(fsdp_params: list[Any], *args: Any, **kwargs: Any) -> Any:
        for argument in (*args, *kwargs.values()):
            if isinstance(argument, collective):
                argument.shards = gradient_shards(fsdp_params)
        return foreach_reduce(fsdp_params, *args, **kwargs)

    _fsdp_param_group.foreach_reduce = reporting


def _is_matrix(p: Any) -> bool:
    """Return whether a parameter has floats in two or more dimensions, and is neither a norm's nor a bias."""
    if isinstance(p._module_info.module, nn.LayerNorm | nn.RMSNorm) or p._module_info.param_name == "bias":
        return False
    return p.sharded_param.dim() > 1 and p.orig_dtype in FLOATS


def _has_own_format(p: Any) -> bool:
    """Return whether a parameter is a tensor subclass that chooses what is gathered, as torchao's NF4 and float8 do."""
    return hasattr(p._sharded_local_tensor, "fsdp_pre_all_gather")


def _rounds_weight(p: Any) -> bool:
    """Return whether a parameter is a matrix of numbers.

    For QLoRA, bitsandbytes packs 4-bit codes into a column of floats, and other libraries into a matrix. Nothing marks
    such a tensor once it is sharded, so a custom layer's frozen weights and columns are never rounded.
    """
    if not _is_matrix(p) or _has_own_format(p):
        return False
    if type(p._module_info.module).forward.__module__ in STANDARD_LAYERS:
        return True
    return p.sharded_param.requires_grad and p.sharded_param.shape[1:] != (1,)
