"""Keeps the tensors that describe a layout on a GPU, where computing them at every sync would cost launches."""

from collections.abc import Callable, Hashable
from functools import cache

import torch
from torch import Tensor

LONGEST = 2**18
"""No longer tensor is kept. An index for a third of GPT-2 has 162,000 elements."""


def kept(build: Callable[..., Tensor], *arguments: Hashable, device: torch.device, length: int) -> Tensor:
    """Return ``build(*arguments, device)``, a vector of that length which must not be changed.

    Each stream of a GPU has its own result, so that none reads it before it is written, or after it has been freed.
    """
    if device.type != "cuda" or length > LONGEST:
        return build(*arguments, device)
    return _built(torch.cuda.current_stream(device), build, *arguments, device)


def forget_layouts() -> None:
    """Free the results of :func:`kept`."""
    _built.cache_clear()


@cache
def _built(stream: Hashable, build: Callable[..., Tensor], *arguments: Hashable) -> Tensor:
    return build(*arguments)
