"""Lets the steps of many optimizers in one batch count as one *joint step*, as with an optimizer per parameter.

The work on the whole model, and the sync, then take place once per batch and not once per optimizer. A joint step ends
when every optimizer has stepped, or else before one steps again, before the next batch, or at a barrier. That depends
on counts alone, so it is the same on all ranks that take the same steps.
"""

from torch.optim import Optimizer

from lightning_slowmo.algorithms.all_reduce import AveragedGradients
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.runtime.base import Runtime

FEW_OPTIMIZERS = 8
"""Up to this many each sync right after their step, because loops such as a GAN's use the result within the batch."""


class JointStep:
    """The steps that one worker has counted, and for which it has not yet looked whether a sync is due.

    Attributes:
        stepped: the indices of their runtimes.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica, self.stepped = replica, set[int]()

    def continues_with(self, optimizer: int | Optimizer | None) -> bool:
        """Return whether an optimizer's step is a further part of a joint step. None stands for all optimizers."""
        if optimizer is None or not self.stepped:
            return False
        return self.stepped.isdisjoint(self._replica.ownership.route(optimizer))

    def add(self, index: int) -> bool:
        """Record a runtime's step, and return whether the joint step is complete."""
        runtimes = self._replica.runtimes
        self.stepped.add(index)
        if len(runtimes) <= FEW_OPTIMIZERS:
            return True
        self._replica.overwrites.sample_part("after", runtimes[index].synced)
        return len(self.stepped) == len(runtimes) or any(map(_completes_step, runtimes[index].with_bases()))

    def end(self) -> list[int]:
        """Return the indices of the runtimes that have stepped, and forget them."""
        stepped, self.stepped = sorted(self.stepped), set()
        self._replica.overwrites.after_update()
        return stepped


def _completes_step(runtime: Runtime) -> bool:
    """Return whether a runtime's sync is the second half of its step, and so cannot wait, as with APMSqueeze."""
    return runtime.in_lockstep and not isinstance(runtime, AveragedGradients)
