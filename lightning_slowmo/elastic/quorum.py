"""The quorum of one elastic sync: its interruptible collectives, and the rollback if it does not commit."""

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from datetime import timedelta
from functools import partial
from threading import Thread
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor, wait_for
from lightning_slowmo.communication.process_groups import _new_standalone_group
from lightning_slowmo.communication.sockets import warning_of_slow_start
from lightning_slowmo.communication.workers import SyncError, Workers
from lightning_slowmo.elastic.state import from_bytes, to_bytes
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.tensors.state import weight_copies
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.packed_state import copied


class Quorum(Workers):
    """The workers of one sync. They communicate over gloo, from CPU memory, wherever their parameters are.

    gloo's calls cannot be interrupted. Each one therefore runs in a thread, which is abandoned once the sync has failed
    elsewhere, and ends with its timeout. It writes only to copies, so an abandoned call cannot change the model.

    Args:
        members: the status of each worker, by rank. All of them can reach the first.
        rank: this worker's rank.
        timeout: the timeout of each message.

    Attributes:
        aborted: returns whether waiting is pointless.
    """

    def __init__(self, members: Sequence[Mapping[str, Any]], rank: int, timeout: timedelta) -> None:
        super().__init__(timeout=timeout)
        self.rank, self.size, self.processes = rank, len(members), len(members)
        self.names, self._members = [member["name"] for member in members], members
        self.aborted: Callable[[], bool] = bool

    def connect(self, key: str) -> None:
        """Collective: create the process group under a unique key, unless it exists from the previous sync."""

        def create() -> Any:
            store = dist.TCPStore(self._members[0]["address"], self._members[0]["store"], timeout=self.timeout)
            address = self._members[self.rank]["address"]
            return _new_standalone_group(dist.PrefixStore(key, store), self.rank, self.size, address, self.timeout)

        if self.group is None and self.size > 1:
            with warning_of_slow_start():
                self.group = self.control = self._in_thread(create)

    def mean(self, x: Tensor) -> Callable[[], Tensor]:
        """Overwrite a contiguous tensor with its weighted average over the workers."""
        wait = super().mean(x.to("cpu", copy=True))
        return lambda: x.copy_(wait())

    def broadcast(self, x: Tensor, source: int = 0) -> Callable[[], Tensor]:
        """Overwrite a contiguous tensor with one worker's values."""
        wait = super().broadcast(x.to("cpu", copy=True), source)
        return lambda: x.copy_(wait())

    def all_to_all(self, messages: Tensor) -> Callable[[], Tensor]:
        """Send row i to worker i; row j of the result is from worker j."""
        wait = super().all_to_all(messages.cpu())
        return lambda: wait().to(messages.device)

    def all_gather(self, message: Tensor) -> Callable[[], Tensor]:
        """Gather one message from each worker, as the rows of the result."""
        wait = super().all_gather(message.cpu())
        return lambda: wait().to(message.device)

    def _uneven_all_to_all(
        self, messages: Tensor, sent: Sequence[int], received: Sequence[int], total: int
    ) -> Callable[[], Tensor]:
        wait = super()._uneven_all_to_all(messages.cpu(), sent, received, total)
        return lambda: wait().to(messages.device)

    def gather_objects(self, value: Any) -> list[Any]:
        """Gather a small object from each worker, in a format that cannot execute code."""
        message = torch.frombuffer(bytearray(to_bytes(value)), dtype=torch.uint8)
        lengths = wait_for(self.all_gather(torch.tensor(len(message)))).tolist()
        rows = wait_for(self.all_gather(torch.nn.functional.pad(message, (0, max(lengths) - len(message)))))
        return [from_bytes(row[:length].numpy().tobytes()) for row, length in zip(rows, lengths, strict=True)]

    def _launch_sends(
        self, outgoing: list[tuple[Tensor, int]], incoming: list[tuple[Tensor, int]], group: Any
    ) -> list[Any]:
        """Launch point-to-point transfers on the group itself, which ``torch.distributed`` has not registered."""
        receives = [group.recv([x], peer, 0) for x, peer in incoming]
        return receives + [group.send([x], peer, 0) for x, peer in outgoing]

    def _wait(self, work: Any) -> None:
        self._in_thread(work.wait)

    def _in_thread[T](self, function: Callable[[], T]) -> T:
        """Return ``function()``; raise SyncError if it fails, or if the sync is aborted first."""
        results: list[Any] = []

        def call(_: Quorum) -> None:  # the argument keeps the group alive: destroying it would block until the timeout
            try:
                results.append(function())
            except Exception as error:
                results.append(SyncError(str(error)))

        thread = Thread(target=call, args=(self,), daemon=True)
        thread.start()
        thread.join(0.05)
        while thread.is_alive():
            if self.aborted():
                raise SyncError("Another worker has aborted the sync")
            thread.join(0.05)
        if isinstance(results[0], SyncError):
            raise results.pop()
        return results[0]

    def _lost(self, error: RuntimeError) -> SyncError:
        return SyncError(str(error))


def backup(replica: Replica) -> Callable[[], None]:
    """Copy what a sync changes in a replica, and return the function that rolls the sync back.

    Buffers and optimizer moments that the failed sync has already averaged stay averaged, which is harmless.
    """
    tensors = [*replica.parameters(), *(p for runtime in replica.runtimes for p in runtime.synced)]
    values = [(local_tensor(t), local_tensor(t).to("cpu", copy=True)) for t in dict.fromkeys(tensors)]
    copies = [local_tensor(copy) for runtime in replica.runtimes for copy, _ in weight_copies(runtime)]
    values += [(x, copied(x, "cpu")) for x in copies]
    dictionaries = [(state, dict(state)) for optimizer in replica.optimizers for state in optimizer.state.values()]
    slow_states = []
    for runtime in replica.all_runtimes():
        counters = {name: deepcopy(getattr(runtime, name)) for name in runtime.counters}
        dictionaries.append((vars(runtime), vars(runtime) | counters))
        # Only the outer step changes these.
        unchanged = runtime.replicated_keys if isinstance(runtime, OuterLoop) else ()
        copy = partial(deepcopy, memo={})  # the entries of several parameters may be views of one vector
        state = {p: {k: v if k in unchanged else copy(v) for k, v in e.items()} for p, e in runtime.state.items()}
        slow_states.append((runtime.state, state))

    def roll_back() -> None:
        for live, saved in values:
            live.copy_(saved)
        for dictionary, content in (*dictionaries, *slow_states):
            dictionary.clear()
            dictionary.update(content)

    return roll_back
