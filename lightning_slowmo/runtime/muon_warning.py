"""Warns of an inner optimizer over which local steps have ended well above DDP's loss."""

from lightning_utilities.core.rank_zero import rank_zero_warn

from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.wrapped_optimizers import is_named, with_members


class WarnsOfMuon(OuterLoop):
    """An outer loop that warns once if its workers step apart with a Muon, or with an optimizer that wraps one."""

    _over_muon: str  # the end of the warning: the consequence, and the alternatives
    _has_advised = False

    def after_step(self) -> None:
        """Count an optimizer step, and warn at the first one with other workers: an elastic worker starts alone."""
        super().after_step()
        if self._has_advised or self.workers.size == 1:
            return
        self._has_advised = True
        found = [each for each in with_members([self.optimizer]) if is_named(each, ["muon"])]
        if found and self.workers.rank == 0 and not (self.base and self.base.in_lockstep):
            rank_zero_warn(f"{type(found[-1]).__name__} orthogonalizes each worker's updates, {self._over_muon}")
