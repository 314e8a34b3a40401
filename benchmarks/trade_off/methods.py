"""The methods that are compared, and the settings that their tuning tries besides the learning rate."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial

from benchmarks.hosts.contenders import Row, ours, rows
from benchmarks.hosts.torchft_peer import StreamingDiLoCo
from lightning_slowmo import SlowMo
from lightning_slowmo.colours import COLOURS

DEFAULT = "default"

PERIOD = 12
"""The period of ``slowmo``, which torchft gets too."""


@dataclass(frozen=True)
class Method:
    """A row of the table.

    Attributes:
        variants: the strategy by the name of its settings. They all send the same bytes, so accuracy alone decides.
        colour: the colour in the plot.
        accumulate: batches per optimizer step.
    """

    variants: Mapping[str, Row]
    colour: str
    accumulate: int = 1


_ROWS = rows()


def _torchft(outer_lr: float, momentum: float) -> Row:
    """Return Streaming DiLoCo, which mixes the global and the local parameters equally as in its paper."""
    callback = partial(StreamingDiLoCo, period=PERIOD, outer_lr=outer_lr, outer_momentum=momentum, keep_local=0.5)
    return replace(_ROWS["compute"], period=PERIOD, callback=callback)


_TORCHFT = {
    f"outer rate {lr:g}, momentum {beta}": _torchft(lr, beta) for lr, beta in ((0.4, 0.9), (0.7, 0.7), (1, 0.4))
}
_SLOWMO = {f"slow momentum {beta}": ours(SlowMo(slow_momentum=beta), PERIOD) for beta in (0.3, 0.7)}

ALONE = "no communication"

METHODS = {
    ALONE: Method({DEFAULT: _ROWS["compute"]}, "black"),
    "ddp": Method({DEFAULT: _ROWS["ddp"]}, COLOURS["ddp"]),
    "ddp, accumulate 4": Method({DEFAULT: _ROWS["ddp"]}, "#56B4E9", accumulate=4),
    "ddp, float16": Method({DEFAULT: _ROWS["ddp_fp16"]}, "#BBBBBB"),
    "ddp, PowerSGD": Method({"rank 4": _ROWS["ddp_powersgd_rank_4"]}, "#CC79A7"),
    "torchft": Method(_TORCHFT, "#E69F00"),
    "slowmo": Method({DEFAULT: _ROWS["slowmo"], **_SLOWMO}, COLOURS["slowmo"]),
    "lean": Method({DEFAULT: _ROWS["lean_in_stages"]}, COLOURS["lean"]),
}
