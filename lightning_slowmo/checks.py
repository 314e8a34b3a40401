"""Argument validation. A failed check raises ``ValueError("<name> must be <requirement>, got <value>.")``."""

import math
from collections.abc import Collection, Iterable, Sequence
from difflib import get_close_matches
from typing import Any


def check(name: str, value: Any, valid: bool, requirement: str) -> None:
    """Raise ValueError unless ``valid``."""
    if not valid:
        raise ValueError(f"{name} must be {requirement}, got {value!r}.")


def check_choice(name: str, value: Any, choices: Sequence[Any]) -> None:
    """Raise ValueError unless the value is one of ``choices``."""
    check(name, value, value in choices, f"one of {', '.join(map(str, choices))}")


def check_range(name: str, value: Any, least: int, most: int) -> None:
    """Raise ValueError unless the value is a whole number from ``least`` to ``most``."""
    check(name, value, value in range(least, most + 1), f"an integer from {least} to {most}")


def check_integer(name: str, value: Any, least: int = 1) -> None:
    """Raise ValueError unless the value is an integer of at least ``least``."""
    check(name, value, _is(value, int) and value >= least, f"an integer of at least {least}")


def check_number(name: str, value: Any, below: float = math.inf) -> None:
    """Raise ValueError unless the value is a number in [0, ``below``)."""
    requirement = "a finite number of at least 0" if math.isinf(below) else f"a number in [0, {below})"
    check(name, value, _is(value, int, float) and 0 <= value < below, requirement)


def check_rate(name: str, value: Any) -> None:
    """Raise ValueError unless the value is a positive learning rate."""
    check(name, value, value != 0, "above 0 (a rate of 0 discards all local steps)")
    check_number(name, value)


def check_fraction(name: str, value: Any) -> None:
    """Raise ValueError unless the value is a number in (0, 1]."""
    check(name, value, _is(value, int, float) and 0 < value <= 1, "a fraction in (0, 1]")


def _is(value: Any, *types: type) -> bool:
    return isinstance(value, types) and not isinstance(value, bool)


def nearest(name: Any, names: Iterable[str]) -> str | None:
    """Return the closest match for a misspelled name, or None if there is none.

    Example:
        >>> nearest("slomo", ["local_sgd", "slowmo"])
        'slowmo'
    """
    return next(iter(get_close_matches(name, list(names), n=1, cutoff=0.75)), None) if isinstance(name, str) else None


PAPER_SYMBOLS = {
    "tau": ("sync_every",),
    "H": ("sync_every",),
    "alpha": ("slow_lr", "outer_lr", "block_lr"),
    "beta": ("slow_momentum", "outer_momentum", "block_momentum"),
}
"""The arguments that the papers' symbols stand for."""


def argument_for(symbol: str, arguments: Collection[str]) -> str | None:
    """Return the argument that a paper's symbol stands for, or None if there is none among these."""
    return next((name for name in PAPER_SYMBOLS.get(symbol, ()) if name in arguments), None)


FOREIGN_ARGUMENTS = {
    "FairScale's SlowMo": {
        "nprocs_per_node": "give the strategy processes_per_worker={!r}",
        "slowmo_frequency": "write SlowMo(sync_every={!r})",
        "slowmo_momentum": "write SlowMo(slow_momentum={!r})",
        "slowmo_lr": "write SlowMo(slow_lr={!r})",
        "localsgd_frequency": "write SlowMo(base=LocalSGD(sync_every={!r}), sync_every=...)",
        "slowmo_base_algorithm": "write SlowMo(base=LocalSGD(...)) or SlowMo(base=Gossip())",
        "slowmo_sgp_average_params": "write SlowMo(base=Gossip(), average={!r})",
        "slowmo_memory_efficient": "to save memory, give the strategy offload_slow_state='cpu'",
        "slowmo_num_shards": "to save memory, give the strategy offload_slow_state='cpu'",
        "synch_freq": "gossip has no counterpart, and Gossip(overlap=k) delays every message by k steps",
    },
    "fairseq's BMUF": {
        "global_sync_iter": "write BMUF(sync_every={!r})",
        "block_momentum": "write BMUF(block_momentum={!r})",
        "block_lr": "write BMUF(block_lr={!r})",
        "use_nbm": "write BMUF(block_momentum=m, block_lr=1 + m), and not nesterov=True",
        "warmup_iterations": "the closest is BMUF(warmup_steps={!r}), which averages without momentum meanwhile",
    },
    "PyTorch's post-local SGD": {
        "period": "write sync_every={!r}",
        "model_averaging_period": "write LocalSGD(sync_every=PostLocal(start=..., every={!r}))",
        "period_group_size_dict": "give the strategy processes_per_worker for the first level, and sync_every",
        "warmup_steps": "write LocalSGD(sync_every=PostLocal(start={!r}, every=...))",
        "start_localSGD_iter": "write LocalSGD(sync_every=PostLocal(start={!r}, every=...))",
        "post_local_gradient_allreduce": "to all-reduce within each node, give the strategy processes_per_worker='all'",
        "subgroup": "give the strategy processes_per_worker, with the number of its ranks",
    },
    "DeepSpeed's 1-bit Adam": {
        "freeze_step": "write APMSqueeze(warmup_steps={!r})",
        "comm_backend_name": "give the strategy process_group_backend='nccl' or 'gloo'",
        "cuda_aware": "MPI is not used, so give the strategy process_group_backend='nccl' or 'gloo'",
        "exp_avg_mask": "remove it, as APMSqueeze masks elements without gradients by itself",
    },
    "DeepSpeed's ZeRO++": {"zeropp_loco_param": "the closest is QuantizedModelParallelStrategy(error_feedback=True)"},
}
"""The arguments of other libraries, each with what to do instead; the braces stand for its value."""


def foreign_advice(name: str, value: Any) -> str | None:
    """Return a sentence that translates another library's argument, or None if the name is not one.

    Example:
        >>> foreign_advice("freeze_step", 2000)
        "It is an argument of DeepSpeed's 1-bit Adam: write APMSqueeze(warmup_steps=2000)."
    """
    for library, arguments in FOREIGN_ARGUMENTS.items():
        if name in arguments:
            return f"It is an argument of {library}: {arguments[name].format(value)}."
    return None
