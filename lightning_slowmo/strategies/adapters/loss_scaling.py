"""Makes a GradScaler call ``optimizer.step()`` even after an overflow, so that every worker counts every step.

A worker that missed a step would sync one step after the others, and deadlock with any collective of the loop.

Patches the optimizer's flag for handling loss scaling during training, and Accelerate's note that ``step`` was called.
"""

from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.checksums import norms

HANDLES_SCALING = "_step_supports_amp_scaling"
"""With this attribute, a GradScaler always calls an optimizer's ``step``, and sets ``grad_scale`` and ``found_inf``."""


class ScaledSteps:
    """Unscales an optimizer's gradients in place of the GradScaler, and hides them from a step that is skipped.

    Args:
        optimizer: the inner optimizer.
        exchanges_gradients: whether the algorithm exchanges gradients, so that all workers must skip the same steps.

    Attributes:
        accelerated: Accelerate's wrapper of the optimizer, if it has one.
    """

    accelerated: Any = None

    def __init__(self, optimizer: Any, exchanges_gradients: bool) -> None:
        self.optimizer, self._exchanges_gradients = optimizer, exchanges_gradients
        self._fused = getattr(optimizer, HANDLES_SCALING, False)  # it unscales and skips by itself
        self._found_inf: Tensor | None = None  # None in a step without a scaler
        self._hidden: list[tuple[Tensor, Tensor]] = []
        self._hooks = optimizer.register_step_pre_hook(self._unscale), optimizer.register_step_post_hook(self._restore)
        # The user's hooks expect unscaled gradients.
        optimizer._optimizer_step_pre_hooks.move_to_end(self._hooks[0].id, last=False)
        self.enable(True)

    def enable(self, enabled: bool) -> None:
        """Set whether a GradScaler leaves the unscaling and the skipping to this object."""
        if self._fused:
            return
        if enabled:
            setattr(self.optimizer, HANDLES_SCALING, True)
        else:
            vars(self.optimizer).pop(HANDLES_SCALING, None)

    def remove(self) -> None:
        """Leave the optimizer as it was."""
        self.enable(False)
        for hook in self._hooks:
            hook.remove()

    def skip_if_overflowed(self, on_all_workers: bool) -> None:
        """Hide gradients that have overflowed until the step is over. Call this after the gradient exchange.

        Args:
            on_all_workers: whether the workers skip together. Only then does Accelerate learn of it: a loop counts and
                schedules by ``step_was_skipped``, which must therefore be the same on all ranks, as under DDP.
        """
        if self._found_inf is None:
            return
        if self._exchanges_gradients:  # which has spread an overflow to all workers
            overflowed = not norms(gradient for _, gradient in self._gradients()).isfinite().all()
        else:
            overflowed = bool(self._found_inf)
        if overflowed:
            self._hidden = self._gradients()
            for p, _ in self._hidden:
                p.grad = None
            if on_all_workers and self.accelerated is not None and not self._fused:
                self.accelerated._accelerate_step_called = False

    def _gradients(self) -> list[tuple[Tensor, Tensor]]:
        return [(p, p.grad) for group in self.optimizer.param_groups for p in group["params"] if p.grad is not None]

    def _unscale(self, *_: Any) -> None:
        optimizer = self.optimizer
        if self._fused and not self._exchanges_gradients:
            return
        self._found_inf = getattr(optimizer, "found_inf", None)
        if self._found_inf is None:
            return
        scale, optimizer.grad_scale, optimizer.found_inf = optimizer.grad_scale, None, None
        if scale is None:  # the loop has called unscale_()
            return
        inverse = scale.double().reciprocal().float()  # as GradScaler rounds it
        gradients = [local_tensor(g._values() if g.is_sparse else g) for _, g in self._gradients()]
        for device in {g.device for g in gradients}:
            torch._foreach_mul_([g for g in gradients if g.device == device], inverse.to(device))

    def _restore(self, *_: Any) -> None:
        while self._hidden:
            p, gradient = self._hidden.pop()
            p.grad = gradient
