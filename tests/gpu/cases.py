"""Every preset and option on an engine, for runs whose parameters are compared between devices."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch.nn import Parameter

from lightning_slowmo import (
    BMUF,
    DESLOC,
    Algorithm,
    APMSqueeze,
    DiLoCo,
    Engine,
    LocalSGD,
    SensedSGD,
    SketchedSGD,
    SlowMo,
    Workers,
)
from lightning_slowmo.compression import Sign
from lightning_slowmo.presets import PRESETS
from lightning_slowmo.runtime.schedules import shortest

STEPS = 20
SHAPES = [(30, 7), (7,), (), (5, 4, 3), (200,)]
OPTIMIZERS: dict[type[Algorithm], Callable[..., torch.optim.Optimizer]] = {
    APMSqueeze: torch.optim.Adam,
    DESLOC: torch.optim.Adam,
    SketchedSGD: torch.optim.SGD,
    SensedSGD: torch.optim.SGD,
}
"""What an algorithm needs other than SGD with momentum."""


def often(algorithm: Algorithm) -> Algorithm:
    """The same algorithm with syncs every few steps."""
    return replace(algorithm, sync_every=4) if shortest(getattr(algorithm, "sync_every", 1)) > 4 else algorithm


CASES: dict[str, tuple[Algorithm, dict[str, Any]]] = {name: (often(it), {}) for name, it in PRESETS.items()}
CASES |= {
    "overlap": (SlowMo(sync_every=4, overlap=2), {}),
    "fragments": (SlowMo(sync_every=4, fragments=2), {}),
    "overlap and fragments": (DiLoCo(sync_every=4, fragments=2, overlap=1), {}),
    "average without outer step, overlap": (LocalSGD(4, overlap=3), {}),
    "offloaded": (SlowMo(sync_every=4), {"offload_slow_state": "cpu"}),
    "offloaded, compressed": (DiLoCo(sync_every=4, compressor=Sign("l2")), {"offload_slow_state": "cpu"}),
    "offloaded, overlap": (BMUF(sync_every=4, overlap=2), {"offload_slow_state": "cpu"}),
}


def train(
    workers: Workers,
    algorithm: Algorithm,
    placement: dict[str, Any],
    device: str,
    dtype: torch.dtype = torch.float64,
    steps: int = STEPS,
) -> list[torch.Tensor]:
    """The workers' mean in the middle of a period, and this worker's parameters after some steps, on the CPU."""
    generator = torch.Generator().manual_seed(0)
    values = [torch.randn(shape, generator=generator, dtype=torch.float64) for shape in SHAPES]
    own = [Parameter(value.to(device, dtype)) for value in values]
    targets = [torch.full_like(parameter, float(workers.rank)) for parameter in own]
    groups = [{"params": own[:2]}, {"params": own[2:], "lr": 0.05}]
    optimizer = OPTIMIZERS.get(type(algorithm), partial(torch.optim.SGD, momentum=0.5))(groups, lr=0.1)
    engine = Engine(algorithm, [optimizer], workers, **placement)
    shown = []
    for step in range(steps):
        if step == steps // 2:  # as after a resume
            with engine.consensus():
                shown = [parameter.detach().to("cpu", copy=True) for parameter in own]
            states = engine.shared_state(), engine.local_state()
            engine = Engine(algorithm, [optimizer], workers, **placement)
            for state in states:
                engine.load_state(state)
        for parameter, target in zip(own, targets, strict=True):
            difference = parameter.detach() - target
            parameter.grad = difference + 0.1 * torch.sin(3 * difference + step)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    return shown + [parameter.detach().cpu() for parameter in own]
