"""A fixed sample of a runtime's parameters, from which the drift between the workers is estimated."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import fetched, local_tensor, precise
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.runtime.base import Runtime

SHORT = 24
"""The number of elements in the sample of a control message."""


class DriftSample:
    """Reads about 64 elements of up to 32 parameters, through views that are kept until their memory changes."""

    def __init__(self) -> None:
        self.release()

    def release(self) -> None:
        """Drop the views, which keep the parameters' memory alive."""
        self._views: list[Tensor] = []
        self._places: list[tuple[int, int, torch.dtype]] = []

    def read(self, runtime: Runtime) -> Tensor:
        """Return the sampled elements, on the device of the first parameter."""
        parameters = [p for p in runtime.trained_parameters() if p.numel()]
        chosen = [local_shard(p) for p in parameters[:: len(parameters) // 32 + 1]]
        if (places := [(x.data_ptr(), x.numel(), x.dtype) for x in chosen]) != self._places:
            self._places, self._views = places, [_view(local_tensor(x)) for x in chosen]
        if not self._views:
            return torch.zeros(1, dtype=torch.float32, device="cpu")
        device, dtype = self._views[0].device, precise(self._views[0].dtype)
        return torch.cat([view if view.device == device else view.to(device) for view in self._views]).to(dtype)

    def launch_short(self, runtime: Runtime) -> Callable[[], np.ndarray[Any, Any]]:
        """Copy :data:`SHORT` of the elements to the CPU, and return a function that waits for them."""
        wait = fetched(self.read(runtime))

        def result() -> np.ndarray[Any, Any]:
            values, sample = wait().numpy(), np.zeros(SHORT)
            values = values[:: len(values) // SHORT + 1]
            sample[: len(values)] = values
            sample[np.isinf(sample)] = 0.0  # some weights are infinite by design
            return sample

        return result


def _view(x: Tensor) -> Tensor:
    """Return a view of the memory: flattening would copy a channels_last tensor."""
    stride = x.numel() // 64 | 1  # an odd one crosses the columns of a matrix
    return x.as_strided([-(-x.numel() // stride)], [stride])
