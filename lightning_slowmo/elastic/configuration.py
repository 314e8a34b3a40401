"""The configuration of fault-tolerant elastic training."""

from collections.abc import Sequence
from typing import Any

from lightning_slowmo.costs.quantities import address as host_and_port
from lightning_slowmo.elastic.client import check_secret, require_secret


class Elastic:
    """Fault-tolerant elastic training: workers may join, leave or fail at any time.

    Each worker is started independently, as if it trained alone. A worker that joins late loads the weights, the slow
    state and the optimizer state from a live worker. All processes of one ``torch.distributed`` process group form one
    worker, with DDP between them.

    Every algorithm that averages over all workers at its syncs is supported, with or without compression; ``overlap``
    is turned off. Gossip, and algorithms that exchange gradients at every step, need a fixed set of workers.

    Args:
        address: host and port of the rendezvous server, which ``slowmo-rendezvous 29400`` starts on that host:
            ``host:29400``, ``[::1]:29400`` or ``tcp://host:29400``.
        min_workers: the smallest quorum; with fewer live workers, training pauses.
        grace: the timeout in seconds for a connected worker to arrive at a sync, and for each message. If the server
            is unreachable when training ends, a worker waits three times as long, and then ends with its own model.
        state: objects with ``state_dict()`` and ``load_state_dict()`` that a joining worker loads from a peer, such as
            learning-rate schedulers or an :class:`ElasticSampler`. The Trainer adds its own.
        secret: the secret shared by the server and all workers; None reads ``SLOWMO_SECRET``, if it is set. Without
            one, ``address`` must be ``localhost`` or a loopback address, so all workers share the server's machine.
        run: the name of the training run, if one server hosts several. Workers with the same name train together.
        steps: the step count of the checkpoint from which a custom loop resumes. A new run starts from the worker with
            the most steps, and among equals from the first to connect. After its first 100 steps, it keeps its state,
            and a worker that comes with more progress stops with an error.

    Raises:
        ValueError: if the address is malformed, the secret is empty, or another machine is named without a secret.

    Example::

        with local_steps(model, optimizer, SlowMo(), workers=Elastic("localhost:29400", min_workers=2)) as steps:
            ...
    """

    def __init__(
        self,
        address: str,
        min_workers: int = 1,
        grace: float = 10.0,
        state: Sequence[Any] = (),
        secret: str | None = None,
        steps: int = 0,
        run: str | None = None,
    ) -> None:
        self.address, self.min_workers, self.grace, self.state = address, min_workers, grace, state
        self.secret, self.steps, self.run = check_secret(secret), steps, run
        try:
            self.host_and_port = host_and_port(address)
        except ValueError as error:
            raise ValueError(f"The address of the rendezvous {error}.") from None
        require_secret(self.secret, self.host_and_port[0])
