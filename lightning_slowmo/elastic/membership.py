"""Membership of elastic workers, which may join, leave or fail at any time.

A worker whose period is complete sends its status to the rendezvous server (``slowmo-rendezvous``), which calls the
others; each arrives after its current step. The server replies with the *quorum*: the statuses of all workers that take
part. The quorum averages, and each member reports whether it has received everything. The server commits the sync only
if all have; otherwise the members roll back and retry with the remaining workers. A worker therefore always has the
state of one committed sync, plus its local steps.

A worker without the state of the last committed sync is *joining*: it loads that state from a peer. While the server is
unreachable, each worker is a quorum by itself; see :mod:`~lightning_slowmo.elastic.outage`.
"""

import logging
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import is_dataclass, replace
from datetime import timedelta
from math import inf, isfinite
from secrets import token_hex
from typing import Any

import torch.distributed as dist
from torch import Tensor

from lightning_slowmo.attributes import temporarily
from lightning_slowmo.communication.buckets import local_tensor, wait_for
from lightning_slowmo.communication.checksums import norms
from lightning_slowmo.communication.node_split import split_over_node
from lightning_slowmo.communication.process_groups import new_group
from lightning_slowmo.communication.watchdog import nccl_groups
from lightning_slowmo.communication.workers import SyncError, Workers
from lightning_slowmo.elastic import status
from lightning_slowmo.elastic.configuration import Elastic
from lightning_slowmo.elastic.connection import Connection
from lightning_slowmo.elastic.joining import Joiner
from lightning_slowmo.elastic.outage import ENDED_ALONE, FINAL_WAIT, Outage, prepare_merge
from lightning_slowmo.elastic.progress import ElasticSampler, Schedules, decorrelate_seeds
from lightning_slowmo.elastic.quorum import Quorum, backup
from lightning_slowmo.elastic.state import LastAverage, named_parameters, pack, restore
from lightning_slowmo.elastic.state_transfer import State, unreached
from lightning_slowmo.engine.membership.base import EQUAL_BATCHES, Agreement, Membership, Trigger
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.tensors.buffers import launch_buffer_sync, to_sync, write_buffers
from lightning_slowmo.engine.tensors.state import outer_step
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.model_tensors import shared_buffers
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.report import SyncReport

log = logging.getLogger("lightning.pytorch")


def processes_as_one_worker() -> Workers:
    """Collective: return the single worker that consists of all processes of ``torch.distributed``."""
    workers = Workers()
    if dist.is_initialized() and dist.get_world_size() > 1:
        workers.node, workers.processes = new_group(None, None), dist.get_world_size()
        workers.control = new_group("gloo", timedelta(days=7))  # rank 0 may wait for a quorum
        if workers.node in nccl_groups():
            workers.watch_nccl()
    return workers


class ElasticMembership(Membership):
    """The workers that are connected to a rendezvous server at each sync.

    Attributes:
        name: the random ID of this worker.
        run_id: the ID of the run, which is drawn at its first sync.
        sync_id: the ID of the last committed sync whose state this worker has; empty before it has joined.
        names: the IDs of that sync's members.
    """

    def __init__(self, config: Elastic, workers: Workers) -> None:
        super().__init__(workers)
        self.config, self.connection = config, Connection(config, workers)
        self.agreed_requests = self.requests  # a worker may act alone; "stop" reaches the others with its status
        self.name = workers.gather_objects(token_hex())[0]
        self.worker_id, self.joined, self.active = int(self.name[:6], 16), False, True
        self.run_id, self.sync_id, self._previous_sync_id, self.names = "", "", "", list[str]()
        self._reply: dict[str, Any] = {}  # the server's description of the current sync
        self._quorum: Quorum | None = None
        self._outage: Outage | None = None
        self._committed_syncs = 0  # of all optimizers; the runtimes also count those of an outage
        self._staged: list[tuple[Tensor, Tensor, Tensor]] = []  # each buffer, with its local and its synced values
        self._step_order: dict[int, None] = {}  # the optimizers in the order of their first steps
        self._step_started = time.monotonic()
        self._gradient_norm: float | None = 0.0  # of the period's first step; None once it has been compared

    def adapt(self, algorithm: Algorithm) -> Algorithm:
        """Turn overlap off, as a sync commits only complete averages, and fix what depends on the worker count."""
        settings: Any = algorithm
        if is_dataclass(algorithm) and hasattr(algorithm, "fragments") and getattr(algorithm, "overlap", 0) != 0:
            settings = replace(settings, overlap=0, fragments=settings.fragments or 1)
        return replace(settings, sgd_share=0.5) if vars(settings).get("sgd_share") == "auto" else settings

    def attach(self, replica: Replica, weight: float) -> LastAverage:
        """Take charge of a replica. A diverged worker always leaves the run with an error, and the others continue."""
        if any(runtime.communicates_every_step or runtime.needs_fixed_workers for runtime in replica.all_runtimes()):
            raise ValueError(
                f"{replica.algorithm!r} needs a fixed set of workers, because it gossips or communicates at every "
                "step: with Elastic, use an algorithm that averages at its syncs, such as 'slowmo' or 'lean', and "
                "Stages({0: 1, ...}) instead of PostLocal."
            )
        order = {id(p): position for position, p in enumerate(named_parameters(replica).values())}
        replica.expect_changing_workers(order)
        for runtime in replica.all_runtimes():
            runtime.merge_progress(self.config.steps, runtime.steps_since_sync, runtime.period)
            runtime.expect_workers(1)
        self.replica, self.weight, self.model = replica, weight, LastAverage(replica)
        self.joiner, self.schedules = Joiner(self.connection, replica), Schedules(replica.runtimes, self.config)
        self._adopt_step_counts()
        decorrelate_seeds(self.name)
        log.info("Waiting for the next sync. A new run needs min_workers=%d.", self.config.min_workers)
        return self.model

    def after_step(self, *indices: int) -> Trigger | None:
        """Sync when this worker's period is complete, or when the server announces that another worker's is."""
        runtimes, now = self.replica.runtimes, time.monotonic()
        for index in indices:
            self._steps[index] += 1
            self._step_order.setdefault(index)
        if runtimes[index].steps_since_sync == 1 and self._gradient_norm is not None:
            norm = float(norms(p.grad for p in self.replica.parameters() if p.grad is not None).sum())
            self._gradient_norm = norm if isfinite(norm) else 0.0  # JSON has no infinity, and 0 is not compared
        self.schedules.stepping = runtimes[index]
        self.requests |= {"stop"} if self.schedules.end_now() else set()
        # A sync changes the parameters of all optimizers, so it waits for the end of their round: before it, a pending
        # backward pass may still need them.
        end_of_round = [*self._step_order][-1] in indices and sum(r.steps_since_sync for r in runtimes) >= len(runtimes)
        if not end_of_round and runtimes[index].steps_since_sync < 2 * runtimes[index].period:
            return None
        left, seconds, self._step_started = self._steps_left(), now - self._step_started, now
        due = self.connection.call(lambda client: client.sync_due(seconds, left))
        return Trigger(index) if due or left <= 0 else None

    def _steps_left(self) -> int:
        """Return the number of steps until the first period of this worker ends."""
        runtimes = self.replica.all_runtimes()
        return min(0 if runtime.due() else runtime.period - runtime.steps_since_sync for runtime in runtimes)

    def close(self) -> None:
        """Leave the run, so that the other workers stop waiting for this one."""
        self._quorum = None
        self.connection.close()

    # 1. Agree ---------------------------------------------------------------------------------------------------------

    def agree(self, trigger: Trigger) -> Agreement | None:
        """Send this worker's status, and wait for a quorum; load the run's state first if this worker lacks it.

        Raises:
            SyncError: if this worker's parameters are not finite, or it does not belong to the run.
        """
        self.all_at_barrier = True
        if trigger.barrier:  # validation and checkpoints use the last average, and need no other worker
            return None
        self.schedules.stepping = None if trigger.stepped is None else self.replica.runtimes[trigger.stepped]
        try:
            self.model.leave()
            if not all(self.workers.gather_objects(bool(norms(self.replica.parameters()).isfinite().all()))):
                raise SyncError("The parameters of this worker have become NaN or infinite. Lower the learning rate.")
            return self._agreement() if self._wait_for_quorum(trigger.finished) else None
        except BaseException:
            self.close()
            raise
        finally:
            self._step_started = time.monotonic()

    def _wait_for_quorum(self, finished: bool) -> bool:
        """Return True once this worker is in a quorum, or False if it should continue training without a sync."""
        while True:
            reply = self.connection.request(self._status(finished)) if self.connection.listen() else None
            if reply is None and finished:
                if not self._wait_for_server():
                    return self._form_own_quorum(finished)
            elif reply is None and self.joined:
                return self._steps_left() <= 0 and self._form_own_quorum(finished)
            elif reply is None:
                time.sleep(0.1)
            elif "sync" in reply:
                self._reply = reply
                return True
            elif "load" in reply:
                self._refuse_to_lose_progress(reply)
                if state := self.joiner.download(reply):
                    self._join(reply, state)
                    if not finished and len(self.names) >= self.config.min_workers:
                        return False
            elif "refused" in reply:
                raise SyncError("The run has ended before this worker could join. Restart the worker for a new run.")
            else:
                self.joiner.back_off(reply)

    def _wait_for_server(self) -> bool:
        """Collective: return whether the server returns in time for the last sync, and warn if it does not."""
        seconds = FINAL_WAIT * self.config.grace
        deadline = time.monotonic() + seconds
        while self.workers.gather_objects(time.monotonic() < deadline)[0]:
            time.sleep(0.1)
            self.connection.retry_now()
            if self.connection.listen():
                return True
        if not self.connection.local_rank:
            warnings.warn(ENDED_ALONE.format(address=self.config.address, seconds=seconds), stacklevel=2)
        return False

    def _form_own_quorum(self, finished: bool) -> bool:
        """Make this worker the only member of a sync that has no ID, because no server knows of it. Return True."""
        if not finished:  # training ends with a plain average
            self.replica.apply_outer_step(*self.replica.runtimes)
        self._outage = self._outage or Outage(self.replica)
        own = self._status(finished, others=False)
        for runtime, described in zip(self.replica.runtimes, own["runtimes"], strict=True):
            described["steps"] = runtime.steps  # the run's step count, which a faster worker may have set
            self._outage.trained.update(runtime.synced)
        self._reply = {"sync": "", "members": [own]}
        return True

    @property
    def _is_merge(self) -> bool:
        """Whether the current sync is the first of several workers after any of them has synced with itself."""
        members = self._reply["members"]
        return len(members) > 1 and any(member["outage"] for member in members)

    def _status(self, finished: bool, others: bool = True) -> dict[str, Any]:
        """Return what the server and the quorum need to know about this worker; ``others`` unless it is alone."""
        replica, runtimes = self.replica, self.replica.runtimes
        if not self.joined:
            self._adopt_step_counts()  # which a checkpoint may have set
            self._committed_syncs = sum(runtime.syncs for runtime in runtimes)
        counts = zip(runtimes, self._steps, strict=True)
        described = [
            status.describe_runtime(replica, r) | {"steps": n, "progress": self._progress(r, n)} for r, n in counts
        ]
        local_steps = sum(runtime.steps_since_sync for runtime in runtimes)
        return {
            "name": self.name,
            "run_id": self.run_id,
            "sync_id": self.sync_id or self.name,
            "steps_at_sync": self._steps_at_sync,
            "steps": sum(self._steps),
            "syncs": self._committed_syncs,
            "outage": self._outage is not None,
            "steps_since_sync": local_steps,
            "due": not local_steps or any(runtime.due() for runtime in runtimes),
            "min_workers": self.config.min_workers,
            "grace": self.config.grace,
            "weight": self.weight,
            "last": finished,
            "stop": "stop" in self.requests,
            "gradient_norm": self._gradient_norm,
            **self.connection.endpoints,
            **self.joiner.transfer,
            "size": sum(local_tensor(p).nbytes for p in replica.parameters()),
            "signature": status.signature(replica),
            "runtimes": described,
            "layout": status.layout(replica, self._outage.trained if self._outage and others else ()),
            "buffers": replica.describe_buffers(),
            "scheduler_offsets": self.schedules.target_offsets(),
            "samples": [getattr(each, "consumed", 0) for each in self.config.state],
        }

    def _progress(self, runtime: Runtime, steps: int) -> int:
        """Return the local steps since the fragment that has waited longest was averaged."""
        return steps - min((self._averaged_at[p] for p in runtime.synced if p in self._averaged_at), default=steps)

    def _agreement(self) -> Agreement:
        """Conclude from the quorum's statuses what is averaged: every optimizer that has stepped on any member."""
        members, runtimes = self._reply["members"], self.replica.runtimes
        self._irregular = status.irregular_parameters(self.replica, members)
        statuses = [[member["runtimes"][index] for member in members] for index in range(len(runtimes))]
        finished = any(member["last"] for member in members)
        sync_all = finished or self._is_merge or not any(member["steps_since_sync"] for member in members)
        due = [i for i, column in enumerate(statuses) if any(status.is_due(s, sync_all) for s in column)]
        due = [*range(len(runtimes))] if self._is_merge else due
        # An outer step may still be due. It belongs to the previous sync, and is not rolled back.
        self.replica.apply_outer_step(*(runtimes[index] for index in due))
        too_few = len(members) < self.config.min_workers and bool(self._reply["sync"])
        provisional = too_few and not finished  # it only lets joining workers load
        return Agreement(due, sync_all, provisional=provisional)

    # 2. Average -------------------------------------------------------------------------------------------------------

    def exchange(self, agreement: Agreement, average_one: Callable[[int], SyncReport]) -> SyncReport:
        """Collective: connect the quorum and average over it. A failure is left to :meth:`commit`."""
        members, replica, report = self._reply["members"], self.replica, SyncReport(count=0)
        names = [member["name"] for member in members]
        quorum = self._quorum
        if quorum is None or quorum.names != names:
            quorum = Quorum(members, names.index(self.name), timedelta(seconds=self.config.grace))
        if self._reply["sync"]:  # a worker that has not noticed an outage keeps its connections, too
            self._quorum = quorum
        self._roll_back, self._complete = backup(replica), False
        self._unreached: list[str] = []
        self._probe_at, quorum.aborted = time.monotonic() + 0.5, self._aborted
        self._node_failed, split = False, replica.workers is not self.workers
        senders = split_over_node(quorum, self.workers.node, self._check_node) if split else quorum
        try:
            quorum.connect(f"{self._reply['sync']}/{self.connection.local_rank}")
            if self._is_merge:
                prepare_merge(replica, self._outage)
            quorum.shares = status.shares(members, (member["steps_since_sync"] for member in members))
            buffers = to_sync(replica.module, [member["buffers"] for member in members])
            self._buffers = wait_for(launch_buffer_sync(senders, *buffers))
            status.average_irregular(senders, replica, members, self._irregular)
            status.merge_trained(replica, members)
            for index in agreement.due:
                runtime, statuses = replica.runtimes[index], [member["runtimes"][index] for member in members]
                status.merge_runtime(replica, runtime, statuses, steps=max(s["steps"] for s in statuses))
                quorum.shares = status.shares(members, (s["progress"] for s in statuses))
                with ExitStack() as stack:
                    for part in runtime.with_bases():
                        excluded = {*part.excluded, *map(id, self._irregular)}
                        stack.enter_context(temporarily(part, workers=senders, excluded=excluded))
                        if quorum.size == 1 and isinstance(part, OuterLoop):  # nothing is sent, so do not compress
                            in_outage = not self._reply["sync"]
                            stack.enter_context(temporarily(part, average=None, _skips_outer_optimizer=in_outage))
                    report += average_one(index)
            self._check_node()
            self._complete = True
        except SyncError as error:
            if not self._node_failed:  # the other processes of this worker are waiting in their next check
                self.workers.gather_objects(False)
            log.info("Retrying the sync with the remaining workers. (%s)", str(error).partition("\n")[0][:200])
        sent, received, payload = (self.workers.processes * n for n in (*quorum.traffic(), quorum.payload))
        self.workers.sent, self.workers.received = self.workers.sent + sent, self.workers.received + received
        self.workers.payload, quorum.payload = self.workers.payload + payload, 0
        return report

    def _check_node(self) -> None:
        """Collective: raise SyncError if the exchange has failed on another process of this worker."""
        self._node_failed = not all(self.workers.gather_objects(True))
        if self._node_failed:
            raise SyncError("Another process of this worker has aborted the sync")

    def sync_buffers(self) -> None:
        """Write the buffers of the last sync, except those that a hook has changed since."""
        while self._staged:
            x, local, synced = self._staged.pop()
            x.copy_(synced.where((x == local).all(), x))

    def _aborted(self) -> bool:
        """Return whether the server has aborted this sync, or a probe after half a second finds members unreachable."""
        with suppress(OSError):  # the sync can complete without the server
            if self.connection.client and self._reply["sync"] in self.connection.client.poll():
                return True
        if not self.connection.local_rank and time.monotonic() > self._probe_at:
            self._probe_at = inf
            self._unreached = [member["name"] for member in unreached(self.connection.server, self._reply["members"])]
        return bool(self._unreached)

    # 3. Commit --------------------------------------------------------------------------------------------------------

    def commit(self, agreement: Agreement) -> bool:
        """Report this worker's result to the server, and adopt the sync if all members have succeeded."""
        outcome = {"sync": self._reply["sync"], "ok": self._complete, "unreached": self._unreached}
        result = self.connection.request(outcome) if outcome["sync"] else None
        # Without the server, a member that has failed is found out at the next sync, and reloads the state.
        committed = (result or outcome)["ok"]
        if not committed:
            self._quorum = None
            self._roll_back()
        else:
            buffers = shared_buffers(self.replica.module).items()
            local = [(x, x.clone()) for x in (local_tensor(t.data) for name, t in buffers if name in self._buffers)]
            self.model.record([*write_buffers(self.replica.module, self._buffers), *self._irregular])
            self._adopt(agreement)
            if result and result["joining"] and self.names[0] == self.name:  # workers are waiting to join
                extra = {"previous": self._previous_sync_id, "syncs": self._committed_syncs}
                extra["scheduler_offsets"] = self.schedules.target_offsets()
                self.connection.server.offer(self.sync_id, pack(self.model, self.config.state, extra))
            self._staged = [(x, before, x.clone()) for x, before in local]
            for x, before in local:  # the hooks after this step see the buffers that it has left
                x.copy_(before)
        del self._roll_back  # frees the backup
        self._step_started = time.monotonic()
        return committed

    def _adopt(self, agreement: Agreement) -> None:
        """Record a sync's averages. Unless the worker has synced with itself, it now has the state of that sync."""
        for index, runtime in enumerate(self.replica.runtimes):
            for p in self._irregular:  # no outer step for these, on any member
                for part in runtime.with_bases():
                    part.state.pop(p, None)
            if index in agreement.due:
                self.model.record(runtime.averaged_parameters())
        self.active = not all(member["last"] for member in self._reply["members"])
        if self._outage and not self._reply["sync"]:
            self._outage.syncs += 1
        else:
            self._follow_quorum(agreement)

    def _follow_quorum(self, agreement: Agreement) -> None:
        """Count a committed sync, and align schedulers, samplers and stop requests with the quorum."""
        members = self._reply["members"]
        for index in agreement.due:
            self._averaged_at |= dict.fromkeys(self.replica.runtimes[index].averaged_parameters(), self._steps[index])
        self._committed_syncs = max(member["syncs"] for member in members) + len(agreement.due)
        self._steps_at_sync = sum(runtime.steps for runtime in self.replica.runtimes)
        self._enter_sync(self._reply["sync"], self._reply, self.sync_id)
        self._follow_schedules(max(members, key=lambda member: member["steps"])["scheduler_offsets"])
        self.requests |= {"stop"} if any(member["stop"] or member["last"] for member in members) else set()
        for index, each in enumerate(self.config.state):
            if isinstance(each, ElasticSampler):
                each.reshard({member["name"]: member["samples"][index] for member in members}, self.names, self.name)
        if (
            self._gradient_norm is not None
            and len(members) > 1
            and all(member["steps_since_sync"] for member in members)
        ):
            if self._gradient_norm and all(member["gradient_norm"] == self._gradient_norm for member in members):
                warnings.warn(EQUAL_BATCHES, stacklevel=2)
            self._gradient_norm = None

    def _enter_sync(self, sync_id: str, reply: dict[str, Any], previous_sync_id: str) -> None:
        """Record that this worker has the state of a sync."""
        names = [member["name"] for member in reply["members"]]
        if set(names) != set(self.names) and not self.connection.local_rank:
            log.info("Workers that train together: %d.", len({*names, self.name}))
        self.sync_id, self._previous_sync_id, self.run_id = sync_id, previous_sync_id, reply["run_id"]
        self.names, self.joined, self.connection.member, self.joiner.backoff = names, True, True, 1.0
        self._outage = None
        for runtime in self.replica.all_runtimes():
            runtime.expect_workers(len(names))

    def _follow_schedules(self, offsets: list[int | None]) -> None:
        self.schedules.follow(offsets)
        self.requests |= {"stop"} if self.schedules.stepping and self.schedules.end_now() else set()

    # Joining ----------------------------------------------------------------------------------------------------------

    def _refuse_to_lose_progress(self, reply: dict[str, Any]) -> None:
        """Raise SyncError if this worker is ahead of another run that it is told to join.

        A lead of up to one period does not count: a checkpoint of the same run may have such local steps.
        """
        steps = max(member["steps"] for member in reply["members"])
        period = sum(runtime.period for runtime in self.replica.runtimes)
        if reply["run_id"] != self.run_id and self._steps_at_sync > steps + period:
            raise SyncError(
                f"This worker brings a state of {self._steps_at_sync} steps, and would lose it by joining the run at "
                f"{self.config.address}, which is at step {steps}. To continue from this state, stop the other workers "
                "and start this one first. To join that run, start this worker without a checkpoint, in a new folder."
            )

    def _join(self, reply: dict[str, Any], state: State) -> None:
        """Load the state of the last sync. A worker that has missed only this sync reapplies its local update."""
        runtimes, counts = self.replica.runtimes, zip(self.replica.runtimes, self._steps, strict=True)
        local = [(runtime.steps_since_sync, self._progress(runtime, steps)) for runtime, steps in counts]
        has_update = any(local_steps for local_steps, _ in local) and not self._outage
        updates = self.model.local_updates() if has_update else {}
        self._staged = []
        content = restore(self.model, self.config.state, state)
        self._adopt_step_counts()
        self._committed_syncs = content["syncs"]
        if updates and content["previous"] == self.sync_id:
            for runtime, steps, (local_steps, progress) in zip(runtimes, self._steps, local, strict=True):
                outer_step(runtime)
                runtime.merge_progress(runtime.steps, local_steps, runtime.period)
                self._averaged_at |= dict.fromkeys(runtime.synced, steps - progress)
            self.model.reapply(updates)
        self._enter_sync(reply["load"], reply, content["previous"])
        self._follow_schedules(content["scheduler_offsets"])

    def _adopt_step_counts(self) -> None:
        """Count this worker's steps from the runtimes' counters. The run's step count is the highest of any member."""
        runtimes = self.replica.runtimes
        self._steps = [runtime.steps for runtime in runtimes]
        self._steps_at_sync = sum(self._steps)
        self._averaged_at: dict[Tensor, int] = {}  # this worker's step count when each parameter was last averaged
        for runtime in runtimes:
            runtime.set_synced(runtime.stepped_parameters())
            self._averaged_at |= dict.fromkeys(runtime.synced, runtime.steps)
