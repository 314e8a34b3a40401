"""Loads the averaged model for an evaluation that a Fabric script runs outside ``consensus()``, before ``finish()``.

Fabric has no hook for an evaluation or for the end of training. An evaluation shows as a forward pass without
gradients, or in evaluation mode, that does not recur with the steps as a teacher's or a generator's does.
"""

import warnings

import torch
from torch.nn import Module

from lightning_slowmo.engine.engine import Engine

RECURRING = 2
"""Forward passes that keep following each other within this many steps are a part of training."""


class Evaluations:
    """Watches the forward passes of one engine's models.

    Args:
        engine: the engine.
        earlier: what has watched the previous engine of the same workers, whose steps had the same numbers.
    """

    def __init__(self, engine: Engine, earlier: Evaluations | None) -> None:
        self._engine = engine
        self._number: int = earlier._number + 1 if earlier else 0
        self._trained_after = -1  # the steps of all optimizers before the last training pass
        self._latest: dict[tuple[Module, bool], tuple[int, int]] = {}  # by model and mode: a step, and the gap before
        self._has_warned = False

    def before_forward(self, model: Module) -> None:
        """Load the average if all ranks begin an evaluation. A rank that is alone warns, and evaluates its own."""
        engine, has_gradients = self._engine, torch.is_grad_enabled()
        steps = sum(runtime.steps for runtime in engine.runtimes)
        if has_gradients and model.training:
            self._trained_after = steps
        elif self._begins_evaluation(model) and self._sees_local_weights(model) and not self._has_warned:
            needs_local = has_gradients or self._trained_after == steps  # a backward pass may follow
            if not needs_local and engine.workers.timed_barrier(f"evaluation {self._number} {steps}", seconds=5):
                with torch.inference_mode(False), torch.no_grad():
                    engine.enter_consensus()
            elif not (needs_local and model.training):
                self._has_warned = True
                warnings.warn(
                    f"{type(model).__name__} is evaluated with one worker's weights. To evaluate the averaged model, "
                    "enter fabric.strategy.consensus() on all ranks, or after training call fabric.strategy.finish().",
                    stacklevel=2,
                )

    def _begins_evaluation(self, model: Module) -> bool:
        """Record a pass, and return whether it is the first since a step and does not recur."""
        key, step = (model, model.training), self._engine.replica.steps
        if key not in self._latest:
            self._latest[key] = step, 0
            return step > RECURRING
        latest, previous_gap = self._latest[key]
        if step == latest:
            return False
        self._latest[key] = step, step - latest
        return max(step - latest, previous_gap) > RECURRING

    def _sees_local_weights(self, model: Module) -> bool:
        engine, parameters = self._engine, set(model.parameters())
        if engine.holds_average or engine.workers.size == 1:
            return False
        return any(not r.parameters_identical and parameters.intersection(r.synced) for r in engine.runtimes)
