"""What a user writes down for workers that come and go."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.elastic.client import check_secret
from lightning_slowmo.elastic.engine import ElasticEngine
from lightning_slowmo.quantities import address as host_and_port


class Elastic(Workers):
    """Fault-tolerant elastic workers, for algorithms that average after local steps, with or without compression.

    Every worker is started by itself, at any time, as if it were alone. One that comes late waits for the next sync,
    and gets weights, slow state and the optimizer's state from a worker that has trained longest. Processes that
    ``torch.distributed`` has connected make up one worker, with DDP between them.

    Args:
        address: host and port of the rendezvous, which ``slowmo-rendezvous 29400`` starts on that host: ``host:29400``,
            ``[::1]:29400`` or ``tcp://host:29400``.
        min_workers: with fewer, all wait.
        grace: seconds that others wait for a worker that is connected and does not come, and for each message.
        state: objects with ``state_dict()`` and ``load_state_dict()`` that a worker which comes late takes over from
            another one, such as a learning rate scheduler, or an :class:`ElasticSampler`. The Trainer adds its own.
        secret: what the rendezvous and all workers must know; None for the value of ``SLOWMO_SECRET``, if it is set.
        run: name of the training, for a rendezvous that several have. Workers of one name train together.
        steps: that a loop of your own, which goes on from a checkpoint, has behind it. Where nobody has trained since
            the start, the others begin with the state of the worker that has most, and of these the first that came.

    Raises:
        ValueError: if the address cannot be read, or the secret is empty.

    Example::

        with local_steps(model, optimizer, SlowMo(), workers=Elastic("host:29400", min_workers=2)) as steps:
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
        super().__init__(timeout=timedelta(seconds=grace))
        self.address, self.min_workers, self.grace, self.state = address, min_workers, grace, state
        self.secret, self.steps, self.run = check_secret(secret), steps, run
        try:
            self.place = host_and_port(address)
        except ValueError as error:
            raise ValueError(f"The address of the rendezvous {error}.") from None

    def engine(self, *arguments: Any, **options: Any) -> ElasticEngine:
        """Make the engine of this worker."""
        self.unite()
        return ElasticEngine(*arguments, **options)

    def unite(self) -> None:
        """Make one worker of all processes of ``torch.distributed``."""
        if self.node is None and dist.is_initialized() and dist.get_world_size() > 1:
            self.node, self.processes = dist.new_group(), dist.get_world_size()
            self.control = dist.new_group(backend="gloo", timeout=timedelta(days=7))  # one of them waits for others
