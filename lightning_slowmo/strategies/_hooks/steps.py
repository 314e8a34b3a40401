"""The hooks around an optimizer's step."""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer
from typing_extensions import override

from lightning_slowmo.communication.buckets import trainable
from lightning_slowmo.strategies._hooks.engines import HoldsEngines
from lightning_slowmo.strategies._lightning.lightning_patches import (
    untoggled,
)
from lightning_slowmo.strategies._torch.optimizer_steps import enclosing_steps, held_by, members


class StepHooks(HoldsEngines):
    """Tells the engine of every step, whether Lightning takes it or the module."""

    def _synced_optimizers(self) -> list[Optimizer]:
        """Return Lightning's optimizers, and those that the module keeps as attributes for its other parameters."""
        optimizers, module = list(self.optimizers), self.lightning_module
        remaining = set(module.parameters()).difference(*map(held_by, optimizers))
        if not remaining:
            return optimizers
        for part in module.modules():
            for optimizer in members(part):
                if (held := held_by(optimizer)) and held <= remaining:
                    optimizers.append(optimizer)
                    remaining -= held
        return optimizers

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the training step. If it returns None, use a zero loss, so that this worker still steps and syncs."""
        output = super().training_step(*args, **kwargs)
        if self._skipping and not self.lightning_module.automatic_optimization:
            self._skipping.after_training_step()
        replaceable = self.workers.node is None and getattr(self.precision_plugin, "scaler", None) is None
        if output is None and replaceable and self.lightning_module.automatic_optimization:
            return torch.zeros((), device=self.root_device, requires_grad=True)
        return output

    # A module with manual optimization calls the next two in its step, which torch.compile may trace.

    @override
    @torch.compiler.disable
    def post_backward(self, closure_loss: Tensor) -> None:
        """Exchange gradients before they are clipped, if the algorithm exchanges gradients."""
        super().post_backward(closure_loss)
        if self.engine and not self._trainer.fit_loop._should_accumulate():
            self._sync_log.after_backward()
            scaler = getattr(self.precision_plugin, "scaler", None)
            # get_scale() would wait for a GPU.
            scale = scaler.scale(torch.ones((), device=closure_loss.device)) if scaler else 1.0
            with untoggled(self.lightning_module):
                self.engine.exchange_gradients(scale)

    @override
    @torch.compiler.disable
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Step the optimizer, then sync if a sync is due."""
        if self.engine is None:  # in a test, validation or prediction without a fit
            return super().optimizer_step(optimizer, closure, model, **kwargs)
        index = next(index for index, other in enumerate(self.optimizers) if other is optimizer)
        with untoggled(self.lightning_module):
            self.engine.before_step(index, optimizer)

        def training_step() -> Any:  # hooks inside the closure see the user's learning rate
            output = closure()
            self.engine.prepare_step(index)
            return output

        self._stepping.add(self.active_worker)
        try:
            output = super().optimizer_step(optimizer, training_step, model, **kwargs)
        finally:
            self._stepping.discard(self.active_worker)
        self._after_step(index)
        return output

    def _before_update(self, after_closure: Callable[..., None], *args: Any) -> None:
        """Run the last hooks before an optimizer changes the weights, then look for weights that were overwritten."""
        after_closure(*args)
        if self._skipping:
            self._skipping.before_update()
        self.engine.before_update()

    def _index_of_direct_step(self, optimizer: Optimizer) -> int | None:
        """Return the index of an optimizer that is stepped without the strategy, such as SAM's base; else None."""
        if self.active_worker in self._stepping or not self._trainer.training:
            return None
        stepped = held_by(optimizer)
        trained = (chain(*trainable(runtime.optimizer, runtime.excluded)) for runtime in self.engine.runtimes)
        return next((index for index, parameters in enumerate(trained) if not stepped.isdisjoint(parameters)), None)

    @torch.compiler.disable
    def _is_nested(self, index: int) -> bool:
        """Return whether a direct step runs within another for the same optimizer, and so is a part of it."""
        return index in map(self._index_of_direct_step, enclosing_steps())

    def _before_direct_step(self, optimizer: Optimizer, *_: Any) -> None:
        if (index := self._index_of_direct_step(optimizer)) is not None:
            if self._is_nested(index) or not self._direct_steps[self.active_worker][index].begins(optimizer):
                return
            if self._skipping:
                self._skipping.before_update()
            self.engine.prepare_step(index)
            self.engine.before_update()
        elif self.engine.workers.size > 1 and optimizer not in (synced := self.engine.replica.optimizers):
            stepped = {p for p in held_by(optimizer) if isinstance(p, Parameter)}
            self.engine.guard.report("unsynced", stepped.difference(*map(held_by, synced)))

    def _after_direct_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Count an optimizer step that bypassed the strategy."""
        index = self._index_of_direct_step(optimizer)
        if index is None or self._is_nested(index):
            return
        if self._direct_steps[self.active_worker][index].ends(optimizer):
            self._after_step(index)

    def _after_step(self, index: int) -> None:
        """Count a step, sync if that is due, and pass requests to and from the engine."""
        engine = self.engine
        self._sync_log.after_step()
        self._stopping.send_stop(engine.runtimes[index])
        self._clocks.send(engine)
        with untoggled(self.lightning_module):
            report = engine.after_step(index)
        self._stopping.receive_stop()
        self._clocks.receive(engine)
        if report is not None:
            runtime = engine.runtimes[index]
            self._synced |= not (runtime.uses_previous_control and runtime.fragment_index)
            self._sync_log.warn_of_blocking_steps(runtime)
        if self.elastic:  # each elastic worker follows its own clock
            self._clocks.due = self._synced

    def _receive_requests(self) -> None:
        """Tell the Trainer if the workers have agreed to end the fit."""
        self._stopping.receive_stop()
