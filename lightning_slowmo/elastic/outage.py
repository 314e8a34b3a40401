"""What an elastic worker does without the rendezvous server: it syncs with itself, and merges with the others later.

Such a sync treats the inner optimizer's state as any other does, but takes no outer step: one worker's pseudo-gradient
is noisier than the average for which the learning rates were tuned, and outer momentum on it can diverge.

The workers' global parameters have nothing in common after an outage. The next sync of several workers is therefore a
*merge*: it averages all parameters exactly, and the slow state restarts there.
"""

from copy import deepcopy

from torch import Tensor

from lightning_slowmo.engine.replica import Replica

FINAL_WAIT = 3
"""How long a worker that has finished waits for a lost server, in multiples of ``grace``."""

ENDED_ALONE = (
    "Training has ended with this worker's own model, which is not averaged with the others': the rendezvous at "
    "{address} was unreachable for {seconds:g} s after the last step. To wait longer for it, raise Elastic(grace=...)."
)


class Outage:
    """The time from a worker's first sync with itself to the next committed one.

    Args:
        replica: this worker's state, after the outer steps of the last committed sync.

    Attributes:
        syncs: the number of syncs with itself.
        trained: the parameters that the worker has trained before any of them.
    """

    def __init__(self, replica: Replica) -> None:
        self.syncs, self.trained = 0, set[Tensor]()
        self._counters = [
            (runtime, {name: deepcopy(getattr(runtime, name)) for name in runtime.counters})
            for runtime in replica.all_runtimes()
        ]

    def rewind_counters(self) -> None:
        """Give the runtimes the counters from before the outage, on which all workers agree."""
        for runtime, counters in self._counters:
            vars(runtime).update(deepcopy(counters))


def prepare_merge(replica: Replica, outage: Outage | None) -> None:
    """Drop the slow state, and rewind the counters if this worker has synced with itself."""
    for runtime in replica.all_runtimes():
        runtime.state.clear()
    if outage:
        outage.rewind_counters()
