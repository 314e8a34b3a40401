"""Tells a layer that is frozen for good from one that is toggled, as in a GAN or with adapters.

1. A trained parameter is *paused* from when this worker sees it frozen until its next gradient. If that comes within
   two periods, the parameter is *toggled*, and syncs like any other for the rest of the run.
2. Any other paused parameter *rests* from the next outer step or blocking sync on: these then leave it alone. One that
   is frozen while the averaged model is loaded rests at once, with the values of that model.
3. The next agreement averages the resting parameters exactly. Those that no worker trains or has toggled leave the
   syncs, and the others count as toggled.

A layer that returns after all has thus missed its outer steps for a sync or two, and has lost its slow state.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor

from lightning_slowmo.communication.buckets import preserving
from lightning_slowmo.runtime.base import Runtime


class Freezing:
    """What one worker knows of the parameters that it has trained and then frozen.

    Attributes:
        toggled: the parameters that have returned soon after a pause, or that only some workers have frozen.
        resting: the parameters that have rested since the last agreement.
        has_agreements: whether all workers take part in step 3. Otherwise no parameter is ever paused.
    """

    def __init__(self) -> None:
        self.toggled = set[Tensor]()
        self.resting = set[Tensor]()
        self.has_agreements = True
        self._paused: dict[int, int] = {}  # by id(), the step of the last gradient

    def observe(self, *runtimes: Runtime) -> None:
        """Note which parameters are frozen, and which have had a gradient again (step 1)."""
        paused = self._paused
        for runtime in runtimes:
            if not (self.has_agreements and runtime._changes_weights):
                continue
            for p in runtime.held_parameters():
                if (not p.requires_grad or id(p) in paused) and id(p) not in runtime.excluded:
                    self._observe_parameter(runtime, p)

    def _observe_parameter(self, runtime: Runtime, p: Tensor) -> None:
        step = runtime.stepped.get(id(p), -1)
        has_returned = step > self._paused.get(id(p), step)
        if has_returned and step - self._paused.pop(id(p)) <= 2 * runtime._recent_steps:
            self.toggled.add(p)
        if step >= 0 and not p.requires_grad:  # it is negative unless this worker has trained the parameter
            self._paused[id(p)] = step

    def _stopped(self, parameters: Iterable[Tensor]) -> set[Tensor]:
        """Return the parameters that are paused and not toggled."""
        return {p for p in parameters if id(p) in self._paused and p not in self.toggled} if self._paused else set()

    def rest(self, runtime: Runtime) -> None:
        """Let a runtime's paused parameters rest, unless they are toggled (step 2)."""
        self.resting |= self._stopped(runtime.synced)

    def rest_in_average(self, runtimes: Sequence[Runtime], trainable: Iterable[Tensor]) -> set[Tensor]:
        """Return the parameters that keep the averaged model's values, given the trainable ones when it was loaded."""
        frozen = {p for p in trainable if not p.requires_grad and p not in self.toggled and self.has_agreements}
        if frozen:
            self.observe(*runtimes)
            self.resting |= self._stopped(p for runtime in runtimes for p in runtime.synced) & frozen
        return frozen

    def resting_in(self, runtime: Runtime) -> set[Tensor]:
        """Return the parameters of :attr:`resting` that a runtime syncs."""
        return self.resting.intersection(runtime.synced) if self.resting else set()

    def sparing(self, runtime: Runtime) -> AbstractContextManager[None]:
        """Return a context in which a runtime does not change the parameters that still rest."""
        spared = self._stopped(self.resting_in(runtime))
        return preserving(spared) if spared else nullcontext()

    def agree(self, resting: set[Tensor], frozen_for_good: set[Tensor]) -> None:
        """Adopt the conclusion of all workers on the parameters that have rested on any (step 3)."""
        self.resting -= resting
        self.toggled |= resting - frozen_for_good

    def state_dict(self, names: Mapping[Tensor, str]) -> dict[str, Any]:
        """Return the per-worker state."""
        return {
            "paused": {name: self._paused[id(p)] for p, name in names.items() if id(p) in self._paused},
            "toggled": [name for p, name in names.items() if p in self.toggled],
            "resting": [name for p, name in names.items() if p in self.resting],
        }

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`state_dict`; an empty one forgets everything."""
        paused, toggled, resting = saved.get("paused", {}), {*saved.get("toggled", ())}, {*saved.get("resting", ())}
        self._paused = {id(p): paused[name] for p, name in names.items() if name in paused}
        self.toggled = {p for p, name in names.items() if name in toggled}
        self.resting = {p for p, name in names.items() if name in resting}
