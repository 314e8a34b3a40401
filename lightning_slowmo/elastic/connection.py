"""The network endpoints of one elastic worker: its connection to the rendezvous server, and the ports for its peers."""

import logging
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch.distributed as dist

from lightning_slowmo.communication.interfaces import address_of
from lightning_slowmo.communication.workers import SyncError, Workers
from lightning_slowmo.elastic.client import OtherVersion, RendezvousClient, WrongSecret
from lightning_slowmo.elastic.configuration import Elastic
from lightning_slowmo.elastic.state_transfer import StateServer

log = logging.getLogger("lightning.pytorch")


def advertised_address(local: str, secret: str) -> str:
    """Return the address at which other workers reach this one.

    It is the address of the interface in ``GLOO_SOCKET_IFNAME``, or else the one from which this worker reaches the
    rendezvous server. On the server's own machine that may be the loopback address; the host name's address is used.

    Args:
        local: the local address of the connection to the rendezvous server.
        secret: the shared secret. Without one, the server is on the loopback interface, and so is this worker.
    """
    if not secret:
        return local
    if name := os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]:
        return address_of(name) or local
    if local.startswith(("127.", "::1")):
        with suppress(OSError), socket.create_server((socket.gethostbyname(socket.gethostname()), 0)) as probe:
            return probe.getsockname()[0]
    return local


class Connection:
    """Connects a worker to the rendezvous server, and reconnects after a loss.

    Only the worker's first process talks to the server. Every method is a collective of the worker's processes.

    Attributes:
        local_rank: the rank of this process within its worker.
        member: whether this worker has the state of a run, so that the next sync should wait for it.
        server: serves this worker's state to joining workers.
        endpoints: the address and ports at which other workers reach this one.
    """

    def __init__(self, config: Elastic, workers: Workers) -> None:
        self.config, self.workers, self.local_rank = config, workers, dist.get_rank() if workers.node else 0
        self.client: RendezvousClient | None = None
        self.server: Any = None
        self.endpoints: dict[str, Any] = {}
        self.member, self._created, self._next_try = False, time.monotonic(), 0.0

    def call(self, function: Callable[[RendezvousClient], Any]) -> Any:
        """Return ``function(client)`` on all processes of this worker; None if the server is unreachable."""
        result = None
        try:
            result = function(client) if (client := self._connect()) else None
        except OSError:
            self.client = None
        except SyncError as error:
            result = error
        result = self.workers.gather_objects(result)[0]
        if isinstance(result, SyncError):
            raise result
        return result

    def request(self, message: dict[str, Any]) -> Any:
        """Send a message to the server and return its reply; None if the server is unreachable."""
        return self.call(lambda client: client.request(message))

    def listen(self) -> bool:
        """Open the ports for other workers, again if the address has changed; return False without a server."""
        address = self.call(lambda client: advertised_address(client.socket.getsockname()[0], self.config.secret))
        if address and address != self.endpoints.get("address"):
            if self.server:
                self.server.close()
            self.server = StateServer(address, self.config.secret, self.config.grace)
            # gloo's store for the syncs in which this worker has rank 0; it listens on this address only
            listener = socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET)
            port, descriptor = listener.getsockname()[1], listener.detach()
            self._store = dist.TCPStore(
                address, port, is_master=True, wait_for_workers=False, master_listen_fd=descriptor
            )
            self.endpoints = {"address": address, "ports": self.workers.gather_objects(self.server.port), "store": port}
        return bool(address)

    def retry_now(self) -> None:
        """Let the next call try to connect, although a timeout has postponed that for the sake of training."""
        self._next_try = min(self._next_try, time.monotonic())

    def close(self) -> None:
        """Disconnect, so that the other workers stop waiting for this one."""
        self.client = None
        if self.server:
            self.server.close()

    def _connect(self) -> RendezvousClient | None:
        """Return the client; without one, try to connect unless the last attempt was too recent."""
        config, start = self.config, time.monotonic()
        if self.client is None and start >= self._next_try and not self.local_rank:
            try:
                waited = start - self._created
                self.client = RendezvousClient(
                    config.host_and_port, config.secret, self.member, waited, config.run or ""
                )
                self._next_try = 0.0
            except OSError as error:
                if isinstance(error, OtherVersion):
                    raise SyncError(
                        f"The rendezvous at {config.address} has another version of lightning-slowmo than this "
                        "worker. Install the same one there and here."
                    ) from None
                if isinstance(error, WrongSecret) and not self.member:
                    raise SyncError(
                        f"The rendezvous at {config.address} has another secret than this worker, or only one of "
                        "them has any. Give both the same: slowmo-rendezvous --secret-file, and Elastic(secret=...)."
                    ) from None
                if not self._next_try:
                    details = config.address, error, config.host_and_port[1]
                    log.warning("There is no rendezvous at %s: %s. Start it there: slowmo-rendezvous %d.", *details)
                self._next_try = time.monotonic() + 0.5
                if self.member and isinstance(error, TimeoutError):  # each timeout stalls training, so retry rarely
                    self._next_try += 20 * (time.monotonic() - start)
        return self.client
