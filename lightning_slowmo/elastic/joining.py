"""How a worker joins a run: it loads the state of the last sync from a peer, or backs off if it cannot take part."""

import logging
import time
from collections.abc import Mapping
from typing import Any

from lightning_slowmo.communication.workers import SyncError
from lightning_slowmo.elastic.connection import Connection
from lightning_slowmo.elastic.state_transfer import State, load, unreached
from lightning_slowmo.elastic.status import signature
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.runtime.model_tensors import shared_tensors

log = logging.getLogger("lightning.pytorch")

MAX_BACKOFF = 300.0
"""The longest delay, in seconds, before an excluded worker tries to join again."""


class Joiner:
    """Downloads the state of a run while the other workers continue to train.

    Attributes:
        transfer: duration and size of the last download, from which the server estimates this worker's bandwidth.
        backoff: the delay before the next attempt, in seconds.
    """

    def __init__(self, connection: Connection, replica: Replica) -> None:
        self.connection, self.replica, self.config = connection, replica, connection.config
        self.transfer, self.backoff = {"seconds": 0.0, "bytes": 0}, 1.0

    def download(self, reply: Mapping[str, Any]) -> State | None:
        """Return the state of the sync that the server's reply names; None unless the next sync expects this worker.

        Raises:
            SyncError: if this worker's model or settings differ from the run's.
        """
        connection, workers, members = self.connection, self.connection.workers, reply["members"]
        self._check_signature(members[0]["signature"])
        start, state, size = time.monotonic(), None, 0
        lost = [] if connection.local_rank else unreached(connection.server, members, back=True)
        if not (lost := workers.gather_objects(lost)[0]):
            peer = members[0]["address"], members[0]["ports"][connection.local_rank]
            known = shared_tensors(self.replica.module).values()
            try:
                state, size = load(peer, self.config.secret, self.config.grace, reply["load"], known)
            except (OSError, ValueError) as error:
                log.info("Loading the state of the run has failed, and is retried: %s.", error)
        complete = all(workers.gather_objects(state is not None))
        workers.received += size
        self.transfer = {"seconds": (time.monotonic() - start) * complete, "bytes": size}
        result = {"loaded": reply["load"] if complete else "", "unreached": [m["name"] for m in lost], **self.transfer}
        admitted = (connection.request(result) or {}).get("ok")
        if lost:
            self.back_off({"apart": [member["address"] for member in lost]})
        return state if admitted else None

    def back_off(self, reply: Mapping[str, Any]) -> None:
        """Log why this worker is excluded, and wait with exponential backoff."""
        if not self.connection.local_rank and "apart" in reply:
            log.warning(
                "This worker (%s) cannot connect to %s; the others continue without it. Open all ports between them, "
                "or name the network interface: GLOO_SOCKET_IFNAME=eth0. Next try in %.0f s.",
                *(self.connection.endpoints["address"], ", ".join(reply["apart"]), self.backoff),
            )
        elif not self.connection.local_rank:
            log.warning(
                "The link of this worker is too slow: each sync would take %.1f s, after %.1f s of training, so the "
                "others continue without it. Raise sync_every, or send less with a compressor. Next try in %.0f s.",
                *(reply["slow"], reply["period"], self.backoff),
            )
        time.sleep(self.backoff)
        self.backoff, self.transfer = min(2 * self.backoff, MAX_BACKOFF), {"seconds": 0.0, "bytes": 0}

    def _check_signature(self, of_run: Mapping[str, Any]) -> None:
        """Raise SyncError, naming the difference, unless this worker belongs to the run."""
        for name, value in signature(self.replica).items():
            if of_run[name] != value and not (name == "optimizer" and self.config.run):
                both = [str(text).split(" | ") for text in (value, of_run[name])]
                here, there = (", ".join(x for x in one if x not in other) for one, other in (both, both[::-1]))
                details = "" if name == "model" else f": {here} here, {there} there"
                raise SyncError(
                    f"The {name} of this worker differs from the run's at {self.config.address}{details}. Use the same "
                    'on all workers, or give a separate run its own name: Elastic(..., run="...").'
                )
