"""Constraints on weights that averaging and outer steps would break: manifolds, infinite elements, AdaLoRA's ranks."""

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.checksums import norms
from lightning_slowmo.communication.packed_weights import is_quantized
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.base import Runtime


class Constraints:
    """Keeps the weights valid while an algorithm changes them.

    * Elements that are infinite by design, such as the logits of impossible transitions, are zero while the algorithm
      computes: their differences would be NaN. This applies to the parameters that have such elements at the start.
    * A parameter with a ``manifold`` attribute, as in geoopt, is projected back with ``manifold.projx``.
    * PEFT's AdaLoRA prunes by importance scores, which are local here; all workers take worker 0's rank pattern.
    """

    def __init__(self, module: Module, runtimes: Sequence[Runtime]) -> None:
        self.runtimes = runtimes
        self._adalora: list[Any] = [part for part in module.modules() if "rankallocator" in vars(part)]
        self.inspect()

    def inspect(self) -> None:
        """Find the constrained parameters, before training has changed them."""
        held = [p for r in self.runtimes for group in r.optimizer.param_groups for p in group["params"]]
        held = [p for p in held if not is_quantized(p)]
        self._infinite = [p for p, infinite in zip(held, norms(held).isinf().tolist(), strict=True) if infinite]
        self._on_manifold: list[Any] = [p for p in held if hasattr(getattr(p, "manifold", None), "projx")]

    def hide_infinite(self) -> dict[Tensor, Tensor]:
        """Set infinite elements to zero, and return for each parameter what :meth:`restore` has to add."""
        hidden = {}
        for p in dict.fromkeys(self._infinite):
            x = local_tensor(p)
            hidden[p] = x.where(x.isinf(), 0.0)
            x.masked_fill_(x.isinf(), 0.0)
        return hidden

    @torch.no_grad()
    def restore(self, hidden: dict[Tensor, Tensor], copies: Iterable[tuple[Tensor, Tensor]] = ()) -> None:
        """Put the infinite elements back, and project parameters onto their manifolds."""
        if hidden:
            for p, target in (*zip(hidden, hidden, strict=True), *copies):
                if p in hidden:
                    local_tensor(target).add_(hidden[p].to(target.device))
        if not self._on_manifold:
            return
        for runtime in self.runtimes:
            if runtime.in_lockstep or runtime.passive:  # only the optimizer has moved them
                continue
            for p in set(self._on_manifold).intersection(runtime.trained_parameters()):
                p.data.copy_(p.manifold.projx(p.data))

    @torch.no_grad()
    def project_anchors(self, runtime: Runtime) -> None:
        """Project the global parameters after an outer step, so that the next period starts on the manifold."""
        for p in self._on_manifold:
            if (anchor := runtime.state.get(p, {}).get("anchor")) is not None and anchor.numel() and not p.is_complex():
                anchor.copy_(p.manifold.projx(anchor))

    def share_rank_patterns(self, workers: Workers) -> None:
        """Collective: adopt worker 0's AdaLoRA rank pattern, which PEFT applies at each of the final steps."""
        for model in self._adalora:
            config = model.peft_config[model.trainable_adapter_name]
            config.rank_pattern = workers.gather_objects(config.rank_pattern)[0] or config.rank_pattern
