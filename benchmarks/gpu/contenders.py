"""The strategies whose steps are timed. Fabric's strategies wrap the model, so DDP has the options that users get."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any

from lightning.fabric.plugins.environments import LightningEnvironment
from lightning.fabric.strategies import DDPStrategy
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from benchmarks.gpu.mirror import mirrored_workers
from benchmarks.gpu.workloads import Workload
from lightning_slowmo import Algorithm, Lean, QuantizedFabricStrategy, SlowMo, local_steps
from lightning_slowmo.algorithms.lean.schedule import PERIODS

ALONE = "alone"


@dataclass(frozen=True)
class Contender:
    """A way to train.

    Attributes:
        training: returns a context that yields the module to call.
        rates: the default rates of the link, in Gbit/s.
        period: the steps after which its work repeats. A timing has whole periods.
        warm_up: the steps before the first timing, in which DDP rebuilds its buckets and kernels are compiled.
        last_step: the step at which its work changes, before which all timings must end.
    """

    training: Callable[[Workload], AbstractContextManager[Module]]
    rates: Sequence[float] = (inf, 100, 25, 10)
    period: int = 1
    warm_up: int = 4
    last_step: float = inf


def _wrapped(work: Workload, kind: type[DDPStrategy] = DDPStrategy, **options: Any) -> DistributedDataParallel:
    strategy = kind(parallel_devices=[work.inputs.device], cluster_environment=LightningEnvironment(), **options)
    return strategy.setup_module(work.model)


def _ddp(work: Workload) -> AbstractContextManager[Module]:
    return nullcontext(_wrapped(work))


def _bfloat16_hook(work: Workload) -> AbstractContextManager[Module]:
    ddp = _wrapped(work)
    ddp.register_comm_hook(None, bf16_compress_hook)
    return nullcontext(ddp)


@contextmanager
def _power_sgd(work: Workload) -> Iterator[Module]:
    ddp = _wrapped(work)
    state = PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
    ddp.register_comm_hook(state, powerSGD_hook)
    yield ddp


def _quantized(work: Workload, **settings: Any) -> AbstractContextManager[Module]:
    return nullcontext(_wrapped(work, QuantizedFabricStrategy, **settings))


@contextmanager
def _local_steps(work: Workload, algorithm: Algorithm) -> Iterator[Module]:
    with (
        closing(mirrored_workers(work.inputs.device)) as workers,
        local_steps(work.model, work.optimizer, algorithm, workers),
    ):
        yield work.model


def _local(algorithm: Algorithm, period: int, last_step: float = inf) -> Contender:
    """Return local steps, which warm up until all parameters have been synced in the period that is timed."""
    training = partial(_local_steps, algorithm=algorithm)
    return Contender(training, rates=(100, 10, 1), period=period, warm_up=period + 8, last_step=last_step)


CONTENDERS = {
    ALONE: Contender(lambda work: nullcontext(work.model), rates=(inf,)),
    "ddp": Contender(_ddp),
    "bf16_hook": Contender(_bfloat16_hook),
    "quantized": Contender(_quantized),
    "lean": _local(Lean(), period=6, last_step=400),
    "lean_settled": _local(Lean(PERIODS.longest), period=PERIODS.longest),
    "slowmo": _local(SlowMo(sync_every=12), period=12),
    "quantized_2bit": Contender(partial(_quantized, bits=2)),
    "quantized_8bit": Contender(partial(_quantized, bits=8, error_feedback=True)),
    "powersgd": Contender(_power_sgd, rates=(100, 10, 1)),
}
