"""Muon for a network's hidden matrices and AdamW for its other parameters, as one optimizer: ``optimizer=muon``."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.optim import Optimizer
from torch.optim.adamw import adamw

from lightning_slowmo.communication.buckets import precise
from lightning_slowmo.kernels.orthogonalize import orthogonal_factor

ADAMW_RMS = 0.2
"""The usual root mean square of AdamW's update, which Muon's gets too (https://arxiv.org/abs/2502.16982)."""


class Muon(Optimizer):
    """Steps along the orthogonalized momentum of hidden matrices, and as AdamW does otherwise.

    Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024. Unlike ``torch.optim.Muon``, it
    takes all parameters, so it works with Lightning's automatic optimization. A convolution's weight is a matrix with
    one row per output channel. A sharded matrix is gathered for its step.

    Args:
        params: parameters or parameter groups. Each group is split into Muon's part and AdamW's.
        lr: the learning rate of both.
        weight_decay: the decoupled weight decay of both.
        momentum: Muon's momentum.
        nesterov: whether that is Nesterov's.
        betas: AdamW's decay rates.
        eps: the term that AdamW adds to its denominator.
        hidden: the parameters of the hidden layers, whose matrices Muon trains. None takes all matrices but the first
            and the last; of only two, it takes the first.
    """

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 5e-3,
        weight_decay: float = 0.01,
        momentum: float = 0.95,
        nesterov: bool = True,
        betas: Sequence[float] = (0.9, 0.95),
        eps: float = 1e-8,
        hidden: Iterable[Tensor] | None = None,
    ) -> None:
        if not (lr >= 0 and weight_decay >= 0 and all(0 <= decay < 1 for decay in (momentum, *betas))):
            raise ValueError(
                "Muon needs lr and weight_decay of at least 0, and momentum and betas in [0, 1), "
                f"got {lr=}, {weight_decay=}, {momentum=} and {betas=}."
            )
        defaults = {"lr": lr, "weight_decay": weight_decay, "momentum": momentum, "nesterov": nesterov}
        super().__init__(params, defaults | {"betas": tuple(betas), "eps": eps, "orthogonalize": False})
        groups, self.param_groups = self.param_groups, []
        matrices = [p for group in groups for p in group["params"] if p.dim() > 1]
        chosen = set(matrices[1:-1] or matrices[:1]) if hidden is None else set(matrices).intersection(hidden)
        for group in groups:
            for orthogonalize in (True, False):
                if part := [p for p in group["params"] if (p in chosen) == orthogonalize]:
                    self.add_param_group(group | {"params": part, "orthogonalize": orthogonalize})

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have a gradient, and return the closure's loss."""
        with torch.enable_grad():
            loss = closure() if closure else None
        with torch.no_grad():
            for group in self.param_groups:
                update = self._muon if group["orthogonalize"] else self._adamw
                update(group, [p for p in group["params"] if p.grad is not None])
        return loss

    def _muon(self, group: dict[str, Any], parameters: list[Any]) -> None:
        for p in parameters:
            if not self.state[p]:
                self.state[p]["momentum_buffer"] = torch.zeros_like(p)
            buffer = self.state[p]["momentum_buffer"].lerp_(p.grad, 1 - group["momentum"])
            direction = p.grad.lerp(buffer, group["momentum"]) if group["nesterov"] else buffer
            p.mul_(1 - group["lr"] * group["weight_decay"]).sub_(_orthogonalized(direction), alpha=group["lr"])

    def _adamw(self, group: dict[str, Any], parameters: list[Any]) -> None:
        for p in parameters:
            if not self.state[p]:
                self.state[p].update(step=torch.zeros(()), exp_avg=torch.zeros_like(p), exp_avg_sq=torch.zeros_like(p))
        first, second, steps = ([self.state[p][key] for p in parameters] for key in ("exp_avg", "exp_avg_sq", "step"))
        options = {name: group[name] for name in ("lr", "weight_decay", "eps")}
        options |= {"beta1": group["betas"][0], "beta2": group["betas"][1], "amsgrad": False, "maximize": False}
        adamw(parameters, [p.grad for p in parameters], first, second, [], steps, **options)


def _orthogonalized(direction: Tensor) -> Tensor:
    """Return U V^T of a weight's direction U S V^T, scaled to the size of AdamW's update."""
    if isinstance(direction, DTensor):
        whole = _orthogonalized(direction.full_tensor())
        return distribute_tensor(whole, direction.device_mesh, direction.placements, src_data_rank=None)
    matrix = direction.flatten(1).to(precise(direction.dtype))
    return (ADAMW_RMS * max(matrix.shape) ** 0.5 * orthogonal_factor(matrix)).reshape(direction.shape)


def optimizer_of(make: Callable[..., Optimizer], network: torch.nn.Module, hidden: Iterable[Tensor]) -> Optimizer:
    """Build the configured optimizer of a network. If it is :class:`Muon`, it is told the hidden layers' parameters."""
    is_muon = getattr(make, "func", make) is Muon
    return make(network.parameters(), hidden=hidden) if is_muon else make(network.parameters())
