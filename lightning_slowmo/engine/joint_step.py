"""Lets the steps of many optimizers in one batch count as one *joint step*, as with an optimizer per parameter.

The work on the whole model, and the sync, then take place once per batch and not once per optimizer. A joint step ends
when every optimizer has stepped, or else before one steps again, before the next batch, or at a barrier. That depends
on counts alone, so it is the same on all ranks that take the same steps.

Algorithms that exchange gradients take no joint step. Their ranks cannot join a sync from a collective of the user's,
which they would have to if one rank alone ran a forward pass before it. APMSqueeze's sync would also undo later edits.
"""

from torch.optim import Optimizer

from lightning_slowmo.engine.replica import Replica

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
        """Record a runtime's step, and return whether the joint step is complete. In lockstep, each step is one."""
        replica, count = self._replica, len(self._replica.runtimes)
        is_part = self.stepped or (count > FEW_OPTIMIZERS and not any(r.in_lockstep for r in replica.all_runtimes()))
        self.stepped.add(index)
        if is_part:
            replica.overwrites.sample_part("after", replica.runtimes[index].synced)
        return not is_part or len(self.stepped) == count

    def end(self) -> list[int]:
        """Return the indices of the runtimes that have stepped, and forget them."""
        stepped, self.stepped = sorted(self.stepped), set()
        self._replica.overwrites.after_update()
        return stepped
