"""Registers the quantized all-reduce with a model of DDP or of FSDP2, in a plain loop and for the strategies.

Patches a DDP wrapper's ``bucket_bytes_cap`` for good, since ``torch.compile`` would cut its graph at the hook's small
buckets.
"""

from collections.abc import Hashable

from torch.distributed.device_mesh import DeviceMesh
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.costs.model import DDP_BUCKET
from lightning_slowmo.quantized.ddp_hook import QuantizedHook, quantized_all_reduce
from lightning_slowmo.quantized.fsdp_hook import QuantizedFSDPHook, hooks_of
from lightning_slowmo.runtime.settings import as_preset, overridden
from lightning_slowmo.strategies.adapters.ddp_wrappers import wrappers_in
from lightning_slowmo.strategies.adapters.equal_weights import equalize_parameters
from lightning_slowmo.strategies.adapters.quantized_options import check_mode


def quantized_with(bits: int | None, seed: int | None, error_feedback: bool | None) -> Quantized:
    """Return the preset ``"quantized"`` with the settings that the user has passed, which a resume keeps."""
    given = {"bits": bits, "seed": seed, "error_feedback": error_feedback}
    keywords = {name: value for name, value in given.items() if value is not None}
    return overridden(as_preset(Quantized(), "quantized"), keywords)


def register_quantized_hook(
    model: Module,
    bits: int | None = None,
    seed: int | None = None,
    *,
    node: Hashable = None,
    error_feedback: bool | None = None,
) -> QuantizedHook:
    """Collective: let DDP all-reduce its gradients in 2 to 8 bits, and return the hook's state.

    DDP can be given ``init_sync=False``: this compares the models, and copies what differs from the first rank. The
    hook finds the model's optimizers in the first backward pass, and chooses its precision for them.

    Args:
        model: the DDP model, on a CPU or a CUDA GPU, or a wrapper of it from ``torch.compile``, Accelerate, Fabric or
            Ray Train. On GPUs, give DDP a ``bucket_cap_mb`` of about a tenth of the gradients, between 16 and 64.
            On CPUs, give it a thirtieth, between 0.5 and 4.
        bits: the bits per element: 2, 4 or 8. With None, here and for ``error_feedback``, the optimizer decides, as
            :class:`Quantized` describes. In a resumed run, None is the saved value, also for ``seed``, but
            not for 2 bits.
        seed: the seed of the rounding.
        node: a name or number that the processes behind one slow link share, such as a site's. By default it is the
            hostname, together with the node's rank if torchrun or ``NODE_RANK`` gives one.
        error_feedback: whether to use error feedback instead of stochastic rounding.

    Raises:
        ValueError: if an argument, the device or a mode of DDP is not supported.
        RuntimeError: if the model has a communication hook already.
        SyncError: if the ranks have different models, bits, seeds or kinds of rounding.

    Example::

        model = DistributedDataParallel(model, init_sync=False)
        lightning_slowmo.register_quantized_hook(model)
    """
    ddp, config = _ddp_in(model), quantized_with(bits, seed, error_feedback)
    check_mode(ddp)
    equalize_parameters(ddp)
    hook = _hook_in(ddp)
    if hook is not None and hook._closed:  # DDP can neither remove nor replace a hook
        del hook._time_split
        hook._open(ddp, config, node)
        return hook
    if hasattr(ddp, "logger") and (other := ddp._get_ddp_logging_data().get("comm_hook")):
        raise RuntimeError(f"DDP takes one communication hook, and this model has {other} already: remove one of them.")
    hook = QuantizedHook(ddp, config, node)
    ddp.register_comm_hook(hook, quantized_all_reduce)
    # torch.compile cuts its graph by this attribute, and a cut within a no_grad block can lose gradients. So the small
    # buckets that suit the hook must not add cuts. DDP's reducer keeps the size that it has.
    ddp.bucket_bytes_cap = max(ddp.bucket_bytes_cap, DDP_BUCKET)
    return hook


def _ddp_in(model: Module) -> DistributedDataParallel:
    """Return the DDP model that a model is or wraps.

    Raises:
        ValueError: unless there is exactly one.
    """
    if isinstance(model, DistributedDataParallel):
        return model
    name, found = type(model).__name__, wrappers_in([model]) if isinstance(model, Module) else []
    if not found:
        raise ValueError(
            f"A communication hook needs DDP: pass DistributedDataParallel({name}(...)). Accelerate and Ray Train "
            "add that wrapper only if there are several processes."
        )
    if len(found) > 1:
        raise ValueError(f"{name} contains {len(found)} DDP models: register a hook on each of them.")
    return found[0]


def _hook_in(model: Module) -> QuantizedHook | None:
    """Return the hook of the DDP model that a model is or wraps; None if it has none."""
    states = [state for ddp in wrappers_in([model]) for _, state in getattr(ddp, "_comm_hooks", ())]
    return next((state for state in reversed(states) if isinstance(state, QuantizedHook)), None)


def register_quantized_fsdp_hook(
    model: Module,
    mesh: DeviceMesh | None = None,
    bits: int | None = None,
    seed: int | None = None,
    *,
    allow_divergence: bool = False,
    error_feedback: bool | None = None,
) -> QuantizedFSDPHook:
    """Collective: all-reduce the gradients of an FSDP2 model between its replicas in 2 to 8 bits, during ``backward``.

    All workers start from worker 0's weights, also from trained ones that are set before the first forward pass.
    Samples of the parameters are compared every 100 steps, and ``backward`` raises a SyncError if they have diverged.

    The hook finds the model's optimizers in the first backward pass, and chooses its precision for them.

    Args:
        model: a model on a CPU or a CUDA GPU, sharded over a (workers, shards) mesh, or within each worker.
        mesh: needed only if the model is sharded within each worker: the mesh that hybrid sharding would use. A third
            dimension is for tensor parallelism, whose ranks get the same data.
        bits: the bits per element: 2, 4 or 8. With None, here and for ``error_feedback``, the optimizer decides, as
            :class:`Quantized` describes. In a resumed run, None is the saved value, also for ``seed``, but
            not for 2 bits.
        seed: the seed of the rounding.
        allow_divergence: whether replicas may differ. They then keep weights that are set after this call, and a
            divergence is a warning.
        error_feedback: whether to use error feedback instead of stochastic rounding.

    Raises:
        ValueError: if an argument or a parameter is not supported, or the model has no replicas, or a hook already.
        SyncError: if the ranks have different models, bits, seeds or kinds of rounding.

    Example::

        fully_shard(model, mesh=init_device_mesh("cuda", (nodes, 8), mesh_dim_names=("replicate", "shard")))
        lightning_slowmo.register_quantized_fsdp_hook(model)
    """
    if hooks_of(model):
        raise ValueError(f"{type(model).__name__} has a quantized all-reduce already: register only one.")
    return QuantizedFSDPHook(model, mesh, quantized_with(bits, seed, error_feedback), allow_divergence=allow_divergence)
