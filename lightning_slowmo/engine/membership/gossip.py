"""Membership of fixed workers that gossip: a round involves only its peers, and all workers agree only on demand.

A worker that needs the others calls for a control all-gather, see :mod:`~lightning_slowmo.communication.gate`. Until
all have joined it, every worker sends what was last agreed, so the messages of two peers always match.

How far the others have run by then depends on timing, but the weights must not. A change of the parameters or buffers
therefore takes effect in the first round in which all workers have one, or else at a *deadline* that follows from the
topology: the first round that no worker could have entered without the caller.

All workers act on an event at these times:

* On a validation, a checkpoint, a slow update or the end of training, once the slowest worker has reached it.
* On SIGTERM, SLURM's signal, ``max_time``, or a timed checkpoint or validation, one step after the furthest worker has
  heard of it, which takes at most a second. The others first catch up to that step.
* On one rank's ``trainer.should_stop`` likewise, but only from its next round on, or from its next slow update under
  SlowMo.
* On one worker's NaN likewise from its next round on, with an error. No peer mixes with it in the meantime.
* On a killed worker with an error, a second after a peer has reached its next round with it, so up to a period later.
* On a layer that all workers unfreeze, freeze or overwrite in the same period, as if every round had an agreement.
* On such a change on some workers only, once that worker's messages have reached all others: about log2(n) rounds later
  for SGP and NoLoCo, and n / 2 on a ring.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any

import numpy as np
from lightning_utilities.core.rank_zero import rank_zero_info

from lightning_slowmo.communication.calls import ANSWER_BYTES, Calls
from lightning_slowmo.communication.gate import Action, GateState
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.averaged_model import AveragedModel
from lightning_slowmo.engine.membership.base import Agreement, Trigger
from lightning_slowmo.engine.membership.control import Gathered
from lightning_slowmo.engine.membership.fixed import FixedMembership, describe_run
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.tensors.buffers import digest
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.gossip_base import GossipRuntime
from lightning_slowmo.runtime.outer_loop import OuterLoop

KINDS = "parameters", "buffers"
"""What can change on a worker."""

UNCHANGED, CHANGED, OVERDUE = 0, 1, 2
"""What a control message says of each kind. OVERDUE lets a change take effect although not all workers have one."""


def gossip_in(runtime: Runtime | None) -> GossipRuntime | None:
    """Return a runtime if it gossips, or the gossip under its slow updates."""
    inner = runtime.base if isinstance(runtime, OuterLoop) else runtime
    return inner if isinstance(inner, GossipRuntime) else None


def gossips(replica: Replica) -> bool:
    """Return whether several workers gossip, now or in a later phase."""
    phases = (phase for runtime in replica.runtimes for phase in (runtime, runtime.next_phase))
    return replica.workers.size > 1 and any(map(gossip_in, phases))


class GossipMembership(FixedMembership):
    """Fixed workers whose gossip rounds need no control all-gather, unless a worker calls for one."""

    def __init__(self, workers: Workers) -> None:
        super().__init__(workers)
        self._opened_calls: Calls | None = None
        self._diverged_in = inf  # the round before which this worker has found NaN or infinity
        self._in_round = False  # whether the current sync is a gossip round that could do without an agreement
        self._buffer_digest: int | None = None  # in the current sync, if that compares the buffers
        self._unsettled = False  # whether the last control all-gather has left a worker waiting, or a change pending
        self._reported_buffers = False
        self._rounds_among_peers = 0
        self._halted: Action | None = None  # the gate's answer to a meeting, with which this worker joins a sync
        self._has_met = False  # since the last control all-gather

    def attach(self, replica: Replica, weight: float) -> AveragedModel:
        """Collective: take charge of a replica, and start to answer calls."""
        averaged_model = super().attach(replica, weight)
        if not self._reason_to_agree():
            self._opened_calls = self.workers._open_calls(self)
        if self._is_first_process():
            reason = self._reason_to_agree() or (None if self._calls else "they do not come from Workers.from_world")
            waits = f"all workers, because {reason}" if reason else "its peers only"
            rank_zero_info(f"{describe_run(replica, self.workers)}; a gossip round waits for {waits}")
        return averaged_model

    @property
    def _calls(self) -> Calls | None:
        """The calls; None if every sync needs an agreement, or once the workers are closed."""
        return self._opened_calls if self.workers.size > 1 else None

    def has_diverged(self) -> bool:
        """See :class:`Membership`. A round may since have replaced the parameters by the peers'."""
        return self._diverged_in < inf

    def close(self) -> None:
        """Collective: stop answering calls. Any later sync starts with a control all-gather."""
        calls, self._opened_calls = self._opened_calls, None
        if calls:
            calls.stop_probing()
            self.workers.gather_objects(None)  # a process that still waits for NCCL would take this one for lost
            calls.close()

    def _reason_to_agree(self) -> str | None:
        """Return the setting for which every round needs a control all-gather, if there is one."""
        if self.on_nonfinite == "skip":
            return "on_nonfinite='skip' must find a diverged worker before its peers mix with it"
        if len(self.replica.runtimes) > 1:
            return "they may step their optimizers in different orders"
        if self.replica.constraints._adalora:
            return "they share AdaLoRA's rank pattern"
        return None

    def _log_first_line(self) -> None:
        """Wait with the line until :meth:`attach` knows whether the workers answer calls."""

    # Whether this worker needs the others -----------------------------------------------------------------------------

    def after_step(self, *indices: int) -> Trigger | None:
        """Sync when a round is due, or when a call has set its limit before this step."""
        calls = self._calls
        if calls and not self.replica.runtimes[0].due():  # with calls there is only one
            action = calls.ask(partial(calls.gate.after_step, self._has_request()))
            if action is Action.AGREE:
                return Trigger(0, called=True)
        return super().after_step(*indices)

    def _agrees_early(self) -> bool:
        """Use the lease only while no call is possible, because every round has an agreement."""
        if self._calls and self._calls.gate.state is not GateState.AGREEING:
            return False
        return super()._agrees_early()

    def _has_request(self) -> bool:
        return self.requests != self.agreed_requests or self._reason_to_agree() is not None

    def _note_changes(self, runtime: Runtime, gossip: GossipRuntime) -> None:
        """Set a deadline for each kind that has changed on this worker."""
        deadlines, changed = self.replica.change_deadlines, {"parameters": self.replica.trained.has_changed(runtime)}
        if self._buffer_digest is not None:
            changed["buffers"] = self._buffer_digest != self.replica.agreed_buffers
        for kind, has_change in changed.items():
            if not has_change:
                deadlines.pop(kind, None)
            elif kind not in deadlines:
                deadlines[kind] = gossip._first_round_that_waits()

    def _digest_buffers(self, trigger: Trigger) -> int | None:
        """Return a digest of the buffers if this sync compares them. Batch norm's counter changes alike everywhere."""
        if not self._compares_buffers(trigger):
            return None
        description = (self._description or self.replica.describe_buffers)()
        self._description = lambda: description
        return digest({name: each for name, each in description.items() if not name.endswith("num_batches_tracked")})

    # A sync -----------------------------------------------------------------------------------------------------------

    @property
    def position(self) -> int:
        """See :class:`FixedMembership`."""
        return self.round + self._rounds_among_peers

    def meet(self, trigger: Trigger, *flags: str) -> Gathered | None:
        """Collective: see :class:`FixedMembership`. A meeting needs a call, unless the last round had an agreement."""
        if (calls := self._calls) is None:
            return super().meet(trigger, *flags)
        self._halted = calls.ask(calls.gate.halt)
        gathered = super().meet(trigger, *flags) if self._halted is Action.AGREE else None
        if gathered and not self._sent:
            self._halted, self._has_met = None, not gathered.anywhere & {"start", "by_step"}
            with calls.lock:
                calls.gate.keep_agreeing()
        return gathered

    def agree(self, trigger: Trigger) -> Agreement | None:
        """Collective among peers: let a round run without a control all-gather, or else run that all-gather."""
        if (calls := self._calls) is None:
            return super().agree(trigger)
        runtime, gate = self.replica.runtimes[0], calls.gate
        gossip = gossip_in(runtime)
        if super()._has_nonfinite_parameters(trigger):
            self._diverged_in = min(self._diverged_in, gossip.syncs if gossip else 0)
        slow_update = runtime is not gossip and runtime.steps_since_sync >= runtime.period
        self._in_round = bool(trigger.due) and not (slow_update or gossip is None or self._reason_to_agree())
        self._buffer_digest = self._digest_buffers(trigger)
        was_agreeing = gate.state is GateState.AGREEING
        if gossip and self._in_round:
            self._note_changes(runtime, gossip)
            has_news = self.replica.change_deadlines or runtime.reported_changes or self.has_diverged()
            action = calls.ask(partial(gate.before_round, bool(has_news) or self._has_request()))
        else:
            action, self._halted = self._halted or calls.ask(gate.halt), None
        if action is Action.PROCEED:
            self._rounds_among_peers += 1
            among_peers = self._round_among_peers(runtime, catching_up=not self._in_round)
            return replace(among_peers, provisional=False) if trigger.meeting else among_peers
        if not was_agreeing:
            volume = ANSWER_BYTES * (self.workers.processes - self.workers.processes // self.workers.size)
            self.workers._count(volume, volume, control=True)
        self._unsettled = gossip is None or self._has_met  # the next meeting then needs no call
        agreement = super().agree(replace(trigger, non_blocking=False) if gossip else trigger)
        # A buffer sync is an agreement only for workers at a barrier, and all must forget a meeting in the same one.
        self._has_met &= bool(self.latest and "buffer_sync" in self.latest.anywhere)
        self._diverged_in = inf  # it has been reset, or the agreement would have raised an error
        if agreement is None or self._must_keep_agreeing():
            with calls.lock:
                gate.keep_agreeing()
        return agreement

    def _round_among_peers(self, runtime: Runtime, catching_up: bool) -> Agreement:
        """Prepare a round without a control all-gather; ``catching_up`` if this worker has taken no step for it."""
        self.replica.apply_outer_step(runtime)
        for part in runtime.with_bases():
            part.rates = part.local_rates()
        if catching_up and runtime.base:  # a schedule may have given this worker a shorter period than the others
            runtime.period = max(runtime.period, runtime.steps_since_sync + 1)
        if gossip := gossip_in(runtime):  # all fail at the limit; until then, the peers need a message in each round
            gossip._diverged = self.has_diverged()
        return Agreement([0], provisional=catching_up, peers_only=True)

    def _must_keep_agreeing(self) -> bool:
        """Return whether the next sync needs a control all-gather, from what all workers know after this one."""
        replica = self.replica
        unfinished = replica.buffer_requests or replica.runtimes[0].reported_changes or not self._compared_batches
        return bool(self._unsettled or unfinished or self._reason_to_agree())

    # What the control message adds ------------------------------------------------------------------------------------

    def _has_nonfinite_parameters(self, trigger: Trigger) -> bool:
        return self.has_diverged() if self._calls else super()._has_nonfinite_parameters(trigger)

    def _more_fields(self, trigger: Trigger) -> dict[str, Sequence[float]]:
        if self._calls is None:
            return {}
        gossip, deadlines = gossip_in(self.replica.runtimes[0]), self.replica.change_deadlines
        changes = dict.fromkeys(KINDS, OVERDUE if trigger.due and not self._in_round else UNCHANGED)
        for kind, deadline in deadlines.items():
            changes[kind] = max(changes[kind], OVERDUE if gossip and gossip.syncs >= deadline else CHANGED)
        return {"changes": [*changes.values()], "diverged_in": [self._diverged_in]}

    def _diverged(self, gathered: Gathered) -> np.ndarray[Any, Any]:
        """Name the processes that have diverged first, whatever has happened until the agreement."""
        if self._calls is None or self.on_nonfinite == "skip":
            return super()._diverged(gathered)
        rounds = gathered["diverged_in"][:, 0]
        return rounds == rounds.min()

    def _kinds_in_effect(self, gathered: Gathered) -> list[str]:
        """Return the kinds whose changes take effect in the sync of this control all-gather."""
        columns = dict(zip(KINDS, gathered["changes"].T, strict=True))
        if not self._due(gathered):
            return []
        if (gathered["buffers"] == -1).any():  # not compared in this round
            del columns["buffers"]
        return [kind for kind, column in columns.items() if column.all() or (column == OVERDUE).any()]

    def _findings(self, gathered: Gathered, index: int) -> list[str]:
        found = super()._findings(gathered, index)
        return [kind for kind in found if kind in self._kinds_in_effect(gathered)] if self._calls else found

    def _read_current(self, gathered: Gathered) -> None:
        super()._read_current(gathered)
        if self._calls is None:
            return
        in_effect, replica = self._kinds_in_effect(gathered), self.replica
        for kind in in_effect:
            replica.change_deadlines.pop(kind, None)
        if "buffers" in in_effect:
            if self._in_round and replica.agreed_buffers not in (None, self._buffer_digest):
                self._report_changing_buffers()
            replica.agreed_buffers = self._buffer_digest
        changed = [kind for kind, column in zip(KINDS, gathered["changes"].T, strict=True) if column.any()]
        some_wait = "barrier" in gathered.anywhere and not self.all_at_barrier
        self._unsettled |= some_wait or "buffer_sync" in gathered.anywhere or not set(changed).issubset(in_effect)

    def _agree_on_rates(self, runtime: Runtime, gathered: Gathered) -> None:
        """Keep each worker's own rate in a round, so that its result does not depend on whether it had an agreement."""
        is_round = runtime.base is None or runtime.steps_since_sync < runtime.period
        if not (is_round and self._calls and gossip_in(runtime) and not self._reason_to_agree()):
            super()._agree_on_rates(runtime, gathered)

    def _report_changing_buffers(self) -> None:
        if not self._reported_buffers and self._is_first_process():
            rank_zero_info(
                "Buffers other than batch norm's have changed, and follow worker 0's as with DDP, so the gossip rounds "
                "that compare them wait for all workers. broadcast_buffers=False keeps all buffers local."
            )
        self._reported_buffers = True
