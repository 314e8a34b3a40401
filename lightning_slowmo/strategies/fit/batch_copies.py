"""Copies a batch of any type, so that a step that changes one leaves the other as it was."""

from collections import UserDict, deque
from copy import deepcopy
from dataclasses import is_dataclass
from typing import Any

from numpy import ndarray
from torch import Tensor
from torch.nn import Module
from torch.utils._pytree import tree_leaves
from torch.utils.data import Dataset


def copy_of[T](batch: T) -> T:
    """Return a copy of a batch's containers, arrays and tensors, which shares any other object, such as a tokenizer."""
    copies: dict[int, Any] = {}
    visited: dict[int, Any] = {}  # it keeps temporary objects alive, so that no id() recurs
    waiting: list[Any] = [batch]
    while waiting:
        if id(part := waiting.pop()) in visited:
            continue
        visited[id(part)] = part
        if type(part) is Tensor:  # deepcopy would copy the whole storage of a view, which may be the data set
            copies[id(part)] = clone = part.detach().clone().requires_grad_(part.requires_grad)
            vars(clone).update(vars(part))
        elif isinstance(part, dict | list | tuple | set | deque):
            waiting += [*(part.items() if isinstance(part, dict) else part), object.__getstate__(part)]
        elif _holds_data(part):
            waiting.append(object.__getstate__(part))
        else:
            copies[id(part)] = part
    return deepcopy(batch, copies)


def _holds_data(part: Any) -> bool:
    """Return whether an object is or holds an array or a container, as is anything with Lightning's ``to``."""
    if isinstance(part, int | float | str | type | Module | Dataset):
        return False
    own = [part, *tree_leaves(object.__getstate__(part))]
    return any(isinstance(each, ndarray | UserDict) or is_dataclass(each) or hasattr(type(each), "to") for each in own)
