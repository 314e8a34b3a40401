"""The all-gather of small messages between machines of several processes, in one round trip between the machines."""

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from queue import SimpleQueue
from threading import Event, Thread
from typing import Any
from weakref import finalize

import torch
from torch import Tensor, inference_mode  # bound now: Lightning may wrap it, and clear autocast's cache on exit

from lightning_slowmo.communication.direct import all_to_all, direct_all_gather
from lightning_slowmo.communication.process_groups import new_subgroup

CAUSE_BYTES = 512
"""The room for an error's text in a leader's reply."""


class RelayedGather:
    """One all-gather in flight, with the interface of torch's ``Work``. The timeouts of its collectives end it."""

    def __init__(self, gather: Callable[[], None]) -> None:
        self._gather: Callable[[], None] | None = gather
        self._completed = Event()
        self._cause: str | None = None  # only the text: a traceback would keep the groups' sockets open

    def run(self, earlier_cause: str | None) -> str | None:
        """Run the all-gather, unless an earlier one has failed. Return the error's text, which :meth:`wait` raises."""
        gather, self._gather, self._cause = self._gather, None, earlier_cause
        try:
            if gather and earlier_cause is None:
                with inference_mode():  # the output may have been created in it
                    gather()
        except Exception as error:
            self._cause = str(error)
        self._completed.set()
        return self._cause

    def is_completed(self) -> bool:
        """Return whether the all-gather has ended or failed."""
        return self._completed.is_set()

    def wait(self) -> None:
        """Wait for the all-gather, and raise a RuntimeError if it has failed."""
        self._completed.wait()
        if self._cause is not None:
            raise RuntimeError(self._cause)


def _run_in_order(gathers: SimpleQueue[RelayedGather | None]) -> None:
    cause = None
    while gather := gathers.get():
        cause = gather.run(cause)


class Relay:
    """Gathers through one process of each machine, its *leader*. Constructing it is a collective.

    1. The processes of a machine gather their messages.
    2. Each leader sends them directly to all other leaders.
    3. Each leader replies to the processes of its machine with all messages.

    Every step is an all-to-all, which fails as soon as any of its ranks is lost. A leader passes such a failure on in
    the next step, so that all processes learn of it, whatever the training threads are doing.

    Args:
        machines: the global ranks on each machine.
        hosts: the host name of each rank.
        timeout: how long each step waits.
        leader: the leader's index among the ranks of its machine.
    """

    def __init__(
        self, machines: Sequence[Sequence[int]], hosts: Sequence[str], timeout: timedelta, leader: int
    ) -> None:
        machines = sorted(machines, key=lambda ranks: ranks[leader])  # as torch orders the ranks of a group
        self._machines, self._hosts, self._leader = machines, hosts, leader
        self._rows_by_rank = torch.tensor([rank for ranks in machines for rank in ranks], device="cpu").argsort()
        self._local = new_subgroup(machines, "gloo", timeout)
        self._leaders = new_subgroup([[ranks[leader] for ranks in machines]], "gloo", timeout)
        self._gathers: SimpleQueue[RelayedGather | None] = SimpleQueue()
        self._thread = Thread(target=_run_in_order, args=[self._gathers], name="slowmo-control", daemon=True)
        self._thread.start()
        finalize(self, self._gathers.put, None).atexit = False  # at exit, release() also joins it

    def all_gather(self, out: Tensor, message: Tensor, **_: Any) -> RelayedGather:
        """Launch the all-gather of a vector of bytes into ``out``."""
        gather = RelayedGather(partial(self._gather, out, message.clone()))
        self._gathers.put(gather)
        return gather

    def release(self, seconds: float) -> list[Any]:
        """Wait at most this long for the messages in flight, and hand over the process groups to be destroyed."""
        self._gathers.put(None)
        self._thread.join(seconds)
        groups = [self._local, self._leaders]
        self._local = self._leaders = None
        return groups

    def _gather(self, out: Tensor, message: Tensor) -> None:
        local, cause = message.new_zeros(self._local.size(), len(message)), ""
        reply = message.new_zeros(CAUSE_BYTES + len(out))
        try:
            direct_all_gather(local.view(-1), message, self._local)  # (1)
        except RuntimeError as error:
            cause = str(error)
        if self._leaders is not None:
            try:
                reply[CAUSE_BYTES:] = self._exchange(local, complete=not cause)  # (2)
            except RuntimeError as error:
                text = str(error).encode()[:CAUSE_BYTES]
                reply[: len(text)] = reply.new_tensor(list(text))
        if not cause:
            self._broadcast(reply)  # (3)
            cause = reply[:CAUSE_BYTES].numpy().tobytes().rstrip(b"\0").decode(errors="replace")
        if cause:
            raise RuntimeError(cause)
        out.copy_(reply[CAUSE_BYTES:])

    def _exchange(self, local: Tensor, complete: bool) -> Tensor:
        """Send this machine's messages to all leaders, after a byte for ``complete``; return all messages by rank."""
        own, width = torch.cat([local.new_tensor([complete]), local.view(-1)]), local.shape[1]
        sizes = [1 + len(ranks) * width for ranks in self._machines]
        received = own.new_empty(sum(sizes))
        all_to_all(received, own.repeat(len(sizes)), self._leaders, sent=[len(own)] * len(sizes), received=sizes)
        parts = received.split(sizes)
        for ranks, part in zip(self._machines, parts, strict=True):
            if not part[0]:
                raise RuntimeError(f"one of the ranks {ranks} on {self._hosts[ranks[0]]} has exited or timed out")
        rows = torch.cat([part[1:] for part in parts]).view(len(self._hosts), width)
        return rows[self._rows_by_rank].view(-1)

    def _broadcast(self, reply: Tensor) -> None:
        """Overwrite a vector with the leader's."""
        own, size = reply[:0] if self._leaders is None else reply, self._local.size()
        sizes = [0] * size
        sizes[self._leader] = len(reply)
        all_to_all(reply, own.repeat(size), self._local, sent=[len(own)] * size, received=sizes)
