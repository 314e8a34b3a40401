"""The options that every training loop takes, and the few that a loop refuses."""

from dataclasses import dataclass, fields
from datetime import timedelta
from typing import Any, Literal

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.checks import check, check_integer
from lightning_slowmo.communication.process_groups import TIMEOUT
from lightning_slowmo.elastic.configuration import Elastic
from lightning_slowmo.engine.engine import check_options
from lightning_slowmo.presets import configuration
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.strategies.lightning.arguments import with_settings


def as_timeout(name: str, value: Any) -> timedelta:
    """Convert a duration given in seconds or as a timedelta to a timedelta.

    Raises:
        ValueError: if it is not a positive duration.
    """
    seconds = isinstance(value, (int, float)) and not isinstance(value, bool) and 0 < value < 1e9
    limit = timedelta(seconds=value) if seconds else value
    if not isinstance(limit, timedelta) or limit <= timedelta(0):
        raise ValueError(f"{name} must be a number of seconds above 0, or a timedelta, got {value!r}.")
    return limit


@dataclass(frozen=True)
class Options:
    """The keyword arguments that the strategies, ``local_steps`` and ``SlowMoCallback`` share.

    Args:
        sync_timeout: how long a worker waits for the others, in seconds or as a timedelta. None takes the strategy's
            ``timeout`` or transformers' ``ddp_timeout``, and otherwise 30 minutes. Elastic workers wait for ``grace``.
        on_nonfinite: what to do when a worker's parameters are NaN or infinite at a sync: ``"raise"`` an error on all
            workers, or ``"skip"`` that worker and reset it to the average of the others.
        processes_per_worker: how many processes of a machine form one worker, with DDP between them: a number, or
            ``"all"``. None makes every process a worker.
        offload_slow_state: ``"cpu"`` to keep the global parameters, the slow momentum and the error-feedback residuals
            in CPU memory, and the local weights during a validation.
        weight: this worker's weight in the average, such as its number of samples; those of its processes add up. With
            0 it only receives the others' progress. Gossip does not support it.
        elastic: configuration of fault-tolerant training, see :class:`~lightning_slowmo.Elastic`. All processes of
            this job form one worker.
        log_syncs: whether to log the syncs' metrics at the Trainer's logging steps, and a line after training.
        local_metrics: whether metrics that are logged in training steps with ``sync_dist=True`` stay local,
            which avoids a blocking all-reduce per step.
        save_worker_state: whether a checkpoint includes a file per process. Without these, training resumes from the
            averaged model, with the slow momentum and the first worker's optimizer state.
        keep_vanished_checkpoints: how many checkpoints keep their per-worker files after they were deleted, compressed
            or moved out of their folder by anything but Lightning; None for all.
        track_skipped_steps: whether the ranks exchange a control message before each collective of a loop that can skip
            an optimizer step. With False, collectives are wrapped only under DDP's ``join()``, and a skipped step may
            deadlock.
        equal_streams: whether all ranks get equally many batches from a stream, as DDP requires. A rank whose stream
            has ended then neither asks the others for their length nor takes idle steps, so unequal streams may hang.
    """

    sync_timeout: timedelta | float | None = None
    on_nonfinite: Literal["raise", "skip"] = "raise"
    processes_per_worker: int | Literal["all"] | None = None
    offload_slow_state: Literal["cpu"] | None = None
    weight: float = 1.0
    elastic: Elastic | None = None
    log_syncs: bool = True
    local_metrics: bool = False
    save_worker_state: bool = True
    keep_vanished_checkpoints: int | None = 3
    track_skipped_steps: bool = True
    equal_streams: bool = False

    def __post_init__(self) -> None:
        check_options(self.on_nonfinite, self.offload_slow_state, self.weight)
        self.timeout_or(None)
        elastic = isinstance(self.elastic, Elastic | None)
        check("elastic", self.elastic, elastic, "an Elastic, such as Elastic('host:29400'), or None")
        if self.processes_per_worker not in (None, "all"):
            check_integer("processes_per_worker, if not 'all',", self.processes_per_worker)
        if self.keep_vanished_checkpoints is not None:
            check_integer("keep_vanished_checkpoints, if not None,", self.keep_vanished_checkpoints, 0)

    def timeout_or(self, of_loop: timedelta | None) -> timedelta:
        """Return how long a worker waits, given the timeout of the loop's own process group."""
        return (of_loop or TIMEOUT) if self.sync_timeout is None else as_timeout("sync_timeout", self.sync_timeout)

    @property
    def per_worker(self) -> int | Literal["all"]:
        """The processes of a worker."""
        return self.processes_per_worker or 1

    @property
    def of_engine(self) -> dict[str, Any]:
        """The options that are arguments of :class:`~lightning_slowmo.Engine`."""
        names = "on_nonfinite", "offload_slow_state", "weight", "save_worker_state"
        return {name: getattr(self, name) for name in names}


NAMES = [field.name for field in fields(Options)]

_WITHOUT_LIGHTNINGS_TRAINER = {
    "local_metrics": "only Lightning's Trainer has sync_dist=True",
    "equal_streams": "only Lightning's Trainer pads streams",
}
_WITHOUT_A_TRAINER = _WITHOUT_LIGHTNINGS_TRAINER | {"log_syncs": "it has no logger, and `report` has the totals"}

REFUSED: dict[str, dict[str, str]] = {
    "SlowMoStrategy": {},
    "SlowMoModelParallelStrategy": {"processes_per_worker": "workers= divides the processes into workers"},
    "SimulatedStrategy": dict.fromkeys(
        ("sync_timeout", "processes_per_worker", "elastic", "local_metrics", "track_skipped_steps", "equal_streams"),
        "one process runs all workers in turn",
    )
    | {"weight": "all simulated workers would get the same one"},
    "SlowMoFabricStrategy": _WITHOUT_A_TRAINER
    | {"elastic": "it restarts the algorithm for each optimizer, and a worker joins only once, so use local_steps"},
    "local_steps": _WITHOUT_A_TRAINER | {"keep_vanished_checkpoints": "it writes no checkpoints"},
    "SlowMoCallback": _WITHOUT_LIGHTNINGS_TRAINER
    | {
        "elastic": "transformers' Trainer derives its data and saves from its own step count, which a joining worker "
        "cannot set, so use Lightning's Trainer or local_steps",
        "keep_vanished_checkpoints": "the per-worker files are in the checkpoint's folder, and vanish with it",
        "track_skipped_steps": "transformers' Trainer takes every step on all ranks",
    },
}
"""For each loop, the options that it does not take, with the cause."""

HOOKED = {
    "SlowMoStrategy": "QuantizedStrategy",
    "SlowMoModelParallelStrategy": "QuantizedModelParallelStrategy",
    "SlowMoFabricStrategy": "QuantizedFabricStrategy",
}
"""The class that runs ``quantized`` in place of each strategy."""


def options_of_loop(loop: str) -> list[str]:
    """Return the names of the options that a loop takes."""
    return [name for name in NAMES if name not in REFUSED[loop]]


def take_arguments(
    loop: str, algorithm: Algorithm | str, given: dict[str, Any], *consumers: Any
) -> tuple[Algorithm, Options]:
    """Take the algorithm's settings and the options out of a loop's keyword arguments.

    Raises:
        TypeError: if an argument is unknown, or the loop does not take it.
        ValueError: if a value is invalid, or another class runs this algorithm.
    """
    if loop in HOOKED and isinstance(configuration(algorithm), Quantized):
        raise ValueError(f"'quantized' is a communication hook, which {loop} does not run: use {HOOKED[loop]}().")
    if name := next((name for name in given if name in REFUSED[loop]), None):
        raise TypeError(f"{loop} does not take {name}, because {REFUSED[loop][name]}.")
    options = Options(**{name: given.pop(name) for name in NAMES if name in given})
    return with_settings(loop, algorithm, given, *consumers, options=options_of_loop(loop)), options
