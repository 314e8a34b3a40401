"""Carries the calls of :mod:`~lightning_slowmo.communication.gate` between the processes.

A training thread may be blocked in a round with the very worker that calls, so a second thread answers for it. The
caller announces its call in the store, which these threads poll, and the answers are an all-gather of their own group.

NCCL does not notice a lost peer. A process that has waited for a peer for three seconds therefore makes a *probe*: a
call without a limit, which fails if any process is lost. At the end, all stop their probes before any closes its group.
"""

import json
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from math import inf
from threading import Condition, Event, Thread
from typing import Any

import torch

from lightning_slowmo.communication.buckets import wait_for
from lightning_slowmo.communication.control_plane import ControlPlane
from lightning_slowmo.communication.gate import Action, Gate, Position
from lightning_slowmo.communication.process_groups import SyncError
from lightning_slowmo.communication.waits import waiting_for
from lightning_slowmo.communication.watchdog import _store_timeout, best_effort

ANSWER_BYTES = 16
"""The size of one process's answer."""

PROBE_SECONDS = 3.0
"""The interval at which a process that waits for NCCL tests whether all others are alive."""


class Calls(ABC):
    """A process's gate, and the means to make calls and answer them.

    Attributes:
        gate: the state machine. Change it only through :meth:`ask`, or while holding ``lock``.
        lock: guards the gate, and is notified when a call has ended.
    """

    def __init__(self) -> None:
        self.gate, self.lock = Gate(), Condition()

    @abstractmethod
    def ask(self, question: Callable[[], Action]) -> Action:
        """Call a method of the gate until it returns PROCEED or AGREE, and make the calls that it needs.

        Raises:
            SyncError: if a process is lost, or does not answer within the timeout.
        """

    def stop_probing(self) -> None:
        """Keep answering calls, but no longer take a process that has closed its calls for a lost one."""

    def close(self) -> None:
        """Stop answering calls."""


class SimulatedCalls(Calls):
    """The calls of simulated workers, whose gates are in one process and answer at once.

    Args:
        gates: the gates of all workers, to which this one's is added.
    """

    def __init__(self, gates: list[Gate]) -> None:
        super().__init__()
        self._gates = gates
        gates.append(self.gate)

    def ask(self, question: Callable[[], Action]) -> Action:
        """See :class:`Calls`."""
        if (action := question()) is not Action.WAIT:
            return action
        answers = [gate.answer(self.gate.position) for gate in self._gates]
        if None in answers:
            raise SyncError(f"Worker {answers.index(None)} does not answer a call, because it has ended training.")
        for gate in self._gates:
            gate.conclude(answers)
        return question()


class ThreadedCalls(Calls):
    """The calls of real processes.

    Args:
        plane: carries the answers, and nothing else. It is closed with the calls.
        store: an empty store, through a connection that the training thread does not use.
        poll_seconds: the interval at which the store is polled for a call.
    """

    def __init__(self, plane: ControlPlane, store: Any, poll_seconds: float) -> None:
        super().__init__()
        self._plane, self._store = plane, store
        self._may_probe = True
        self._number = 0  # of the next call
        self._wake, self._closed, self._probing, self._probed_at = Event(), False, False, 0.0
        self._join_until = inf  # the thread may be stuck in the store, if its host is frozen
        self._failure: str | None = None  # only the text: a traceback would keep the group's sockets open
        self._thread = Thread(target=self._serve, args=[poll_seconds], name="slowmo-calls", daemon=True)
        self._thread.start()

    def ask(self, question: Callable[[], Action]) -> Action:
        """See :class:`Calls`."""
        deadline = time.monotonic() + self._plane.timeout.total_seconds()
        with self.lock, self._plane.detecting_loss(), waiting_for("the answers to a call for an agreement"):
            while self._failure is None:
                if (action := question()) is not Action.WAIT:
                    return action
                self._wake.set()
                if not self.lock.wait(deadline - time.monotonic()):
                    raise RuntimeError(f"no answer within {self._plane.timeout}")
            raise RuntimeError(self._failure)

    def probe(self, waited: float) -> None:
        """Test now and then that all processes are alive, given the seconds for which NCCL has been waited for.

        Raises:
            RuntimeError: if one is lost. NCCL does not notice that, and no control all-gather is in flight that would.
        """
        if waited < PROBE_SECONDS or self._closed or not self._may_probe:
            return
        if self._failure is not None:
            raise RuntimeError(self._failure)
        if time.monotonic() - self._probed_at >= PROBE_SECONDS:
            self._probing, self._probed_at = True, time.monotonic()
            self._wake.set()

    def stop_probing(self) -> None:
        """See :class:`Calls`."""
        self._may_probe = False

    def abort(self) -> None:
        """Announce a probe and leave it unanswered, so that all processes fail, and not only this one's peers."""
        if not self._closed:
            self._failure = "this worker has failed"
            self.stop()
            best_effort(lambda: self._store.set(str(self._number), json.dumps(None)))
        self.close()

    def stop(self) -> None:
        """Let the thread end."""
        self._closed, self._join_until = True, min(self._join_until, time.monotonic() + _store_timeout())
        self._wake.set()

    def close(self) -> None:
        """End the thread, and destroy its process groups."""
        self.stop()
        self._thread.join(max(0.0, self._join_until - time.monotonic()))
        self._store = None  # it would keep the store's address in use
        with suppress(ValueError, AssertionError):  # the script has destroyed all process groups
            self._plane.close()

    def _serve(self, poll_seconds: float) -> None:
        try:
            while not self._closed:
                self._answer_call()
                self._wake.wait(poll_seconds)
                self._wake.clear()
        except Exception as error:  # if the thread just ended, the training thread would wait until its timeout
            with self.lock:
                self._failure = str(error.__cause__ or error)
                self.lock.notify_all()

    def _answer_call(self) -> None:
        """Make a call if this process needs one, and answer it or another process's."""
        key = str(self._number)
        with self.lock:
            caller = self.gate.position if self.gate.calling else None
        if caller is not None or self._probing:
            self._store.set(key, json.dumps(caller))
        elif self._store.check([key]):
            announced = json.loads(self._store.get(key))
            caller = None if announced is None else Position(*announced)
        else:
            return
        if self._closed:
            return
        with self.lock:
            answer = self.gate.answer(caller)
        message = torch.tensor(answer or (-1, -1), dtype=torch.int64, device="cpu")
        rows = wait_for(self._plane.gather_numbers(message)).tolist()
        with self.lock:
            self.gate.conclude([None if steps < 0 else Position(steps, rounds) for steps, rounds in rows])
            self._number, self._probing = self._number + 1, False
            self.lock.notify_all()
