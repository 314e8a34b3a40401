"""APMSqueeze: Adam whose second moment is frozen after a warm-up, and whose momentum is then sent compressed.

Tang, Gan, Rajbhandari, Lian, Liu, He, Zhang, "APMSqueeze: A Communication Efficient Adam-Preconditioned Momentum SGD
Algorithm", 2020, https://arxiv.org/abs/2008.11343; later 1-bit Adam, https://arxiv.org/abs/2102.02888. For T_w steps it
is Adam on averaged gradients. Then v stays v_Tw, and with the compressor C in both phases of the all-reduce::

    m_i = beta1 m + (1 - beta1) g_i;    m = C[mean_i C[m_i + e_i] + e'];    x = x - gamma m / (sqrt(v_Tw) + eps)

where e_i and e' are the error-feedback residuals. The inner Adam computes m_i: it is ``exp_avg`` after a
local step. The sync then replaces that step by the one above.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

import torch
from torch import Tensor
from torch.optim import Adam, Optimizer

from lightning_slowmo.algorithms.all_reduce import (
    GradientExchange,
    average_gradients,
    finiteness,
    gather_gradient_summary,
)
from lightning_slowmo.checks import check_integer, check_number
from lightning_slowmo.communication.buckets import Bucket, buckets, local_tensor, wait_for
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Compressor, Sign, check_compressor
from lightning_slowmo.runtime.all_reduce.compressed import CompressedMean
from lightning_slowmo.runtime.all_reduce.workspace import Scratch
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.kernels import PLAIN, Kernels, kernels_for_messages
from lightning_slowmo.runtime.kernels.plain import AdamSettings


@dataclass(frozen=True)
class APMSqueeze(Algorithm):
    """Adam during a warm-up, then momentum SGD with Adam's preconditioner and compressed momentum.

    Args:
        warmup_steps: steps of ordinary Adam, the paper's T_w; 15 to 25 % of all are usual. ``"auto"``: until the second
            moment changes by less than 4 % in 1 / (1 - beta2) steps.
        compressor: compressor of the momenta, used with error feedback.
        uncompressed_below: the momenta of tensors with fewer elements, such as biases, are averaged exactly.
        seed: seed of the compressor's randomness.
        floor: lower bound on sqrt(v_Tw) of an element whose momentum is compressed, relative to the root mean square
            over its tensor; 0 is the paper's listing. Compressed momenta have one magnitude. Without a floor, an
            element that had hardly any gradient in the warm-up moves by thousands of learning rates in a step.

    Raises:
        ValueError: if an argument is out of its range. :meth:`bind` raises it unless the optimizer is Adam or AdamW
            without amsgrad.

    Example::

        Trainer(strategy=SlowMoStrategy(APMSqueeze(warmup_steps=2000)))
    """

    warmup_steps: int | Literal["auto"] = "auto"
    compressor: Compressor = field(default=Sign("l2"))
    uncompressed_below: int = 0
    seed: int = 0
    floor: float = 0.1

    def __post_init__(self) -> None:
        check_integer("warmup_steps", 1 if self.warmup_steps == "auto" else self.warmup_steps)
        check_compressor(self.compressor)
        check_integer("uncompressed_below", self.uncompressed_below, least=0)
        check_number("floor", self.floor)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        if not isinstance(optimizer, Adam):  # AdamW is one
            raise ValueError(f"APMSqueeze needs torch.optim.Adam or AdamW, got {type(optimizer).__name__}.")
        if any(group["amsgrad"] for group in optimizer.param_groups):
            raise ValueError("APMSqueeze freezes the second moment, so it does not support amsgrad=True.")
        return SqueezedAdam(self, optimizer, workers)


class SqueezedAdam(GradientExchange):
    """Runtime of APMSqueeze; ``state[p]["v"]`` is the bias-corrected v_Tw.

    Parameters that are added later get their own warm-up, during which all gradients are averaged again.

    Attributes:
        steps_since_sync: steps of the current warm-up.
        norm: L1 norm of the second moment at the last check of ``warmup_steps="auto"``.
        warming_up: parameters whose second moment is not frozen yet.
        compressed: buckets of frozen parameters with compressed momenta, each with its values x before the local step.
        exact: the same for parameters that are too small to compress.
    """

    replicated_keys = ("v",)
    counters = (*Runtime.counters, "norm")

    _kernels: Kernels
    _saves_before_update = False  # only an engine announces updates

    def __init__(self, config: APMSqueeze, optimizer: Optimizer, workers: Workers) -> None:
        super().__init__(optimizer, workers)
        self.config, self.norm = config, 0.0
        self.average = CompressedMean(config.compressor, message="model", seed=config.seed)
        self._kernels = kernels_for_messages(optimizer, config.compressor)
        self._scratch = Scratch(reuse=self._kernels is not PLAIN)
        self.warming_up: list[Tensor] = []
        self.exact: list[tuple[Bucket, Tensor]] = []
        self.compressed: list[tuple[Bucket, Tensor]] = []

    def after_backward(self) -> None:
        """Average the gradients during the warm-up; afterwards, save x."""
        groups, below = self.trained_groups(), self.config.uncompressed_below
        gradients = [p.grad for group in groups for p in group if p.grad is not None]
        finite = gather_gradient_summary(self.workers, 0, finiteness(gradients)).isfinite().all()
        self.warming_up = [p for group in groups for p in group if "v" not in self.state[p]]
        if self.warming_up or not finite:  # the mean is not finite on any worker, so all gradient scalers skip the step
            average_gradients(self.workers, self.optimizer)
        frozen = [[p for p in group if finite and "v" in self.state[p]] for group in groups]
        for p in (p for group in frozen for p in group if p.grad is None):
            p.grad = torch.zeros_like(p)  # so that Adam decays the momentum
        small = [[p for p in group if p.numel() < below] for group in frozen]
        large = [[p for p in group if p.numel() >= below] for group in frozen]
        spare = [x for _, x in (*self.exact, *self.compressed)]
        self.exact, self.compressed = ([(b, b.empty_vector(spare)) for b in buckets(own)] for own in (small, large))
        if not self._saves_before_update:
            self._save_x()

    def _before_update(self) -> None:
        """Save x: hooks may have changed the weights since the backward pass, and a step need not follow one."""
        self._saves_before_update = True
        self._save_x()

    def _save_x(self) -> None:
        for bucket, x in (*self.exact, *self.compressed):
            bucket.read_into(x)

    def _release(self) -> None:
        self._scratch.release()
        self.exact, self.compressed = [], []

    def sync(self) -> None:
        """Replace the local step by the paper's step."""
        for bucket, x in self.exact:
            self._step(bucket, x, lambda _, m_i: self.workers.mean(m_i))
        for bucket, x in self.compressed:
            self._step(bucket, x, partial(self.average, self))
        self.syncs += 1
        if not self.warming_up or self._freeze():
            self.steps_since_sync, self.norm = 0, 0.0

    def _step(self, bucket: Bucket, x: Tensor, average: Callable[[Bucket, Tensor], Callable[[], Tensor]]) -> None:
        """Step from x along the averaged momentum."""
        states = [self.optimizer.state[p] for p in bucket.parameters]
        group, v = self.optimizer.param_groups[bucket.group], self.slow_bucket(bucket, "v")
        momentum = Bucket(bucket.parameters, tensors=[state["exp_avg"] for state in states])
        m = wait_for(average(bucket, momentum.read_into(self._scratch.vector(bucket))))
        momentum.write(m)
        t = float(torch.stack([state["step"] for state in states]).max())
        gamma, decay = float(group["lr"]), group["weight_decay"] * group["decoupled_weight_decay"]
        adam = AdamSettings(gamma, group["eps"], 1 - float(group["betas"][0]) ** t, decay)
        # x = x - gamma m / (sqrt(v) + eps), except where v = 0: one bit cannot encode 0, and its noise would be huge.
        self._kernels.preconditioned_step(bucket, x, m, v, adam)

    def _freeze(self) -> bool:
        """Freeze the second moments if the warm-up is over, and return whether it is."""
        beta = {p: group["betas"][1] for group in self.optimizer.param_groups for p in group["params"]}
        adam, steps = self.optimizer.state, self.config.warmup_steps
        if self.steps_since_sync % (round(1 / (1 - beta[self.warming_up[0]])) if steps == "auto" else steps):
            return False
        stepped = [p for p in self.warming_up if adam.get(p)]
        v = {p: local_tensor(adam[p]["exp_avg_sq"]) / (1 - beta[p] ** float(adam[p]["step"])) for p in stepped}
        norm = torch.tensor([sum(float(v_p.sum()) for v_p in v.values())])
        before, self.norm = self.norm, float(wait_for(self.workers.gather_numbers(norm))[0])
        if not self.norm or (steps == "auto" and 0.96 * max(before, self.norm) >= min(before, self.norm)):
            return False
        for p in self.warming_up:
            v_p = v.get(p, torch.zeros_like(local_tensor(p)))
            floor = self.config.floor if p.numel() >= self.config.uncompressed_below else 0
            self.state[p]["v"] = torch.where(v_p > 0, v_p.clamp(min=v_p.mean() * floor**2), 0)
        return True
