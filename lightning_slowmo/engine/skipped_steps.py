"""Keeps a step that one worker skips, as for a non-finite gradient, from deadlocking with a collective of the user's.

Under DDP all ranks share the gradient, and so skip the same steps. Here the others take that step, and may wait in a
sync while this worker waits in the collective. The rule is:

    Each worker counts the steps that it takes, and the workers **meet** before each collective of the user's: they
    exchange one control message. One that finds the others in a sync instead joins it, and adopts their counts.

A meeting therefore changes nothing unless the program would deadlock. Workers may launch an asynchronous collective at
different points, so they do not meet before it. One that has long waited for it looks up whether the others need it.

A rank that waits in DDP's ``join()`` skips all further steps, and so joins the others' syncs in the same way. At its
end, all ranks continue from the average.

A sync of ``lean`` usually does not wait for the other ranks. With several optimizers, as in a GAN, it waits for one
round trip, because after a skip the ranks might be about to sync different optimizers.

In some programs, every rank must call ``step()``. A rank that leaves it out causes:

* an error as soon as the ranks wait in different places, with each one's line and steps. That happens if
  ``global_step`` decides on a collective, a save, ``consensus()``, or reading ``trainer.log_dir``, which is a
  broadcast. It also happens if the rank leaves out a collective with the step, or if one rank stops or saves on a
  signal or a clock before a rare collective, and another after it.
* an error in that step, if the algorithm exchanges gradients, as ``allreduce`` does.
* an error after the timeout, if a collective runs in a compiled function or a backward pass, in a subgroup of the
  ranks, or through ``torch.distributed._functional_collectives``. The same holds for two nested ``local_steps``, which
  warn at the start.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, cast

import torch

from lightning_slowmo.algorithms.all_reduce import NO_STEP
from lightning_slowmo.attributes import temporarily
from lightning_slowmo.communication.process_groups import SyncError
from lightning_slowmo.communication.user_collectives import JOIN, JOIN_END, listening
from lightning_slowmo.communication.waits import BLOCKED_SECONDS
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.engine.membership.base import Trigger
from lightning_slowmo.engine.membership.control import Gathered
from lightning_slowmo.engine.membership.fixed import FixedMembership
from lightning_slowmo.engine.membership.places import FIRST_STEP
from lightning_slowmo.engine.tensors.state import keeping_versions
from lightning_slowmo.runtime.base import Runtime

JOIN_WITHIN_A_WORKER = (
    "This process has run out of inputs in join() before the others of its worker, but the processes of a worker must "
    "take the same steps. Give them equally many batches, as DistributedSampler does, or use 'quantized'."
)

JOIN_IN_LOCKSTEP = "join() cannot make up for missing batches with this algorithm; with 'quantized' or 'slowmo' it can."


class SkippedSteps:
    """Lets one of several fixed workers meet the others before the user's collectives, until :meth:`close`.

    Args:
        engine: the worker's engine.
        global_step: returns the loop's own count of steps, for the control messages to carry.
        before_giving_way: a collective for the case that some workers wait at such a step, and all others elsewhere.
        fetched: returns how far the loop has fetched batches, if it may wait for the others between two batches.
        only_in_join: whether to leave all collectives alone but those of DDP's ``join()``. Any workers may use this.

    Attributes:
        launched: the number of the user's collectives so far.
        adopted: by optimizer, the steps that this worker has counted without taking them.
        lags_within_worker: whether this process has missed batches in ``join()`` that the others of its worker had.
    """

    def __init__(
        self,
        engine: Engine,
        global_step: Callable[[], int] = int,
        before_giving_way: Callable[[Gathered], Any] = bool,
        *,
        fetched: Callable[[], Sequence[int]] = list,
        only_in_join: bool = False,
    ) -> None:
        self.engine, self.membership = engine, cast(FixedMembership, engine.membership)
        self.launched, self.adopted = 0, Counter[int]()
        self._only_in_join, self.lags_within_worker = only_in_join, False
        workers, resources = engine.workers, ExitStack()
        if not only_in_join or (workers.node is None and isinstance(engine.membership, FixedMembership)):
            resources.enter_context(temporarily(engine, _before_start=self._before_start))  # a rank may have no batch
        if not only_in_join:
            resources.enter_context(temporarily(workers, _may_skip=True))
            hooks = {"global_step": global_step, "before_giving_way": before_giving_way}
            resources.enter_context(temporarily(self.membership, **hooks))
        if workers.control is not None:
            resources.enter_context(listening(self, workers.control))
        if workers._monitor:
            resources.enter_context(temporarily(workers._monitor, position=partial(self._position, fetched)))
        self.close = resources.close

    def _position(self, fetched: Callable[[], Sequence[int]]) -> Sequence[int]:
        return self.membership.position, self.launched, *fetched()

    @torch.compiler.disable
    def before_collective(self, name: str, group: Any = None) -> None:
        """Collective: meet before a blocking collective, for as long as its group waits; None is the default group."""
        ends_join = name == JOIN_END and self.engine.workers.node is None
        if self._only_in_join and not ends_join:
            return
        with self.engine.workers._waiting_as_long_as(group):
            gathered = self.meet(name)
        if gathered and ends_join:  # DDP is about to copy one rank's weights to all
            self.engine.enter_consensus(exact=True)
            self.engine.averaged_model.adopt()

    @torch.compiler.disable
    def before_join_round(self, rounds: int) -> None:
        """Check that the other ranks can train on without this one, which has missed some forward passes in ``join()``.

        Raises:
            SyncError: if they exchange gradients with it, or belong to its worker and may have reached a sync.
        """
        # DDP's first forward pass broadcasts the buffers, and without a meeting it must not be kept waiting.
        is_first_pass = self._only_in_join and not any(runtime.started for runtime in self.engine.runtimes)
        if self.engine.workers.node is not None:
            self.lags_within_worker |= rounds > 0
            if rounds and any(rounds >= _steps_until_sync(each) for each in self.engine.replica.all_runtimes()):
                raise SyncError(JOIN_WITHIN_A_WORKER)
        elif rounds == (1 if is_first_pass else 0):
            try:
                with self.engine.workers.counted_as(0):
                    self.membership._announce_step(NO_STEP)
            except SyncError as error:
                raise SyncError(f"{error} {JOIN_IN_LOCKSTEP}") from error

    def meet(self, place: str, adopts: bool = True) -> Gathered | None:
        """Collective: wait until all workers are at a place, and meanwhile join their syncs.

        Args:
            place: the name of the collective.
            adopts: whether missing steps were skipped. Otherwise this worker only waits, as in the engine's barrier.

        Returns:
            Their last control messages; None if they exchange gradients, and so cannot have taken different steps.

        Raises:
            SyncError: if they wait elsewhere.
        """
        if self.membership.meet_in_lockstep():
            return None
        flags: list[str] = []
        while not ((gathered := self.answer(place, *flags, adopts=adopts)) and gathered.all_meet):
            flags = ["behind"] if adopts else []
        if "behind" in gathered.anywhere:  # all workers then know the same counts and requests
            with self.interrupting_batch():
                self.engine.barrier()
        return gathered

    def answer(self, place: str, *flags: str, adopts: bool = True) -> Gathered | None:
        """Collective: send one message from a place, and take part in whatever it shows the others to wait for."""
        engine, trigger = self.engine, Trigger(barrier=True, meeting=place, steps=self.engine.replica.steps)
        engine._launch_deferred()
        gathered = self.membership.meet(trigger, *flags)
        if gathered and gathered.all_meet:
            return gathered
        if gathered:
            self._before_joining(gathered)
        with self.interrupting_batch(adopts):
            if gathered and gathered.starts:
                engine._start(engine.runtimes)
            else:
                self._join(trigger, gathered if adopts else None)
        return gathered

    def _before_joining(self, gathered: Gathered) -> None:
        """Read the messages of workers that are elsewhere, before the next message of this one."""

    def _before_start(self) -> None:
        """Collective: start together with the workers that have skipped their first step, and wait in a meeting."""
        if not self.membership.meet_in_lockstep(steps=True):
            self.answer(FIRST_STEP, "start")

    def _join(self, trigger: Trigger, gathered: Gathered | None) -> None:
        """Collective: join a sync. The steps that these messages show to be missing count with their learning rates."""
        engine = self.engine
        engine.leave_consensus()
        engine._start([r for r in engine.runtimes if r.steps != r.first_step])  # after a resume, that is no collective
        if gathered:
            highest = dict(zip(engine.replica.all_runtimes(), gathered["counts"].max(0)[::3], strict=True))
            for runtime in engine.runtimes:
                while runtime.steps < highest[runtime]:
                    engine.replica.apply_outer_step(runtime)
                    runtime.after_step()
        engine.sync(trigger)

    @torch.compiler.disable
    def before_wait(self, name: str, number: int, work: Any) -> None:
        """Wait for an asynchronous collective, and answer any worker that needs this one before it can launch that."""
        workers, start = self.engine.workers, time.monotonic()
        is_ignored = workers.node is not None if name == JOIN else self._only_in_join
        if is_ignored:
            return
        looked_at = start
        while workers._monitor and not work.is_completed():
            if (now := time.monotonic()) - start > workers.timeout.total_seconds():
                return
            if now - looked_at >= max(BLOCKED_SECONDS, (now - start) / 10):
                looked_at = now
                self.answer_if_needed(name, lambda launched, *_: launched < number)
            time.sleep(min(max(2e-5, (now - start) / 10), 1e-3))

    def answer_if_needed(self, place: str, is_behind: Callable[..., bool]) -> None:
        """Answer a worker that is blocked in an exchange which this one has not entered, if this one waits for it.

        Args:
            place: what this worker waits for.
            is_behind: returns whether a worker has yet to provide that, given its ``launched`` and ``fetched``.
        """
        monitor = self.engine.workers._monitor
        others = monitor.blocked_positions() if monitor else []
        is_needed = any(at > self.membership.position and is_behind(*progress) for at, *progress in others)
        if is_needed and not self.membership.meet_in_lockstep():
            self.answer(place)

    @contextmanager
    def interrupting_batch(self, adopts: bool = True) -> Iterator[None]:
        """Let a sync run wherever a collective may need it, also between a forward and a backward pass.

        That one backward pass then combines the synced weights with the earlier activations.
        """
        before = [runtime.steps for runtime in self.engine.runtimes]
        with keeping_versions(self.engine.module):
            yield
        if adopts:
            self.adopted += Counter({i: runtime.steps - before[i] for i, runtime in enumerate(self.engine.runtimes)})


def _steps_until_sync(runtime: Runtime) -> int:
    return runtime.period - runtime.steps_since_sync if runtime.steps_since_sync else runtime.next_period()
