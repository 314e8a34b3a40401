"""Refuses the options and the modes of DDP that the quantized all-reduce cannot serve, each with its fix."""

from collections.abc import Mapping
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.checks import check
from lightning_slowmo.runtime.signatures import signature
from lightning_slowmo.strategies.adapters.ddp_options import DDP_OPTIONS
from lightning_slowmo.strategies.lightning.arguments import advice
from lightning_slowmo.strategies.lightning.command_line import setting_types
from lightning_slowmo.strategies.options import NAMES

OWN_HOOK_OPTIONS = "ddp_comm_state", "ddp_comm_hook", "ddp_comm_wrapper"

SETTINGS = ["bits", "seed", "error_feedback"]

COUNTERPARTS = {
    "processes_per_worker": "Each node is one worker already; to group the processes otherwise, pass node=.",
    "sync_timeout": "The all-reduce has the timeout of DDP's process group, which a strategy takes as timeout=.",
    "ddp_kwargs": "Pass DDP's options directly, such as find_unused_parameters=True.",
    "algorithm": "Pass bits=, seed= and error_feedback= directly.",
    "compressor": "Choose bits=4 or bits=8.",
}

MIXED_PRECISION = "DDP's option mixed_precision: use precision='bf16-mixed', or torch.autocast"


def settings_of(config: Quantized) -> dict[str, Any]:
    """Return a configuration as keyword arguments of the functions that register a hook."""
    return {name: getattr(config, name) for name in SETTINGS}


def arguments_of(*classes: Any) -> list[str]:
    """Return the named arguments of some classes' constructors."""
    parameters = [p for kind in classes for p in [*signature(kind.__init__).parameters.values()][1:]]
    return [*dict.fromkeys(p.name for p in parameters if p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL))]


def check_known(caller: str, options: Mapping[str, Any], known: list[str]) -> None:
    """Raise TypeError, with the nearest right option, unless each option is known or a setting of the algorithm."""
    for name, value in options.items():
        if name not in known + SETTINGS:
            raise TypeError(f"{caller} got an unexpected argument {name}={value!r}. {_advice(name, value, known)}")


def _advice(name: str, value: Any, known: list[str]) -> str:
    if name in COUNTERPARTS:
        return COUNTERPARTS[name]
    if name in NAMES or name in setting_types():
        return "It belongs to other strategies, such as 'lean'; 'quantized' all-reduces at every step, so remove it."
    if name in DDP_OPTIONS:
        return "It is set where the model is wrapped in DDP, so remove it here."
    return advice(Quantized(), SETTINGS, [each for each in known if each not in SETTINGS], name, value)


def check_node(node: Any) -> None:
    """Raise ValueError unless ``node`` is a value that processes can compare."""
    check("node", node, isinstance(node, str | int | tuple | None), "the name or the number of this machine or site")


def check_strategy_options(strategy: type, options: Mapping[str, Any]) -> None:
    """Check the options that a strategy passes on to its bases, which may include a user's, and to DDP.

    Raises:
        ValueError: if an option needs another communication hook.
        TypeError: if an option is unknown.
    """
    if given := [name for name in OWN_HOOK_OPTIONS if options.get(name) is not None]:
        raise ValueError(f"DDP takes one communication hook, and this strategy has its own: remove {given[0]}.")
    if options.get("mixed_precision") is not None:
        raise ValueError(f"The quantized all-reduce does not support {MIXED_PRECISION}.")
    of_ddp = [name for name in arguments_of(DistributedDataParallel) if name not in ("module", "device_ids")]
    check_known(strategy.__name__, options, arguments_of(*strategy.__mro__) + of_ddp)


def check_mode(ddp: DistributedDataParallel) -> None:
    """Raise ValueError if DDP is in a mode in which it does not pass its buckets to a user's hook."""
    if getattr(ddp, "_use_python_reducer", False):
        mode = "torch._dynamo.config.optimize_ddp='python_reducer': leave that setting at its default"
    elif getattr(ddp, "mixed_precision", None) is not None:
        mode = MIXED_PRECISION
    elif getattr(ddp, "_delay_all_reduce_all_params", False):
        mode = "delay_all_reduce_named_params with all parameters: remove that option of DDP"
    elif any(hasattr(p, "_in_backward_optimizers") for p in getattr(ddp, "_module_parameters", ())):
        mode = "_apply_optimizer_in_backward: call optimizer.step() after the backward pass"
    else:
        return
    raise ValueError(f"The quantized all-reduce does not support {mode}.")
