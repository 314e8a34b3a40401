"""The names under which state is saved. They stay the same when a module is compiled or recomputes its activations."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

from torch import Tensor

WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module)\.")
"""What ``torch.compile`` and ``checkpoint_wrapper`` insert into the names of ``named_parameters()``."""


def by_name(tensors: Iterable[tuple[str, Tensor]]) -> dict[str, Tensor]:
    """Return named tensors as a dictionary, without the wrappers in their names."""
    return {WRAPPERS.sub("", name): t for name, t in tensors}


def listed(names: Sequence[str]) -> str:
    """Return the first few names, and the number of the others, for a message."""
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if names[3:] else "")


def without_wrappers(state: Any) -> Any:
    """Return a nested state without the wrappers in its names, which versions up to 0.8 have saved.

    Example:
        >>> without_wrappers({"net._orig_mod.bias": 1, "synced": ["_orig_mod.0._checkpoint_wrapped_module.weight"]})
        {'net.bias': 1, 'synced': ['0.weight']}
    """
    if type(state) is str:
        return WRAPPERS.sub("", state)
    if type(state) is dict:
        return {without_wrappers(key): without_wrappers(value) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(without_wrappers, state))
    return state
