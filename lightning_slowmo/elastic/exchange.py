"""The exchange of a sync: its members connect to one another, and average what they have trained."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from threading import Thread
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_slowmo.algorithms.outer_loop import OuterLoop
from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.communication.compressed_all_reduce import ERRORS, Chunks, CompressedMean
from lightning_slowmo.communication.interfaces import address_of
from lightning_slowmo.communication.workers import Workers

T = TypeVar("T")


def own_address(here: str) -> str:
    """Return the address at which other workers find this one.

    It is that of the interface in ``GLOO_SOCKET_IFNAME``, or else the one by which this worker reaches the rendezvous.
    On the machine of the rendezvous this may be 127.0.0.1, which others do not reach: there it is that of the machine's
    name.

    Args:
        here: this worker's end of its connection to the rendezvous.
    """
    if name := os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]:
        return address_of(name) or here
    if here.startswith(("127.", "::1")):
        with suppress(OSError), socket.create_server((socket.gethostbyname(socket.gethostname()), 0)) as probe:
            return probe.getsockname()[0]
    return here


def attempt(function: Callable[[], Any], hopeless: Callable[[], bool]) -> Any:
    """Call a function that waits for others, in a thread, and leave it alone once that is hopeless.

    Gloo cannot be interrupted: the thread ends when its time limit does.

    Raises:
        RuntimeError: if it is hopeless, or the function says so.
    """
    results: list[Any] = []

    def call() -> None:
        try:
            results.append(function())
        except Exception as error:
            results.append(error)

    thread = Thread(target=call, daemon=True)
    thread.start()
    thread.join(0.05)
    while thread.is_alive():
        if hopeless():
            raise RuntimeError("Others have given up")
        thread.join(0.05)
    if isinstance(results[0], Exception):
        raise results[0]
    return results[0]


def keep_errors(runtime: OuterLoop, bucket: Bucket, rank: int, size: int, now: int) -> None:
    """Add what the means of a chunk have left out to what its owner sends next, as others own the chunks from now on.

    Args:
        runtime: the algorithm.
        bucket: that is about to be averaged.
        rank: of this worker when it averaged the chunk.
        size: how many workers there were then.
        now: how many there are now, by whose number the sum is divided.
    """
    mean, entries = runtime.average, runtime.state[bucket.parameters[0]]
    left, own = entries.pop(ERRORS[1], None), entries.get(ERRORS[0])
    if left is not None and own is not None and isinstance(mean, CompressedMean):
        owners = Members(None, rank, size)
        chunks = Chunks(
            owners, mean.compressor, bucket.sizes, left.dtype, torch.Generator(left.device), mean.rows(bucket)
        )
        chunks.of(own)[rank].add_(left, alpha=now)


class Members(Workers):
    """The workers of one sync, which exchange messages with gloo, wherever their parameters are."""

    def __init__(self, group: Any, rank: int, size: int) -> None:
        super().__init__()
        self.group, self.rank, self.size = group, rank, size

    def all_to_all(self, messages: Tensor) -> Callable[[], Tensor]:
        """See :class:`Workers`."""
        end = super().all_to_all(messages.cpu())
        return lambda: end().to(messages.device)

    def all_gather(self, message: Tensor) -> Callable[[], Tensor]:
        """See :class:`Workers`."""
        end = super().all_gather(message.cpu())
        return lambda: end().to(message.device)


class Exchange:
    """The connections between the members of a sync; the next one uses them if its members are the same.

    Args:
        part: number of this process in its worker: it meets those of the same number.
        patience: how long to wait for each message.
    """

    def __init__(self, part: int, patience: timedelta) -> None:
        self.part, self.patience = part, patience
        self.names: list[str] = []  # of the members, by rank
        self.members: Members | None = None
        self.store: Any = None  # where the others find this worker, if it has the lowest address

    def open(self, address: str) -> int:
        """Let others find this worker at an address; return the port."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        listening = socket.create_server((address, 0), family=family)  # and on no other address
        port, descriptor = listening.getsockname()[1], listening.detach()
        self.store = dist.TCPStore(address, port, is_master=True, wait_for_workers=False, master_listen_fd=descriptor)
        return port

    def meet(
        self,
        sync: str,
        address: str,
        members: Sequence[dict[str, Any]],
        rank: int,
        function: Callable[[Members], T],
        hopeless: Callable[[], bool],
    ) -> T:
        """Let the members of a sync exchange something, and return what comes of it.

        Args:
            sync: its name.
            address: of this worker.
            members: as the rendezvous describes them; all can reach the first.
            rank: of this worker among them.
            function: what all of them call together.
            hopeless: see :func:`attempt`.

        Raises:
            RuntimeError: if a message does not come in time, or it is hopeless.
        """
        names = [member["name"] for member in members]
        known, self.members = self.members if names == self.names else None, None

        def call() -> tuple[Members, T]:
            present = known or Members(self._connect(sync, address, members, rank), rank, len(members))
            with torch.no_grad():
                return present, function(present)

        self.members, result = attempt(call, hopeless)
        self.names = names
        return result

    def _connect(self, sync: str, address: str, members: Sequence[dict[str, Any]], rank: int) -> Any:
        """Make the process group of a sync."""
        store = dist.TCPStore(members[0]["address"], members[0]["store"], timeout=self.patience)
        options: Any = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
        options._devices = [dist.ProcessGroupGloo.create_device(hostname=address)]
        options._timeout, options._threads = self.patience, 2
        return dist.ProcessGroupGloo(dist.PrefixStore(f"{sync}/{self.part}", store), rank, len(members), options)
