"""The part of an outer loop that drives its base algorithm, such as gossip, which takes the steps of lines 3 to 5."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from lightning_slowmo.runtime.base import Runtime


class EnclosingRuntime(Runtime):
    """A runtime that passes the engine's calls on to the runtime :attr:`base`, if it has one."""

    @property
    def _is_turn_of_base(self) -> bool:
        """Whether the next sync is the base's, because this runtime's period has not ended."""
        return self.base is not None and not super().due()

    @property
    def communicates_every_step(self) -> bool:  # type: ignore[override]
        """Whether the base communicates at every step, and this runtime's own sync is not due."""
        return self.base is not None and self.base.communicates_every_step and self._is_turn_of_base

    def start(self) -> None:
        """Initialize the base's slow state."""
        if self.base:
            self.base.start()

    def apply_outer_step(self) -> None:
        """Apply the base's outer step if one is due."""
        if self.base:
            self.base.apply_outer_step()

    def after_backward(self) -> None:
        """Let the base exchange gradients."""
        if self.base:
            self.base.after_backward()

    def before_step(self) -> None:
        """Prepare an optimizer step in both."""
        if self.base:
            self.base.before_step()
        super().before_step()

    def after_step(self) -> None:
        """Count an optimizer step in both."""
        super().after_step()
        if self.base:
            self.base.after_step()

    def due(self) -> bool:
        """Return whether either syncs after this step."""
        return super().due() or (self.base is not None and self.base.due())

    def mean(self) -> None:
        """Collective: average exactly. A base does that itself, as it may have messages in flight."""
        if self.base:
            self.base.mean()
        else:
            super().mean()

    def finish(self) -> None:
        """End training in the base."""
        if self.base:
            self.base.finish()

    def state_dict(self, names: Mapping[Tensor, str], replicated: bool) -> dict[str, Any]:
        """Return the state of both."""
        saved = super().state_dict(names, replicated)
        return saved | {"base": self.base.state_dict(names, replicated)} if self.base else saved

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`state_dict`."""
        super().load_state_dict(names, saved)
        if self.base and "base" in saved:
            self.base.load_state_dict(names, saved["base"])
        for part in self.with_bases():
            part.synced = self.synced
