"""The names under which state is saved. They stay the same when a module is compiled or recomputes its activations."""

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache

from torch import Tensor

WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module)\.")
"""What ``torch.compile`` and ``checkpoint_wrapper`` insert into the names of ``named_parameters()``."""


def by_name(tensors: Iterable[tuple[str, Tensor]]) -> dict[str, Tensor]:
    """Return named tensors as a dictionary, without the wrappers in their names."""
    return {_unwrapped(name): t for name, t in tensors}


@lru_cache(maxsize=2**14)
def _unwrapped(name: str) -> str:
    return WRAPPERS.sub("", name)


def listed(names: Sequence[str]) -> str:
    """Return the first few names, and the number of the others, for a message."""
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if names[3:] else "")
