"""Copies a batch of any type, so that a step that changes one leaves the other as it was."""

from collections.abc import Callable
from copy import deepcopy
from typing import Any, override

from torch import Tensor
from torch.overrides import TorchFunctionMode


def copy_of[T](batch: T) -> T:
    """Return a deep copy, in which each tensor has only its own elements and no history."""
    with _CloningTensors():
        return deepcopy(batch)


class _CloningTensors(TorchFunctionMode):
    """Lets ``deepcopy`` clone tensors. It would copy the whole storage of a view, which may be the data set."""

    @override
    def __torch_function__(self, function: Callable[..., Any], _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is not Tensor.__deepcopy__ or type(args[0]) is not Tensor:
            return function(*args, **(kwargs or {}))
        original, memo = args
        clone = original.detach().clone().requires_grad_(original.requires_grad)
        vars(clone).update(deepcopy(vars(original), memo))
        return clone
