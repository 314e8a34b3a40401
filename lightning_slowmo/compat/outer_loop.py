"""The custom outer loops of 0.2, with an update rule on tensors."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compat.deprecated import deprecated
from lightning_slowmo.runtime.outer_loop import OuterLoop


def add(a: Tensor, b: Tensor, scale: float = 1.0, *, out: Tensor | None = None) -> Tensor:
    """Return a + scale * b."""
    return torch.add(a, b, alpha=scale, out=out)


def subtract(a: Tensor, b: Tensor, scale: float = 1.0, *, out: Tensor | None = None) -> Tensor:
    """Return a - scale * b."""
    return torch.sub(a, b, alpha=scale, out=out)


def multiply(a: Tensor, scale: float, *, out: Tensor | None = None) -> Tensor:
    """Return scale * a."""
    return torch.mul(a, scale, out=out)


class Rule(Optimizer):
    """An outer optimizer that applies the ``rule`` of a :class:`RunningOuterLoop`."""

    def __init__(self, params: Iterable[Any], loop: Any) -> None:
        super().__init__(params, {})
        self.loop = loop

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Call the rule with the global parameters, the workers' average and the momentum of each parameter."""
        for group, numbers in zip(self.param_groups, self.loop.scalars(None), strict=False):
            for x in group["params"]:
                momentum = self.state[x].setdefault("momentum", torch.zeros_like(x))
                new, v = self.loop.rule(x.clone(), x.clone(), x - x.grad, momentum, share=1.0, **numbers)
                x.copy_(new)
                momentum.copy_(v)


class RunningOuterLoop(OuterLoop):
    """Local steps with a custom outer update; subclasses define ``rule`` and ``scalars``.

    Args:
        base: the result of ``local_steps(...)``; no other base is supported.
        sync_every: optimizer steps between outer steps, or a schedule.
        buffers: what happens to the inner optimizer's state at an outer step.
        optimizer: the inner optimizer.
        workers: the workers that train together.
        average: whether parameters are averaged before the outer step.
        counted: ignored.
    """

    def __init__(
        self,
        base: Any,
        sync_every: Any,
        buffers: Literal["reset", "maintain", "average", "auto"],
        optimizer: Optimizer,
        workers: Workers,
        average: bool = True,
        counted: bool = False,
    ) -> None:
        deprecated("RunningOuterLoop", "Use lightning_slowmo.runtime.outer_loop.OuterLoop with an outer optimizer.")
        if base is not None:
            raise TypeError(
                "The base of RunningOuterLoop must be local_steps(...). Use SlowMo(base=...) for another one."
            )
        rule = partial(Rule, loop=self)
        super().__init__(optimizer, workers, sync_every, rule, inner_buffers=buffers, skip_average=not average)
