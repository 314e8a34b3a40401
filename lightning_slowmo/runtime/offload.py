"""Where a runtime keeps tensors between their uses: with ``offload_slow_state="cpu"``, in host memory."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket, fetched, wait_for
from lightning_slowmo.runtime.base import Runtime


def at_rest(runtime: Runtime, x: Tensor, copy: bool = False) -> Tensor:
    """Return a vector that is kept during a sync, in host memory if the runtime offloads; with ``copy``, a new one."""
    resting = wait_for(fetched(x)) if runtime._offload else x
    return x.clone() if copy and resting is x else resting


def scratch(x: Tensor, device: torch.device) -> Tensor:
    """Return a tensor on a device in which new values of ``x`` are computed: ``x`` itself, unless it is offloaded."""
    return x if x.device == device else torch.empty_like(x, device=device)


def write_back(x: Tensor, values: Tensor) -> Tensor:
    """Copy values that were computed on another device to an offloaded tensor, and return that tensor."""
    return x if values is x else x.copy_(values)


@contextmanager
def on_device_of(parameters: Bucket, state: Bucket) -> Iterator[Bucket]:
    """Yield slow state on the parameters' device, to be changed in place. Offloaded state is then written back."""
    device = parameters.tensors[0].device
    if all(x.device == device for x in state.tensors):
        yield state
        return
    values = state.read().to(device)
    yield Bucket(state.parameters, state.group, state.pieces(values))
    state.write(values)
