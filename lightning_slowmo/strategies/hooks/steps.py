"""The hooks around an optimizer's step."""

from collections.abc import Callable
from functools import partial
from typing import Any, override

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.runtime.report import SyncReport
from lightning_slowmo.strategies.adapters.optimizer_steps import (
    StepInParts,
    enclosing_steps,
    given_index,
    held_by,
    members,
)
from lightning_slowmo.strategies.hooks.engines import HoldsEngines
from lightning_slowmo.strategies.lightning.lightning_patches import untoggled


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
            with untoggled(self.lightning_module):  # the first backward pass starts the runtimes of all optimizers
                self.engine.exchange_gradients(scale)

    @override
    @torch.compiler.disable
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Step the optimizer, then sync if a sync is due."""
        if self.engine is None:  # in a test, validation or prediction without a fit
            return super().optimizer_step(optimizer, closure, model, **kwargs)
        self._adopt_optimizers()
        self._before_step(optimizer)

        def training_step() -> Any:  # hooks inside the closure see the user's learning rate
            output = closure()
            self.engine.prepare_step(optimizer)
            return output

        self._stepping.add(self.active_worker)
        try:
            output = super().optimizer_step(optimizer, training_step, model, **kwargs)
        finally:
            self._stepping.discard(self.active_worker)
        self._after_step(optimizer)
        return output

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Let a checkpoint's per-worker files have the same optimizers as its main file, even before those step."""
        if self.engine and self._trainer.state.fn == "fit":
            self.for_each_worker(self._adopt_optimizers)
        return super().lightning_module_state_dict()

    def _adopt_optimizers(self) -> None:
        """Tell the engine of the optimizers that have replaced Lightning's earlier ones."""
        ownership = self.engine.replica.ownership
        for index, optimizer in enumerate(self.optimizers[: len(ownership.optimizers)]):
            ownership.replace(index, optimizer)

    def _before_step(self, optimizer: Optimizer) -> None:
        """Tell the engine that an optimizer is about to step."""
        self.engine.before_step(optimizer)

    def _before_update(self, after_closure: Callable[..., None], module: Any, optimizer: Optimizer) -> None:
        """Run the last hooks before an optimizer changes the weights, then look for weights that were overwritten."""
        after_closure(module, optimizer)
        if self._skipping:
            self._skipping.before_update()
        self.engine.before_update(optimizer)

    def _directly_stepped(self, optimizer: Optimizer) -> Optimizer | None:
        """Return the optimizer for which a step outside the strategy counts, such as SAM for its base, or None."""
        ownership = self.engine.replica.ownership
        if self.active_worker in self._stepping or not self._trainer.training or not ownership.concerns(optimizer):
            return None
        index = given_index(optimizer, ownership.optimizers)
        return optimizer if index is None else ownership.optimizers[index]

    @torch.compiler.disable
    def _counted_step(self, optimizer: Optimizer) -> tuple[Optimizer, StepInParts] | None:
        """Return that optimizer and the parts of its step, unless this step runs within another that counts."""
        stepped, given = self._directly_stepped(optimizer), self.engine.replica.optimizers
        if stepped is None:
            return None
        if any(held_by(outer) & held_by(stepped) for outer in map(self._directly_stepped, enclosing_steps()) if outer):
            return None
        parts = self._direct_steps[self.active_worker]
        return stepped, parts[given.index(stepped)] if stepped in given else StepInParts(stepped)

    def _before_direct_step(self, optimizer: Optimizer, *_: Any) -> None:
        if (step := self._counted_step(optimizer)) and step[1].begins(optimizer):
            if self._skipping:
                self._skipping.before_update()
            self._before_step(step[0])
            self.engine.prepare_step(step[0])
            self.engine.before_update(step[0])

    def _after_direct_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Count an optimizer step that bypassed the strategy."""
        if (step := self._counted_step(optimizer)) and step[1].ends(optimizer):
            self._after_step(step[0])

    def _after_step(self, optimizer: Optimizer) -> None:
        """Count a step, sync if that is due, and pass requests to and from the engine."""
        engine = self.engine
        indices = engine.replica.ownership.route(optimizer)
        self._sync_log.after_step()
        for index in indices:
            self._stopping.send_stop(engine.runtimes[index])
        self._sync_with(partial(engine.after_step, optimizer), indices[-1])

    def _end_joint_step(self) -> None:
        """Sync at the end of a batch in which some of many optimizers have not stepped."""
        if self.engine.joint_step.is_open:
            self._sync_with(self.engine.end_joint_step, self.engine.joint_step.first)

    def _sync_with(self, sync_if_due: Callable[[], SyncReport | None], index: int) -> None:
        engine = self.engine
        self._clocks.send(engine)
        with untoggled(self.lightning_module):  # a worker that joins copies the frozen layers
            report = sync_if_due()
        self._stopping.receive_stop()
        self._clocks.receive(engine)
        if report is not None:
            runtime = engine.runtimes[index]
            self._synced |= not (runtime.uses_previous_control and runtime.fragment_index)
            self._sync_log.warn_of_blocking_steps(runtime)
        if self.elastic:  # each elastic worker follows its own clock
            self._clocks.due = self._synced
