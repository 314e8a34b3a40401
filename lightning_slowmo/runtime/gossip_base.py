"""What the runtimes of gossip have in common: a sync is a round with a few peers, which needs no other worker."""

from itertools import count

import numpy as np

from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.topology import Rounds


class GossipRuntime(Runtime):
    """A runtime whose round number :attr:`syncs` mixes with that round's peers in ``topology``."""

    needs_fixed_workers = True

    topology: Rounds

    _sends_early = False  # whether a round's messages are launched at the end of the previous round
    _diverged = False  # whether this worker's parameters are known to be NaN or infinite

    def _first_round_that_waits(self) -> int:
        """Return the first round that no worker can enter for as long as this one stalls before the current round."""
        blocked_at = np.full(self.workers.size, np.inf)  # for each worker, the first round that it cannot enter
        blocked_at[self.workers.rank] = self.syncs
        for number in count(self.syncs):
            if np.isfinite(blocked_at).all():
                break
            silent = blocked_at + self._sends_early <= number
            starved = self.topology.weights(number)[:, silent].any(axis=1)
            blocked_at[starved] = np.minimum(blocked_at[starved], number + self.overlap + 1)
        return int(blocked_at.max())
