"""The strategies that the benchmarks on hosts compare: DDP with and without hooks, and our presets."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from lightning.pytorch.strategies import DDPStrategy
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook, fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from lightning_slowmo import (
    PRESETS,
    Algorithm,
    APMSqueeze,
    LocalSGD,
    QuantizedStrategy,
    SensedSGD,
    SketchedSGD,
    SlowMo,
    SlowMoStrategy,
)
from lightning_slowmo.plan import written
from lightning_slowmo.runtime.schedules import Schedule, with_constant_period

LATE = 8
"""Steps to average over with overlap: socket buffers absorb some messages, so step times vary."""


AUTO = 24
"""Steps to average over with ``sync_every="auto"``."""


class HookedDDP(DDPStrategy):
    """DDP with a communication hook, which Lightning itself would register on GPUs only.

    Args:
        make_hook: creates the hook's state and the hook, in the worker process.
        options: arguments for DistributedDataParallel.
    """

    def __init__(self, make_hook: Callable[[], tuple[Any, Callable]], **options: Any) -> None:
        super().__init__(**options)
        self.make_hook = make_hook

    def configure_ddp(self) -> None:
        super().configure_ddp()
        self.model.register_comm_hook(*self.make_hook())


def powersgd(rank: int) -> HookedDDP:
    """Return DDP with PowerSGD in one bucket: the hook blocks one of gloo's two threads, so two buckets deadlock."""
    state = partial(PowerSGDState, None, matrix_approximation_rank=rank, start_powerSGD_iter=2)
    return HookedDDP(lambda: (state(), powerSGD_hook), bucket_cap_mb=100)


@dataclass(frozen=True)
class Row:
    """A strategy to benchmark.

    Attributes:
        strategy: creates the argument of ``Trainer(strategy=...)``, in the worker process.
        period: number of steps after which the communication pattern repeats.
        plain: whether the algorithm has its own momentum and needs SGD without momentum.
    """

    strategy: Callable[[], Any]
    period: int = 1
    plain: bool = False


def row_of(name: str, sync_every: int = 12, warmup: int = 2) -> Row:
    """Return the row for a name or a configuration expression, such as ``DiLoCo(12, overlap=1)``."""
    known = rows(sync_every, warmup)
    if name in known:
        return known[name]
    algorithm = written(name)
    return ours(algorithm, getattr(algorithm, "sync_every", 1), warmup)


def ours(algorithm: Algorithm, sync_every: int, warmup: int = 2) -> Row:
    """Return the row for a configuration, replacing a sync interval of 12 or more by ``sync_every``.

    A schedule is replaced by its longest period.

    Args:
        algorithm: the configuration.
        sync_every: steps between syncs.
        warmup: steps of ordinary Adam for APMSqueeze.
    """
    period = getattr(algorithm, "sync_every", 1)
    if period == "auto":
        period = AUTO
    elif isinstance(period, Schedule):
        algorithm = with_constant_period(algorithm)
        period = algorithm.sync_every  # type: ignore[attr-defined]
    elif period >= 12:
        algorithm, period = replace(algorithm, sync_every=sync_every), sync_every  # type: ignore[type-var]
    if isinstance(algorithm, APMSqueeze):
        algorithm = replace(algorithm, warmup_steps=warmup)
    late = period == 1 and getattr(algorithm, "overlap", 0)
    return Row(
        lambda: SlowMoStrategy(algorithm), LATE if late else period, isinstance(algorithm, (SketchedSGD, SensedSGD))
    )


def rows(sync_every: int = 12, warmup: int = 2) -> dict[str, Row]:
    """Return all rows by name; ``compute`` is the baseline without communication."""
    return {
        "compute": Row(lambda: SlowMoStrategy(LocalSGD(10**9)), sync_every),
        "ddp": Row(DDPStrategy),
        "ddp_bf16": Row(lambda: HookedDDP(lambda: (None, bf16_compress_hook))),
        "ddp_fp16": Row(lambda: HookedDDP(lambda: (None, fp16_compress_hook))),
        "ddp_powersgd": Row(partial(powersgd, 1)),
        "ddp_powersgd_rank_2": Row(partial(powersgd, 2)),
        "ddp_powersgd_rank_4": Row(partial(powersgd, 4)),
        "ddp_noop": Row(partial(HookedDDP, lambda: (None, noop_hook))),  # DDP's own work, the floor of any hook
        "quantized": Row(QuantizedStrategy),
        "quantized_error_feedback": Row(partial(QuantizedStrategy, 4, error_feedback=True)),
        "quantized_8_bits": Row(partial(QuantizedStrategy, 8)),
        **{name: ours(algorithm, sync_every, warmup) for name, algorithm in PRESETS.items()},
        "lean_at_first": ours(with_constant_period(PRESETS["lean"], first=True), sync_every),
        "lean_in_stages": Row(lambda: SlowMoStrategy("lean"), 24),
        "slowmo_overlap": ours(SlowMo(sync_every=sync_every, overlap=sync_every - 1), sync_every),
    }
