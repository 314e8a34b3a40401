"""Membership of a fixed set of workers, which sync after the same steps and fail together.

Every sync starts with a *control all-gather* of a few numbers per process. All ranks draw the same conclusions from it,
so no rank launches a collective that the others do not. Algorithms that sync at every step or two draw them one sync
late, and so need not wait for the all-gather. A streamed sync is thus launched before a diverged worker is known. Its
result is then discarded, and the next sync raises the error.

All workers sync and agree after the same step, because Lightning and the user run collectives of their own in between.
A worker that needs the others between two syncs, to stop or to save, therefore closes the
:mod:`~lightning_slowmo.engine.membership.lease`.
"""

import warnings
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import numpy as np
import torch
from lightning_utilities.core.rank_zero import rank_zero_info

from lightning_slowmo.algorithms.all_reduce import (
    _MEETING,
    _STEPPED,
    NO_STEP,
    AveragedGradients,
    GradientExchange,
    gather_gradient_summary,
)
from lightning_slowmo.communication.buckets import wait_for
from lightning_slowmo.communication.checksums import launch_finite_check, norms
from lightning_slowmo.communication.interfaces import describe_interface
from lightning_slowmo.communication.wait_clock import TIMES
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.averaged_model import AveragedModel
from lightning_slowmo.engine.membership.agreement import agree_on_parameters, mean_rates
from lightning_slowmo.engine.membership.base import EQUAL_BATCHES, REQUESTS, Agreement, Membership, Trigger
from lightning_slowmo.engine.membership.control import Gathered, launch_control
from lightning_slowmo.engine.membership.lease import Lease
from lightning_slowmo.engine.membership.places import describe_wait, mismatch_error
from lightning_slowmo.engine.membership.recovery import recover
from lightning_slowmo.engine.monitors.data_monitor import DATA_DIFFER, DataMonitor, is_monitored
from lightning_slowmo.engine.monitors.sync_timer import SyncTimer
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.tensors.buffers import Description, Updates, digest
from lightning_slowmo.engine.tensors.drift_sample import SHORT
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.report import SyncReport, relative_drift


def supports_weights(runtime: Runtime) -> bool:
    """Return whether all of a runtime's averages take :attr:`Workers.shares` into account."""
    if isinstance(runtime, OuterLoop):
        return runtime._all_reduce.weighted
    return isinstance(runtime, AveragedGradients)


def sends_drift_sample(runtime: Runtime, number: int) -> bool:
    """Return whether the control message with this number carries a sample of a runtime's parameters."""
    if runtime.uses_previous_control and number % DRIFT_PERIOD:
        return False
    return not runtime.blocking_sync or is_monitored(runtime)


def describe_run(replica: Replica, workers: Workers) -> str:
    """Return a run's first line: the algorithm, its period, workers and kernels, and gloo's interface."""
    every, each = getattr(replica.algorithm, "sync_every", 1), workers.processes // workers.size
    kernels = dict.fromkeys(part._kernels.name for r in replica.runtimes for part in r.all_parts() if part._kernels)
    return (
        f"{type(replica.algorithm).__name__} with sync_every={every!r} on {workers.size} "
        f"{'worker' if workers.size == 1 else 'workers'} of {each} {'process' if each == 1 else 'processes'}; "
        f"{''.join(f'{name} kernels; ' for name in kernels)}gloo uses {describe_interface()}"
    )


BUFFER_PERIOD = 16
"""Steps between two comparisons of the buffers if the algorithm communicates at every step. Algorithms that exchange
gradients, and so wait at every step anyway, compare them at every step for as long as they keep differing."""

DRIFT_PERIOD = 3
"""A streamed algorithm's drift is sampled in one of this many control messages."""


class FixedMembership(Membership):
    """The workers of one process group. A lost worker is an error on all others, so every exchange commits.

    Attributes:
        global_step: returns the Trainer's count of steps under manual optimization, which control messages carry.
        latest: the last control messages for which this worker has waited.
        has_missed_save: whether this worker knows that the ranks have missed a checkpoint by step. Its control
            messages tell the others.
        before_giving_way: a collective that all workers run when some wait at a step and all others elsewhere.
    """

    timer: SyncTimer

    def __init__(self, workers: Workers) -> None:
        super().__init__(workers)
        self._in_flight: list[Callable[[], Gathered]] = []  # non-blocking control all-gathers
        self.global_step: Callable[[], int] = int
        self.latest: Gathered | None = None
        self.has_missed_save = False
        self.before_giving_way: Callable[[Gathered], Any] = bool
        self._sent: Callable[[], Gathered] | None = None  # the message of a meeting, with which it joins a sync
        self._step_announced: Callable[[], Any] = bool  # waits for the last message of _announce_update()
        self._finite = launch_finite_check(())  # of the rows of the latest non-blocking sync
        self._divergence: Gathered | None = None  # messages that report NaN, and that other workers have yet to read
        self._drifts: dict[int, float] = {}  # the latest ones of the runtimes that send a drift sample
        self._drift_samples: dict[int, Callable[[], np.ndarray[Any, Any]]] = {}  # from before the last sync
        self._data_monitors = defaultdict[int, DataMonitor](DataMonitor)
        self._description: Callable[[], Description] | None = None  # of the buffers, for the next control message
        self._buffers_differed = self._compared_batches = self._warned_of_data = False

    def attach(self, replica: Replica, weight: float) -> AveragedModel:
        """Collective: take charge of a replica, and compute each worker's share in averages."""
        self.replica, workers = replica, self.workers
        self._lease, self.timer = Lease(workers), SyncTimer(replica, workers)
        weights = workers.gather_objects((workers.rank, weight))  # the processes of one worker add up
        if len({value for _, value in weights}) > 1:
            if not all(supports_weights(part) for runtime in replica.runtimes for part in runtime.all_parts()):
                raise ValueError(
                    f"{type(replica.algorithm).__name__} does not support weighted averaging: remove weight=, or use "
                    "LocalSGD, SlowMo, DiLoCo or AllReduce."
                )
            total = sum(value for _, value in weights)
            sums = (sum(value for rank, value in weights if rank == worker) for worker in range(workers.size))
            workers.shares = [workers.size * value / total for value in sums]
        if replica.algorithm.overlap_steps:  # now, so that a lack of sockets is an error before training
            workers._open_lanes()
        self._log_first_line()
        return AveragedModel(replica)

    def _log_first_line(self) -> None:
        if self._is_first_process():
            rank_zero_info(describe_run(self.replica, self.workers))

    def _is_first_process(self) -> bool:
        return self.workers.control is not None and self.workers.control.rank() == 0

    def after_step(self, *indices: int) -> Trigger | None:
        """Sync when the period is complete, or when a closed lease ends after this step."""
        due = tuple(index for index in indices if self.replica.runtimes[index].due())
        index = (due or indices)[0]
        runtime = self.replica.runtimes[index]
        if due or (not runtime.communicates_every_step and self._agrees_early()):
            # To skip a diverged worker, the others must know about it before they use its messages.
            frequent = runtime.uses_previous_control or runtime.communicates_every_step
            return Trigger(index, due, non_blocking=bool(due) and frequent and self.on_nonfinite == "raise")
        return None

    def _agrees_early(self) -> bool:
        """Return whether a control all-gather follows this step."""
        if self.requests != self.agreed_requests:
            self._lease.close(self.round)
        return self._lease.ends_after(sum(runtime.steps for runtime in self.replica.runtimes), self.round)

    def prefetch(self, trigger: Trigger) -> None:
        """Launch the copies for the control message."""
        self._description = self.replica.launch_buffer_description() if self._compares_buffers(trigger) else None
        rounds = (self.round, self.round + 1) if self._description else (self.round,)  # a buffer sync may follow
        self._drift_samples = {
            index: self.replica.drift_samples[index].launch_short(runtime)
            for index, runtime in enumerate(self.replica.runtimes)
            if any(sends_drift_sample(runtime, number) for number in rounds)
        }
        if any(runtime.communicates_every_step for runtime in self.replica.runtimes):
            self._finite()  # such a sync waits only for the previous step's kernels, which is not its own time either
        if self._is_streamed(trigger):
            self._finite = self._launch_row_check()

    def _is_streamed(self, trigger: Trigger) -> bool:
        return trigger.non_blocking and self.replica.runtimes[trigger.stepped or 0].uses_previous_control

    @property
    def _sends_unchecked(self) -> bool:
        """Whether workers may launch an all-reduce of their values before they know that all are finite."""
        return self.on_nonfinite == "raise" and any(r.uses_previous_control for r in self.replica.runtimes)

    @property
    def position(self) -> int:
        """A count of the exchanges that this worker has entered, which all workers enter in the same order."""
        return self.round

    def meet(self, trigger: Trigger, *flags: str) -> Gathered | None:
        """Collective: exchange the control messages of a meeting, which need no look at the model.

        Unless all workers are in that meeting, or some start the runtimes, a sync with the same trigger must follow.

        Returns:
            The messages; None if that sync is a gossip round, which has none.
        """
        with self.workers.counted_as(0):  # it belongs to a collective of the user's, which does not count either
            wait = self._launch_control(trigger, *flags, checked=False)
            gathered = self.latest = wait()
        if gathered.all_meet or gathered.starts:
            self.round -= 1
        else:
            self._sent = wait
        return gathered

    def note_missed_save(self) -> None:
        """Set :attr:`has_missed_save`, here at once and on the other workers with the next control message."""
        self.has_missed_save = True

    def meet_in_lockstep(self, steps: bool = False) -> bool:
        """Collective: return whether the workers exchange gradients. If so, raise unless all meet, or all step."""
        with self.workers.counted_as(0):
            self._announce_step(0 if steps else _MEETING)
        return self._exchanges_gradients

    def agree(self, trigger: Trigger) -> Agreement | None:
        """Collective: run the control all-gather. An optimizer is synced if it is due on any worker."""
        if trigger.barrier:
            self._announce_step(NO_STEP)
        elif trigger.stepped is not None:
            self._announce_update()
        earlier, self._in_flight = self._in_flight, []
        current, self._sent = self._sent or self._launch_control(trigger), None
        if self._divergence and "buffer_sync" not in current().anywhere:
            divergence, self._divergence = self._divergence, None
            self._recover(divergence)
        for wait in earlier:
            if not self._read(wait()):
                return None
        late_changes = [runtime.reported_changes for runtime in self.replica.runtimes]
        gathered = None
        may_differ = self.workers._may_skip and len(self.replica.runtimes) > 1  # in the optimizer that is due
        if not trigger.non_blocking or "clock" in self.agreed_requests or may_differ:
            gathered = self.latest = self._checked(current(), trigger)
            if self._sends_unchecked and {"nonfinite", "non_blocking"} <= gathered.anywhere:
                self._divergence = self._divergence or gathered  # the others need this worker until their next sync
            if not self._read(gathered):
                return None
            self._read_current(gathered)
            due = self._due(gathered)
        else:
            self._in_flight = [current]
            due = [*trigger.due]
        if due:
            self._prepare_sync({self.replica.runtimes[index]: late_changes[index] for index in due}, gathered)
        if due and not self._compared_batches:
            self._warn_of_equal_batches()
        return Agreement(due, drifts=self._known_drifts())

    def _checked(self, gathered: Gathered, trigger: Trigger) -> Gathered:
        """Collective: repeat a control all-gather if a meeting's message has stood in for a worker that joins the sync.

        Raises:
            SyncError: if all workers wait, and in different places.
        """
        if gathered.wait_apart and "by_step" in gathered.anywhere:
            self.before_giving_way(gathered)
        elif gathered.wait_apart:
            wait = describe_wait(trigger.meeting or trigger.place, trigger.steps, self.global_step())
            raise mismatch_error(self.workers.gather_objects(wait))
        if "meeting" not in gathered.anywhere or "non_blocking" in gathered.anywhere:  # those workers have continued
            return gathered
        return self._launch_control(trigger)()

    def _read_current(self, gathered: Gathered) -> None:
        """Collective: catch up with the other workers, after the control all-gather for which this one has waited."""
        self._merge_progress(gathered)
        if "buffer_sync" in gathered.anywhere:  # this worker has run out of batches
            self._launch_buffer_sync()

    def _prepare_sync(self, changes: dict[Runtime, list[str]], gathered: Gathered | None) -> None:
        """Collective: agree on rates, parameters and buffers, as far as control messages ask for it.

        Args:
            changes: for each runtime that is due, what the earlier control messages have reported.
            gathered: the current control messages; None if they are still in flight.
        """
        replica = self.replica
        replica.apply_outer_step(*changes)  # with overlap == sync_every; each needs the rates of its own period
        for runtime, earlier in changes.items():
            for part in runtime.with_bases():
                part.rates = part.local_rates()
            if gathered and not runtime.communicates_every_step and not runtime.uses_previous_control:
                changes[runtime], runtime.reported_changes = [*earlier, *runtime.reported_changes], []
                self._agree_on_rates(runtime, gathered)
        if changed := [runtime for runtime, kinds in changes.items() if "parameters" in kinds]:
            if self._sends_unchecked:  # restarted and frozen parameters are averaged at once, and as a whole
                self._require_finite()
            agree_on_parameters(replica, changed)
        self._buffers_differed = any("buffers" in kinds for kinds in changes.values())
        # Gossip has no all-reduce that could carry the statistics, and streaming has one per fragment.
        ending = (r for r in changes if isinstance(r, OuterLoop) and r.steps_since_sync >= r.period)
        replica.request_buffer_sync(any(not runtime.fragment_index for runtime in ending), self._buffers_differed)

    def _require_finite(self) -> None:
        """Collective: raise SyncError on all workers if a parameter of any is NaN or infinite."""
        finite = self.workers.gather_objects(wait_for(launch_finite_check(self.replica.parameters())))
        if not all(finite):
            self._in_flight, self._divergence = [], None
            recover(self.replica, torch.tensor(finite), skip=False)

    def _agree_on_rates(self, runtime: Runtime, gathered: Gathered) -> None:
        """Collective: average the learning rates if they differ, as when a scheduler follows the local loss."""
        if gathered.differs("rates"):
            for part in runtime.with_bases():
                part.rates = mean_rates(self.workers.gather_objects(part.rates))[: len(part.rates)]

    def _known_drifts(self) -> dict[int, float]:
        """Return the drifts that a sync need not measure, because they are 0 or the control messages carry them."""
        runtimes = enumerate(self.replica.runtimes)
        return {i: self._drifts.get(i, 0.0) for i, r in runtimes if r.in_lockstep or not r.blocking_sync}

    def exchange(self, agreement: Agreement, average_one: Callable[[int], SyncReport]) -> SyncReport:
        """Collective: average what is due."""
        report, is_unchecked = SyncReport(count=0), self._sends_unchecked
        for index in agreement.due:
            runtime = self.replica.runtimes[index]
            report += average_one(index)
            if is_unchecked and isinstance(runtime, OuterLoop):
                runtime._discard_newest_if(self._divergence_so_far())
        cosines = [monitor.cosine for monitor in self._data_monitors.values() if monitor.cosine is not None]
        fields = vars(report).copy()  # replace() would read the drift from a GPU
        fields["drift_cosine"] = max(cosines, default=None)
        return SyncReport(**fields)

    def sync_buffers(self) -> None:
        """Collective: write the buffers that have arrived, and send those that a sync has asked for.

        A control message lets workers that wait at a barrier take part. No training worker waits for it.
        """
        if self.replica.buffer_requests:
            self._announce_step(0)
            self._in_flight.append(self._launch_control(Trigger(non_blocking=True), "buffer_sync"))
            self._launch_buffer_sync()
        self.replica.write_due_buffers()

    def _launch_buffer_sync(self) -> None:
        """Collective: send the buffers. The result is empty if a diverged worker turns out to have taken part."""
        self.replica.launch_buffer_sync()
        if self._sends_unchecked and (wait := self.replica.buffers_in_flight):
            is_void = self._divergence_so_far()

            def checked() -> Updates:
                updates = wait()
                return {} if is_void() else updates

            self.replica.buffers_in_flight = checked

    def _divergence_so_far(self) -> Callable[[], bool]:
        """Return a function that waits for the control messages launched so far, and returns whether one reports NaN.

        They precede the all-reduce that is launched now, so they arrive no later than its result.
        """
        known, unread = self._divergence is not None, [*self._in_flight]
        return lambda: known or any("nonfinite" in wait().anywhere for wait in unread)

    def read_findings(self) -> None:
        """Wait for non-blocking control all-gathers, and record their findings."""
        for wait in self._in_flight:
            self._record_findings(wait())

    def drain(self) -> None:
        """Wait for non-blocking control all-gathers, and keep only their findings."""
        self.read_findings()
        self._step_announced()
        self._in_flight, self._finite, self._divergence = [], launch_finite_check(()), None

    def _release(self) -> None:
        self.timer.close()
        self._finite, self._drift_samples, self._description = launch_finite_check(()), {}, None

    def _announce_step(self, place: int) -> None:
        """Join the gradients' summary, if the algorithm has one, so that peers detect an exhausted loader."""
        if self._exchanges_gradients:
            gather_gradient_summary(self.workers, place)

    def _announce_update(self) -> None:
        """Launch that all-gather after a step, so that a worker that has exchanged gradients and not stepped raises."""
        if self.workers._may_skip and self._exchanges_gradients:
            self._step_announced()
            with self.workers.counted_as(0):
                self._step_announced = self.workers.gather_numbers(torch.tensor([_STEPPED, 0], dtype=torch.float64))

    @property
    def _exchanges_gradients(self) -> bool:
        return any(isinstance(runtime, GradientExchange) for runtime in self.replica.all_runtimes())

    def _compares_buffers(self, trigger: Trigger) -> bool:
        """Return whether this worker's control message has a digest of its buffers."""
        if trigger.stepped is None:
            return trigger.barrier
        runtime = self.replica.runtimes[trigger.stepped]
        if runtime.communicates_every_step:
            phase = runtime.steps % BUFFER_PERIOD  # in phase 2, the result of phase 1 is still in flight
            return phase == 1 or (runtime.parameters_identical and (phase == 2 or self._buffers_differed))
        return not (runtime.uses_previous_control and runtime.fragment_index)

    def _has_nonfinite_parameters(self, trigger: Trigger) -> bool:
        """Return whether a parameter is NaN or infinite.

        A streamed sync answers for the rows that it sends, and any other non-blocking sync for the previous one's.
        """
        if self._is_streamed(trigger):  # the check of prefetch() also saw constant infinities, which are hidden now
            return not (self._finite() or wait_for(self._launch_row_check()))
        if trigger.non_blocking:  # a GPU may still be checking this sync's rows
            finite = self._finite
            self._finite = self._launch_row_check()
        else:
            finite = launch_finite_check(self.replica.parameters())
        return not finite()

    def _launch_row_check(self) -> Callable[[], bool]:
        return launch_finite_check([x for runtime in self.replica.runtimes for x in runtime.rows_sent_next()])

    def _launch_control(self, trigger: Trigger, *flags: str, checked: bool = True) -> Callable[[], Gathered]:
        """Collective: launch the all-gather of this process's control message; without ``checked``, of no findings."""
        replica, runtimes = self.replica, self.replica.runtimes
        nonfinite = checked and not flags and self._has_nonfinite_parameters(trigger)
        booleans = {name: getattr(trigger, name) for name in ("non_blocking", "barrier", "meeting")}
        booleans |= {"nonfinite": nonfinite, "missed_save": self.has_missed_save}
        flags += tuple(name for name, value in booleans.items() if value)
        # Two bits for each runtime: whether it is due, and whether its parameters have changed.
        changed = [checked and replica.trained.has_changed(runtime) for runtime in runtimes]
        status = [(i in trigger.due) + 2 * each for i, each in enumerate(changed)]
        describe_buffers, self._description = self._description or replica.describe_buffers, None
        fields: dict[str, Sequence[float]] = {
            "poll_duration": [self._lease.poll_duration],
            "buffers": [digest(describe_buffers()) if checked and self._compares_buffers(trigger) else -1],
            "rates": [digest([runtime.local_rates() for runtime in runtimes]) if checked else -1],
            "status": status,
            "counts": [count for r in replica.all_runtimes() for count in (r.steps, r.steps_since_sync, r.period)],
        }
        interval = self.timer.end_interval()
        fields["times"] = interval.times.view(np.float64).tolist()
        fields |= self._more_fields(trigger)
        # Without a blocking sync the drift rides on the control message; its own would queue behind the all-reduce.
        samples, steps = {}, [runtime.steps for runtime in runtimes]
        for index, runtime in enumerate(runtimes):
            if sends_drift_sample(runtime, self.round):
                samples[index] = self._drift_sample(index) if checked else np.zeros(SHORT)
        fields |= {f"sample {index}": (sample * self.workers.share).tolist() for index, sample in samples.items()}
        self.round += 1
        requests, place = self.requests.intersection(REQUESTS), trigger.meeting or trigger.place
        wait = launch_control(self.workers, {*flags, *requests}, fields, place, self.global_step())

        @cache
        def result() -> Gathered:
            self.has_missed_save |= "missed_save" in wait().anywhere
            self.timer.split.add(interval, np.ascontiguousarray(wait()["times"]).view(TIMES).ravel())
            while samples and "meeting" not in wait().anywhere:
                index, sample = samples.popitem()
                rows = wait()[f"sample {index}"]
                rows = rows[self.workers._peer_rows(len(rows))]
                self._drifts[index] = relative_drift(sample, rows.mean(0))
                # A worker at a barrier lags behind the others, whatever its data.
                if is_monitored(runtimes[index]) and "barrier" not in wait().anywhere:
                    self._data_monitors[index].observe(runtimes[index], steps[index], rows)
                    self._warn_if_data_differ(self._data_monitors[index], steps[index])
            return wait()

        return result

    def _drift_sample(self, index: int) -> np.ndarray[Any, Any]:
        runtime, sample = self.replica.runtimes[index], self.replica.drift_samples[index]
        return wait_for(self._drift_samples.get(index) or sample.launch_short(runtime))

    def _more_fields(self, trigger: Trigger) -> dict[str, Sequence[float]]:
        """Return the fields that a subclass adds to the control message."""
        return {}

    def _read(self, gathered: Gathered) -> bool:
        """Record what any rank has requested and found. Return False if a worker had diverged, and was reset."""
        meeting = "meeting" in gathered.anywhere
        if not meeting:  # otherwise the workers are in different batches, and cannot act together
            self.agreed_requests = gathered.anywhere.intersection(REQUESTS)
        self.requests |= gathered.anywhere.intersection(REQUESTS)
        if "barrier" in gathered.anywhere:  # timed callbacks broadcast at the end of a batch, so all must be in one
            self.agreed_requests.discard("clock")
        self.all_at_barrier = "barrier" in gathered.anywhere and not meeting and bool(gathered.flag("barrier").all())
        if self.all_at_barrier:  # as before each validation and each checkpoint
            self.timer.pause()
        self._lease.adapt_to(float(gathered["poll_duration"].max()))
        self._record_findings(gathered)
        if "nonfinite" in gathered.anywhere and self._divergence is None:
            self._recover(gathered)
            return False
        return True

    def _recover(self, gathered: Gathered) -> None:
        """Collective: reset the diverged workers, or raise SyncError."""
        recover(self.replica, torch.from_numpy(~self._diverged(gathered)), skip=self.on_nonfinite == "skip")

    def _diverged(self, gathered: Gathered) -> np.ndarray[Any, Any]:
        """Return for each process whether it has diverged."""
        return gathered.flag("nonfinite")

    @staticmethod
    def _due(gathered: Gathered) -> list[int]:
        return [index for index, status in enumerate((gathered["status"] % 2).max(0).tolist()) if status]

    def _record_findings(self, gathered: Gathered) -> None:
        for index in self._due(gathered):
            self.replica.runtimes[index].reported_changes = self._findings(gathered, index)

    def _findings(self, gathered: Gathered, index: int) -> list[str]:
        """Return what the sync of a runtime that is due must deal with: "parameters", "buffers", or both."""
        found = {"parameters": gathered["status"][:, index].max() >= 2, "buffers": gathered.differs("buffers")}
        return [name for name, value in found.items() if value]

    def _merge_progress(self, gathered: Gathered) -> None:
        """Adopt the highest step counts, as a worker without batches lags behind."""
        counts = gathered["counts"].max(0).astype(int).reshape(-1, 3).tolist()
        for runtime, highest in zip(self.replica.all_runtimes(), counts, strict=True):
            runtime.merge_progress(*highest)

    def _warn_if_data_differ(self, monitor: DataMonitor, step: int) -> None:
        """Warn once for all optimizers, on the first process of the first worker."""
        rank = self.workers.control.rank() if self.workers.control else self.workers.rank
        if rank == 0 and not self._warned_of_data and monitor.data_differ:
            self._warned_of_data = True
            warnings.warn(DATA_DIFFER.format(cosine=monitor.cosine, step=step), stacklevel=2)

    def _warn_of_equal_batches(self) -> None:
        """Collective: warn if parameters and gradients are identical on all workers without an exchange."""
        self._compared_batches, parameters = True, self.replica.parameters()
        local = tuple(norms([*parameters, *(p.grad for p in parameters if p.grad is not None)]).tolist())
        identical = len(set(self.workers.gather_objects(local))) == 1
        if (
            identical
            and self.workers.size > 1
            and not any(runtime.parameters_identical for runtime in self.replica.all_runtimes())
        ):
            warnings.warn(EQUAL_BATCHES, stacklevel=2)
