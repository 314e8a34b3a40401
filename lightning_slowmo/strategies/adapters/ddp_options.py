"""The options of DDPStrategy and DistributedDataParallel, where DDP does not average gradients between workers.

The options for buffers apply between workers, too. Those that are not refused only tune DDP's all-reduce: they take
effect within a worker of several processes, and are irrelevant otherwise.
"""

from collections.abc import Callable, Mapping
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.nn import Module, Parameter, SyncBatchNorm
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.runtime.model_tensors import shared_buffers, shared_tensors
from lightning_slowmo.runtime.signatures import signature

WITHIN_A_WORKER = {
    "ddp_comm_hook ddp_comm_state ddp_comm_wrapper": "Use compressor=..., or processes_per_worker for DDP within nodes",
    "delay_all_reduce_named_params param_to_hook_all_reduce": "Remove it: it delays an all-reduce of every step",
}
"""Options that need DDP's all-reduce, and so a worker of several processes, with the advice for other workers."""

REFUSED = {
    "model_averaging_period": "Use LocalSGD(sync_every=PostLocal(start=..., every=...))",
    "process_group device_mesh": "Use processes_per_worker, or local_steps(workers=Workers(group, gloo_group))",
    "module device_ids": "Remove it: Lightning sets it",
    "mixed_precision": "Use precision='bf16-mixed', or torch.autocast",
}
"""Options that never apply, with the advice."""

DDP_OPTIONS = {*signature(DistributedDataParallel).parameters, *" ".join(WITHIN_A_WORKER | REFUSED).split()}

DDP_OPTION_TYPES: dict[str, Any] = dict.fromkeys(DDP_OPTIONS, Any)
"""The types with which a command line parses the options. It imports the two functions by their names."""
DDP_OPTION_TYPES |= dict.fromkeys(("ddp_comm_hook", "ddp_comm_wrapper"), Callable | None)


def check_ddp_options(options: Mapping[str, Any], hierarchical: bool) -> None:
    """Raise ValueError if an option cannot take effect. ``hierarchical`` workers may have several processes."""
    for names, advice in (REFUSED if hierarchical else REFUSED | WITHIN_A_WORKER).items():
        if name := next((name for name in names.split() if options.get(name) is not None), None):
            raise ValueError(f"DDP's option {name} is not supported between workers that take local steps. {advice}.")


def refuse_sync_batchnorm(module: Module, advice: str) -> None:
    """Raise ValueError if ``sync_batchnorm=True``, which cannot take effect, would convert a layer of this module."""
    if any(isinstance(part, _BatchNorm) and not isinstance(part, SyncBatchNorm) for part in module.modules()):
        raise ValueError(
            "sync_batchnorm=True cannot take effect between workers that take local steps. Remove it, so that each "
            f"worker normalizes its own batches, or {advice}."
        )


def options_of(wrapper: DistributedDataParallel, all_processes: bool) -> dict[str, Any]:
    """Return the options of a wrapper that matter between workers, which may be ``all_processes``."""
    options = {
        name: vars(wrapper).get(name) for name in ("broadcast_buffers", "forward_sync_buffers", "mixed_precision")
    }
    subgroup = all_processes and wrapper.process_group.size() < dist.get_world_size()
    return options | {
        "process_group": subgroup or None,
        "delay_all_reduce_named_params": wrapper._delay_all_reduce_params or None,
    }


def syncs_buffers(options: Mapping[str, Any]) -> bool:
    """Return whether DDP with these options broadcasts buffers during training. DDP has two names for the option."""
    flags = options.get("forward_sync_buffers"), options.get("broadcast_buffers")
    return next((flag for flag in flags if flag is not None), True)


def initial_tensors(module: Module, options: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the tensors that DDP with these options broadcasts before training."""
    if options.get("forward_sync_buffers") is False:
        return shared_tensors(module) | shared_buffers(module)
    return {name: t for name, t in shared_tensors(module).items() if isinstance(t, Parameter) or syncs_buffers(options)}
