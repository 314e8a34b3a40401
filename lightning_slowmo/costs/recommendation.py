"""The recommendation of ``slowmo-plan``: the safest setting that is nearly the fastest, the reason, and its code."""

import re
from collections.abc import Mapping
from typing import Literal

from lightning_slowmo.costs.model import HOOKS, RECOMMENDED, SIXTEEN_BITS

type Rows = Mapping[str, Mapping[str, float]]
"""By name, the seconds of a ``step`` and of one at ``first``, and the bytes that are ``kept`` and at the ``peak``."""

SAFEST_FIRST = "ddp", SIXTEEN_BITS, *HOOKS, RECOMMENDED
"""The settings that may be recommended, from the one that changes DDP's result and memory least."""

NEARLY_AS_FAST = 1.2
"""The most that the recommended setting's step takes, as a multiple of the fastest one's."""

MANY_WORKERS = 32
"""From this many workers on, DDP's best learning rate was too high for local steps in some benchmarks."""

LARGE = 1e10
"""Bytes of algorithm state above which the command suggests offloading."""

_OPENINGS = {
    "ddp": "Stay with DDP",
    SIXTEEN_BITS: "Use DDP with torch's 16-bit hook",
    RECOMMENDED: f"Use {RECOMMENDED}, at DDP's learning rate",
} | {name: f"Use {name}, with DDP's settings" for name in HOOKS}

_HOOK_IMPORTS = (
    "from lightning.pytorch.strategies import DDPStrategy\n"
    "from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import {}_compress_hook\n\n"
)

_HOOKED_DDP = """\
class HookedDDP(DDPStrategy):  # on CPUs, Lightning ignores ddp_comm_hook
    def configure_ddp(self):
        super().configure_ddp()
        self.model.register_comm_hook(None, fp16_compress_hook)

"""

_HOOK_CODE = {
    "gpu": (_HOOK_IMPORTS.format("bf16"), "DDPStrategy(ddp_comm_hook=bf16_compress_hook)"),
    "cpu": (_HOOK_IMPORTS.format("fp16") + _HOOKED_DDP, "HookedDDP()"),
}
"""The definitions and the strategy for torch's hook. bfloat16 cannot overflow, but torch refuses it without NCCL."""


def recommend(rows: Rows, elementwise: bool = True) -> str:
    """Return the first of :data:`SAFEST_FIRST` whose step is within a fifth of the fastest one's.

    Settings without a row are left out, and so is ``lean`` unless the optimizer is ``elementwise``.

    Example:
        >>> recommend({"ddp": {"step": 2.0}, "quantized": {"step": 1.1}, "lean": {"step": 1.0}})
        'quantized'
    """
    steps = {name: rows[name]["step"] for name in SAFEST_FIRST if name in rows and (elementwise or name != RECOMMENDED)}
    return next(name for name, step in steps.items() if step <= NEARLY_AS_FAST * min(steps.values()))


def explanation(name: str, rows: Rows, workers: int, elementwise: bool, sharded: bool) -> str:
    """Return the sentences that recommend a setting."""
    sentences = [f"{_OPENINGS[name]}: it is the safest setting within a fifth of the best time."]
    if name == RECOMMENDED:
        sentences += _prices_of_lean(rows, workers)
    elif not elementwise and (gain := rows[name]["step"] / rows[RECOMMENDED]["step"]) > NEARLY_AS_FAST:
        sentences.append(
            f"{RECOMMENDED} would be {gain:.1f} times as fast, but is advised only over elementwise optimizers: "
            "over Muon it ended well above DDP's loss."
        )
    text = " ".join(sentences)
    if not sharded:
        return text
    text = re.sub(r"\b(quantized|quantized_2bit|lean)\b", r"\1_fsdp", text)
    return text.replace("DDP", "FSDP2's hybrid sharding" if name == "ddp" else "FSDP2")


def _prices_of_lean(rows: Rows, workers: int) -> list[str]:
    """Return sentences with the fastest setting that needs less memory than ``lean``, and with its caveats."""
    other = min((name for name in SAFEST_FIRST[:-1] if name in rows), key=lambda name: rows[name]["step"])
    lean, slower = rows[RECOMMENDED], rows[other]["step"] / rows[RECOMMENDED]["step"]
    sentences = [
        f"If its peak of {lean['peak'] / 1e9:.3g} GB does not fit, {other} needs {rows[other]['peak'] / 1e9:.3g} GB "
        f"and takes {slower:.1f} times as long."
    ]
    if lean["first"] > rows["ddp"]["step"]:
        sentences.append("At the start lean is slower than DDP, so keep DDP for short runs.")
    if workers >= MANY_WORKERS:
        sentences.append("With this many workers, also try half the rate with lean.")
    return sentences


def strategy_of(name: str, device: Literal["cpu", "gpu"], sharded: bool) -> str:
    """Return the expression for the Trainer's ``strategy``."""
    if name == SIXTEEN_BITS:
        return _HOOK_CODE[device][1]
    if not sharded:
        return f'"{name}"'
    return "ModelParallelStrategy()" if name == "ddp" else f'"{name}_fsdp"'


def code_of(name: str, device: Literal["cpu", "gpu"], sharded: bool) -> str:
    """Return the lines that make a Trainer with a setting, after the imports and definitions of its strategy."""
    definitions = ""
    if name == SIXTEEN_BITS:
        definitions = _HOOK_CODE[device][0]
    elif name == "ddp" and sharded:
        definitions = "from lightning.pytorch.strategies import ModelParallelStrategy\n\n"
    return f"{definitions}Trainer(strategy={strategy_of(name, device, sharded)})"


def advice_to_offload(name: str, rows: Rows, sharded: bool) -> str:
    """Return how to move the state of the recommended setting to CPU memory; empty if that state is small."""
    if rows[name]["kept"] <= LARGE or name != RECOMMENDED:
        return ""
    kind = "SlowMoModelParallelStrategy" if sharded else "SlowMoStrategy"
    return (
        f"{name} keeps {rows[name]['kept'] / 1e9:.0f} GB in addition to weights, gradients and optimizer state. With\n"
        f'lightning_slowmo.{kind}("{name}", offload_slow_state="cpu") they move to CPU memory, '
        "and the peak is about that of ddp."
    )
