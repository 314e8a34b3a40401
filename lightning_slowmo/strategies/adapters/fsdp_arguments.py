"""Refuses the arguments of Lightning's ``FSDPStrategy`` and of FSDP1, each with its counterpart in FSDP2."""

from collections.abc import Callable
from functools import wraps
from typing import Any, cast

COUNTERPARTS = {
    "auto_wrap_policy": "call fully_shard on each block",
    "activation_checkpointing": "wrap each block in checkpoint_wrapper before fully_shard",
    "activation_checkpointing_policy": "wrap each block in checkpoint_wrapper before fully_shard",
    "mixed_precision": "give fully_shard mp_policy=MixedPrecisionPolicy(...)",
    "cpu_offload": "give fully_shard offload_policy=CPUOffloadPolicy()",
    "sharding_strategy": "remove it, as each node has one replica; SHARD_GRAD_OP is reshard_after_forward=False",
    "device_mesh": "pass workers=, the number of replicas",
    "state_dict_type": "pass save_distributed_checkpoint=False for one file, or True for shards",
    "ignored_modules": "give fully_shard ignored_params=",
    "ignored_states": "give fully_shard ignored_params=",
    "param_init_fn": "give each module on the meta device a method reset_parameters",
    "sync_module_states": "remove it, as all workers start from worker 0's weights",
    "use_orig_params": "remove it, as FSDP2 keeps the original parameters",
    "limit_all_gathers": "remove it, as FSDP2 limits them by itself",
    "forward_prefetch": "call set_modules_to_forward_prefetch on the sharded modules",
    "backward_prefetch": "call set_modules_to_backward_prefetch on the sharded modules",
}


def refusing_fsdp1_arguments[Constructor: Callable[..., None]](constructor: Constructor) -> Constructor:
    """Let a strategy's constructor raise a TypeError that says what replaces an argument of FSDP1."""

    @wraps(constructor)
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        if name := next((name for name in kwargs if name in COUNTERPARTS), None):
            raise TypeError(
                f"{name} is an argument of FSDP1, but {type(self).__name__} trains a model that you shard with FSDP2: "
                f'{COUNTERPARTS[name]}. See "Coming from FSDPStrategy" in docs/how-to/sharding.md.'
            )
        constructor(self, *args, **kwargs)

    return cast(Constructor, __init__)
