"""Times what happens in the forward pass of DDP: the broadcast of buffers, and evaluations.

Patches two methods of DDP's class while a hook is timed. DDP has no hook for either, and would pickle an instance's.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.attributes import SharedPatches
from lightning_slowmo.communication.wait_clock import WAITS


def _noting_evaluations(pre_forward: Callable[..., Any]) -> Callable[..., Any]:
    def noting(ddp: DistributedDataParallel, /, *inputs: Any, **keywords: Any) -> Any:
        if not (torch.is_grad_enabled() or ddp.module.training):
            WAITS.note_pause()
        return pre_forward(ddp, *inputs, **keywords)

    return noting


def _timed(broadcast: Callable[..., None]) -> Callable[..., None]:
    def timed(ddp: DistributedDataParallel, tensors: Sequence[Tensor], *more: Any, **keywords: Any) -> None:
        if not (WAITS.recorder and WAITS.recorder.spans_workers(ddp.process_group)):
            broadcast(ddp, tensors, *more, **keywords)
            return
        WAITS.recorder.waits.buffers += sum(tensor.nbytes for tensor in tensors)
        with WAITS.expecting_collectives(), WAITS.waiting_elsewhere():
            broadcast(ddp, tensors, *more, **keywords)

    return timed


def _patches() -> Iterator[tuple[Any, str, Any]]:
    for name, wrap in ("_pre_forward", _noting_evaluations), ("_distributed_broadcast_coalesced", _timed):
        yield DistributedDataParallel, name, torch.compiler.disable(wrap(getattr(DistributedDataParallel, name)))


DDP_PATCHES = SharedPatches(_patches)
