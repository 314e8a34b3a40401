"""The state that all hooks of a Trainer's strategy share."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from types import ModuleType
from typing import Any, ClassVar, cast

from lightning_slowmo.checkpoints.checkpoint_io import StreamsCheckpoints
from lightning_slowmo.checkpoints.tracker import CheckpointTracker
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.elastic.configuration import Elastic
from lightning_slowmo.engine.engine import Engine, SyncReport
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.strategies.adapters.optimizer_steps import StepInParts
from lightning_slowmo.strategies.fit.clocks import Clocks
from lightning_slowmo.strategies.fit.padding import Padding
from lightning_slowmo.strategies.fit.skipping import Skipping
from lightning_slowmo.strategies.fit.stopping import Stopping
from lightning_slowmo.strategies.fit.sync_log import SyncLog
from lightning_slowmo.strategies.lightning.first_host import LoadsFromFirstHost
from lightning_slowmo.strategies.lightning.lightning_patches import Patches, require_internals
from lightning_slowmo.strategies.lightning.startup import StartupHooks
from lightning_slowmo.strategies.lightning.typed_bases import Trainer
from lightning_slowmo.strategies.options import Options


class HoldsEngines(StreamsCheckpoints, LoadsFromFirstHost, StartupHooks):
    """Holds one engine per worker in this process."""

    package: ClassVar[ModuleType]
    """The Lightning package of a subclass: ``lightning.pytorch`` or ``pytorch_lightning``."""

    # The options, from the constructor.
    algorithm: Algorithm
    options: Options = Options()
    elastic: Elastic | None = None

    # What every hook may use, also in a test, validation or prediction without a fit.
    workers: Workers
    engines: list[Engine]  # one for each worker in this process; none before a fit
    active_worker: int  # an index into them
    _patches: Patches  # undone at teardown
    _stepping: set[int]  # the workers that are stepping through the strategy
    _tracker: CheckpointTracker
    _averaged_for_checkpoint: bool  # whether the average was loaded only for a checkpoint
    _checkpoint_path: Any  # of the checkpoint that was read last
    _load_options: dict[str, Any]  # with which it was read; set only then
    _report: SyncReport | None = None  # from spawned processes

    # What a fit sets. A hook that can also run without a fit must first check that there is an engine.
    _stopping: Stopping
    _sync_log: SyncLog
    _clocks: Clocks  # until teardown
    _direct_steps: list[list[StepInParts]]  # by worker and optimizer; until teardown
    _padding: Padding | None = None  # until teardown
    _skipping: Skipping | None = None  # until teardown, and only for fixed workers
    _first_batch: bool  # whether the next batch is the first of the run
    _batch_begun = False  # whether the strategy's callback has begun this batch
    _synced: bool  # whether this step had a sync; if syncs are streamed, the last of a period

    def _configure(self, algorithm: Algorithm, options: Options) -> None:
        require_internals(self)
        self.algorithm, self.options, self.elastic = algorithm, options, options.elastic
        self._reset()

    def _reset(self) -> None:
        self.workers, self.engines, self.active_worker = Workers(), [], 0
        self._patches = Patches()
        self._stepping = set()
        self._averaged_for_checkpoint, self._checkpoint_path = False, None
        self._tracker = CheckpointTracker(self.options.keep_vanished_checkpoints)

    @property
    def _trainer(self) -> Trainer:
        """The Trainer; None until the strategy is connected to a module."""
        return cast(Trainer, self.lightning_module._trainer if self.lightning_module is not None else None)

    @property
    def sync_timeout(self) -> timedelta:
        """How long a worker waits for the others."""
        return self.options.timeout_or(getattr(self, "_timeout", None))

    @property
    def engine(self) -> Engine:
        """The engine of the worker in this process; None before a fit."""
        return self.engines[self.active_worker] if self.engines else None  # type: ignore[return-value]

    @property
    def report(self) -> SyncReport | None:
        """Totals of all syncs of the last fit; None before one."""
        return self.engine.total if self.engine else self._report

    @property
    def own_rank(self) -> int:
        """The rank under which this process saves its per-worker state."""
        return self.global_rank

    @property
    def _own_ranks(self) -> Sequence[int | str]:
        """The ranks of all per-worker files that this process writes."""
        return range(len(self.engines)) if len(self.engines) > 1 else [self.own_rank]

    @property
    def _process_count(self) -> int:
        """The Trainer's ``world_size``, except that simulated workers have one process in all hooks."""
        return 1 if len(self.engines) > 1 else self._trainer.world_size

    def for_each_worker(self, function: Callable[[], Any]) -> Any:
        """Call a function once for each worker in this process: there is one, unless workers are simulated."""
        return function()

    @property
    def _collectives_usable(self) -> bool:
        """Whether an engine exists and no exception has stopped this worker, so that collectives can complete."""
        if self.engine is None:
            return False
        return self._trainer.state.status != "interrupted" or self.engine.has_agreed("terminate")

    @contextmanager
    def _before(self, place: str) -> Iterator[None]:
        """In this context, let the barriers of all workers in this process admit only ranks that do the same next."""
        with ExitStack() as stack:
            for engine in self.engines:
                stack.enter_context(engine._before(place))
            yield
