"""Lets the steps of many optimizers in one batch count as one *joint step*, as with an optimizer per parameter.

The work on the whole model, and the sync, then take place once per batch and not once per optimizer. A joint step ends
when every optimizer has stepped, or else before one steps again, before the next batch, or at a barrier. That depends
on counts alone, so it is the same on all ranks that take the same steps.

Algorithms that exchange gradients take no joint step. Their ranks cannot join a sync from a collective of the user's,
which they would have to if one rank alone ran a forward pass before it. APMSqueeze's sync would also undo later edits.
"""

from collections.abc import Callable, Sequence

from lightning_slowmo.engine.averaged_model import AveragedModel
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.tensors.state import keeping_versions
from lightning_slowmo.runtime.report import SyncReport

FEW_OPTIMIZERS = 8
"""Up to this many each sync right after their step, because loops such as a GAN's use the result within the batch."""


class JointStep:
    """The steps that one worker has counted, and for which it has not yet looked whether a sync is due.

    The step of one of few optimizers is complete at once, so no joint step stays open after it.
    """

    def __init__(self, replica: Replica, averaged_model: AveragedModel) -> None:
        self._replica = replica
        self._averaged_model = averaged_model
        self._stepped: set[int] = set()  # the indices of the runtimes
        self._has_parts = False

    @property
    def is_open(self) -> bool:
        """Whether some optimizers have stepped, and their sync waits for further ones."""
        return bool(self._stepped)

    @property
    def first(self) -> int:
        """The lowest index of a runtime that has stepped in the open joint step."""
        return min(self._stepped)

    def has_room_for(self, route: Sequence[int]) -> bool:
        """Return whether none of these runtimes has stepped yet, so that their step can be a further part."""
        return self._stepped.isdisjoint(route)

    def prepare(self) -> None:
        """Look at the parameters of all optimizers, unless an earlier part has done that."""
        if not self._stepped:
            self._replica.ownership.warn_of_outside()
            self._replica.ownership.notice_added_parameters()

    def before_update(self, route: Sequence[int]) -> None:
        """Record the edits of the weights: the first part those of the whole model, and a further part its own."""
        replica = self._replica
        if self._stepped:
            for index in route:
                replica.overwrites.sample_part("before", replica.runtimes[index].synced)
        else:
            self._averaged_model.end_switch()
            replica.overwrites.before_update()

    def add(self, index: int) -> bool:
        """Record a runtime's step, and return whether the joint step is complete."""
        replica = self._replica
        if not self._stepped:
            self._has_parts = self._joins_steps()
        self._stepped.add(index)
        if not self._has_parts:
            return True
        replica.overwrites.sample_part("after", replica.runtimes[index].synced)
        return len(self._stepped) == len(replica.runtimes)

    def _joins_steps(self) -> bool:
        replica = self._replica
        return len(replica.runtimes) > FEW_OPTIMIZERS and not any(r.in_lockstep for r in replica.all_runtimes())

    def end(self, sync_if_due: Callable[[Sequence[int]], SyncReport | None]) -> SyncReport | None:
        """End an open joint step, and return the result of a function of the runtimes that have stepped."""
        if not self._stepped:
            return None
        replica = self._replica
        stepped = sorted(self._stepped)
        self._stepped.clear()
        # Between the parts the user's code has run, which may have edited weights, or may be in a backward pass.
        with keeping_versions(replica.module) if self._has_parts else replica.overwrites.without_edits():
            replica.overwrites.after_update()
            return sync_if_due(stepped)

    def discard(self) -> None:
        """Forget the steps without a sync, because another state is loaded."""
        self._stepped.clear()
