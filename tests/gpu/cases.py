"""A shortened preset of each kind and some options of an engine, for runs that are compared between devices."""

from typing import Any
from unittest.mock import patch

import torch

from lightning_slowmo import BMUF, QSGD, Algorithm, DiLoCo, LocalSGD, Sign, SlowMo
from lightning_slowmo.commands.check.comparisons import train as train
from lightning_slowmo.commands.check.shortened import shortened
from tests.algorithms.presets import DISTINCT_PRESETS

CASES: dict[str, tuple[Algorithm, dict[str, Any]]] = {name: (shortened(name), {}) for name in DISTINCT_PRESETS}
CASES |= {
    "overlap": (SlowMo(sync_every=4, overlap=2), {}),
    "fragments": (SlowMo(sync_every=4, fragments=2), {}),
    "overlap and fragments": (DiLoCo(sync_every=4, fragments=2, overlap=1), {}),
    "average without outer step, overlap": (LocalSGD(4, overlap=3), {}),
    "offloaded": (SlowMo(sync_every=4), {"offload_slow_state": "cpu"}),
    "offloaded, compressed": (DiLoCo(sync_every=4, compressor=Sign("l2")), {"offload_slow_state": "cpu"}),
    "offloaded, overlap": (BMUF(sync_every=4, overlap=2), {"offload_slow_state": "cpu"}),
}

BROAD = [
    name for name in CASES if name not in ("local_sgd", "bmuf", "diloco", "sgp", "overlap", "fragments", "offloaded")
]
"""The cases without those that another one has with a further option, for tests that vary something else."""


def noise_of_the_cpu():
    """Let QSGD round with the CPU's random numbers on all devices in this context."""
    draw = QSGD._noise
    return patch.object(
        QSGD, "_noise", staticmethod(lambda count, seed, on: draw(count, seed, torch.device("cpu")).to(on))
    )
