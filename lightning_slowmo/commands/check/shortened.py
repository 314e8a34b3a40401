"""The presets, changed so that they sync and compress within a few steps of a small model.

``make same-numbers`` also runs this file with earlier versions of the package, so it imports only the top level.
"""

from dataclasses import replace
from typing import Any

import torch

import lightning_slowmo

PERIOD = 4
"""The longest constant period of a shortened preset. The stages of ``lean`` start short enough."""

HOOK = "quantized"
"""The strategy that is no preset of the engine, but a communication hook of DDP. It has nothing to shorten."""

TILED_HOOK = "quantized_2bit"
"""The same hook in 2 bits."""

_SHARDED_HOOK = "quantized_fsdp"
"""The same all-reduce between the replicas of an FSDP2 model."""

SETTINGS: dict[str, dict[str, Any]] = {
    "apmsqueeze": {"warmup_steps": 4, "uncompressed_below": 4},
    "sketched_sgd": {"k": 0.05, "columns": 0.1, "uncompressed_below": 4},
    "sensed_sgd": {"block": 64, "uncompressed_below": 4},
    "dq_sgd": {"total_steps": 24, "contraction": 0.9},
}
"""What ends a preset's warm-up early, and lets it compress small tensors."""

OVER_ADAM = "APMSqueeze", "DESLOC"
OVER_PLAIN_SGD = "SketchedSGD", "SensedSGD"


def shortened(name: str) -> Any:
    """Return the configuration of a shortened preset."""
    if name in (HOOK, _SHARDED_HOOK):
        return lightning_slowmo.Quantized()
    if name == TILED_HOOK:
        return lightning_slowmo.Quantized(2)
    preset: Any = lightning_slowmo.PRESETS[name]
    period = getattr(preset, "sync_every", 1)
    shorter = {"sync_every": PERIOD} if isinstance(period, int) and period > PERIOD else {}
    return replace(preset, **shorter, **SETTINGS.get(name, {}))


def inner_optimizer(algorithm: Any, parameters: Any, lr: float) -> torch.optim.Optimizer:
    """Return SGD with momentum, unless an algorithm needs Adam or plain SGD."""
    kind = type(algorithm).__name__
    if kind in OVER_ADAM:
        return torch.optim.Adam(parameters, lr)
    return torch.optim.SGD(parameters, lr, momentum=0.0 if kind in OVER_PLAIN_SGD else 0.5)
