"""An outer loop around a base algorithm, such as gossip, which takes the steps of lines 3 to 5."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from lightning_slowmo.communication.layout import Slices
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.outer_loop import OuterLoop
from lightning_slowmo.runtime.pending_sync import PendingSync


class OverBase(OuterLoop):
    """An :class:`OuterLoop` that passes the engine's calls on to the runtime ``base``, and lets that one average."""

    base: Runtime

    @property
    def communicates_every_step(self) -> bool:  # type: ignore[override]
        """Whether the base communicates at every step, and no outer step is due."""
        return self.base.communicates_every_step and not super().due()

    def start(self) -> None:
        """Initialize the slow state of both."""
        super().start()
        self.base.start()

    def after_backward(self) -> None:
        """Let the base exchange gradients."""
        self.base.after_backward()

    def before_step(self) -> None:
        """Prepare an optimizer step in both."""
        self.base.before_step()
        super().before_step()

    def after_step(self) -> None:
        """Count an optimizer step in both."""
        super().after_step()
        self.base.after_step()

    def due(self) -> bool:
        """Return whether either syncs after this step."""
        return super().due() or self.base.due()

    def sync(self) -> None:
        """Collective: run this loop's sync, or the base's if only that is due."""
        if super().due():
            super().sync()
        else:
            self.base.sync()

    def _send_early(self) -> None:
        """Let the base send early, unless a slow update is due or is likely to replace its next round.

        All workers must decide alike, so this counts the base's rounds: a worker at a barrier takes no steps.
        """
        if not self.outer_step_due and (self.skip_average or (self.base.syncs + 1) % self.outer_schedule.shortest):
            self.base._send_early()

    def _average(self, slices: Slices, restarted: Slices, uncompressed: bool) -> PendingSync:
        if uncompressed:
            return super()._average(slices, restarted, uncompressed)
        if not self.skip_average:
            self.base.average_as_base()
        elif self.base.due():
            self.base.sync()
        return PendingSync(slices, (), self.steps, self.steps, tuple(restarted))

    def averaged_parameters(self) -> list[Tensor]:
        """Return the parameters that either has averaged after the last step."""
        return super().averaged_parameters() or self.base.averaged_parameters()

    def apply_outer_step(self) -> None:
        """Apply the outer steps that are due, the base's first."""
        self.base.apply_outer_step()
        super().apply_outer_step()

    def _apply_oldest(self) -> None:
        super()._apply_oldest()
        if self.skip_average or self.base.parameters_identical:
            self.base.after_local_outer_step()
        else:
            self.base.restart()

    def mean(self) -> None:
        """Collective: let the base average exactly, as it may have messages in flight."""
        if not self.parameters_identical:
            self.base.mean()

    def load_eval_average(self) -> None:
        """Collective: let the base average for a validation, unless a sync has just done so."""
        if self.parameters_identical:
            super().load_eval_average()
        else:
            self.base.load_eval_average()

    def finish(self) -> None:
        """End training in both."""
        super().finish()
        self.base.finish()

    def restart(self) -> None:
        """Continue from the current parameters in both."""
        super().restart()
        self.base.restart()

    def state_dict(self, names: Mapping[Tensor, str], replicated: bool) -> dict[str, Any]:
        """Return the state of both."""
        return super().state_dict(names, replicated) | {"base": self.base.state_dict(names, replicated)}

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`state_dict`."""
        super().load_state_dict(names, saved)
        if "base" in saved:
            self.base.load_state_dict(names, saved["base"])


OuterLoop._over_base = OverBase
