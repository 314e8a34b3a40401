"""The interface between the engine and the set of workers: who takes part in a sync, and what happens if it fails.

:class:`~lightning_slowmo.engine.membership.fixed.FixedMembership` implements it for one process group that lasts the
whole run, :class:`~lightning_slowmo.elastic.membership.ElasticMembership` for workers that join and leave.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.averaged_model import AveragedModel
from lightning_slowmo.engine.monitors.sync_timer import SyncTimer
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.runtime.base import Algorithm
from lightning_slowmo.runtime.report import SyncReport

REQUESTS: tuple[str, ...] = "stop", "terminate", "save", "validate", "clock"
"""Actions that all workers take once one of them requests it: end training, exit after SIGTERM, save, validate, or run
the callbacks whose time is up."""

EQUAL_BATCHES = (
    "All workers have taken the same steps. Either they train on the same batches: give each rank its own data, or "
    "seed its random numbers by rank. Or something else all-reduces their gradients, such as torch's replicate() or a "
    "dist.all_reduce in the loop: remove it, because the syncs take its place."
)


@dataclass(frozen=True)
class Trigger:
    """The reason for which this worker enters a sync.

    Attributes:
        stepped: index of the optimizer that has just stepped; None outside a training step.
        due: indices of the optimizers whose periods this step has completed.
        non_blocking: whether to use the control messages of the previous sync, so that no rank waits for a straggler.
        barrier: whether this worker waits for all others to reach the same point.
        finished: whether this worker has ended training.
        called: whether a worker has called for an agreement between two gossip rounds.
        meeting: the place at which this worker waits for the others, such as the name of a collective of the user's.
            It is empty outside the meetings of :mod:`~lightning_slowmo.engine.skipped_steps`.
        place: what follows the barrier; outside a meeting, one of :mod:`~lightning_slowmo.engine.membership.places`.
        steps: the optimizer steps that this worker had counted when it began to wait there.
    """

    stepped: int | None = None
    due: tuple[int, ...] = ()
    non_blocking: bool = False
    barrier: bool = False
    finished: bool = False
    called: bool = False
    meeting: str = ""
    place: str = ""
    steps: int = 0


@dataclass(frozen=True)
class Agreement:
    """What a sync averages. It is the same on all workers that take part.

    Attributes:
        due: indices of the optimizers whose parameters are averaged.
        sync_all: whether all their parameters are averaged without compression, whatever the algorithm has scheduled.
        drifts: this worker's drift, for the optimizers whose drift the control messages have already revealed.
        provisional: whether another sync follows at once, because too few workers are present, or others need it.
        peers_only: whether the sync is a gossip round for which the other workers do not wait.
    """

    due: Sequence[int]
    sync_all: bool = False
    drifts: Mapping[int, Any] = field(default_factory=dict)
    provisional: bool = False
    peers_only: bool = False


class Membership(ABC):
    """Decides when this worker syncs and with whom, and runs the agree and commit phases of a sync.

    Attributes:
        requests: the :data:`REQUESTS` that this worker has made or received.
        agreed_requests: the requests that every rank has received, and on which it can therefore act.
        all_at_barrier: whether all workers were waiting at a barrier in the last agreement.
        round: the number of agreements so far.
        worker_id: a number that differs between workers and is the same on all processes of one worker.
        joined: whether this worker has the state of the run and may train.
        active: whether other workers need this one in further syncs although it has ended training.
        on_nonfinite: ``"raise"`` or ``"skip"``, as for the engine.
        timer: splits the time, if the control messages carry its measurements.
    """

    joined, active, on_nonfinite = True, False, "raise"
    timer: SyncTimer | None = None

    def __init__(self, workers: Workers) -> None:
        self.workers, self.worker_id = workers, workers.rank
        self.requests, self.agreed_requests = set[str](), set[str]()
        self.all_at_barrier, self.round = False, 0

    def adapt(self, algorithm: Algorithm) -> Algorithm:
        """Return the algorithm with the settings that this kind of membership requires."""
        return algorithm

    @abstractmethod
    def attach(self, replica: Replica, weight: float) -> AveragedModel:
        """Collective: take charge of a replica, and return the model that validation and checkpoints are to see.

        Raises:
            ValueError: if the replica's algorithm is not supported.
        """

    @abstractmethod
    def after_step(self, *indices: int) -> Trigger | None:
        """Return the reason to sync after a step of the optimizers with these indices, or None to train on."""

    def prefetch(self, trigger: Trigger) -> None:
        """Launch the copies from a GPU that :meth:`agree` reads, so that the sync waits for the GPU only once."""

    @abstractmethod
    def agree(self, trigger: Trigger) -> Agreement | None:
        """Collective: exchange control messages and return what is averaged; None if no sync takes place."""

    @abstractmethod
    def exchange(self, agreement: Agreement, average_one: Callable[[int], SyncReport]) -> SyncReport:
        """Collective: call ``average_one`` with the index of each optimizer that is due, and add up the reports."""

    def commit(self, agreement: Agreement) -> bool:
        """Collective: return whether the exchange has succeeded on all workers; if not, roll it back."""
        return True

    def sync_buffers(self) -> None:
        """Collective: let the buffers follow the last syncs. As with DDP, they change only before a forward pass."""

    def clear_request(self, request: str) -> None:
        """Forget a request on which all workers have acted."""
        self.requests.discard(request)
        self.agreed_requests.discard(request)

    def has_diverged(self) -> bool:
        """Return whether a sync has found NaN or infinity on this worker, and no reset has followed."""
        return False

    def drain(self) -> None:
        """Wait for control messages that are in flight, and discard them."""

    def read_findings(self) -> None:
        """Wait for control messages that are in flight, and record their findings in the runtimes."""

    def _release(self) -> None:
        """Drop the copies from the device that were launched for control messages, and with them their CUDA events."""

    def close(self) -> None:
        """Leave the run."""
