"""APMSqueeze: Adam whose second moment is frozen after a warm-up, and whose momentum is then sent compressed.

Tang, Gan, Rajbhandari, Lian, Liu, He, Zhang, "APMSqueeze: A Communication Efficient Adam-Preconditioned Momentum SGD
Algorithm", 2020, https://arxiv.org/abs/2008.11343; later 1-bit Adam, https://arxiv.org/abs/2102.02888. For T_w steps it
is Adam on averaged gradients. Then v stays v_Tw, and with the compressor C in both phases of the all-reduce::

    m_i = beta1 m + (1 - beta1) g_i;    m = C[mean_i C[m_i + e_i] + e'];    x = x - gamma m / (sqrt(v_Tw) + eps)

where e_i and e' are the error-feedback residuals. The inner Adam computes m_i: it is ``exp_avg`` after a
local step. The sync then replaces that step by the one above.
"""

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from functools import partial
from math import inf
from typing import Any, Literal

import torch
from lightning_utilities.core.rank_zero import rank_zero_info, rank_zero_warn
from torch import Tensor
from torch.optim import Adam, Optimizer

from lightning_slowmo.algorithms.all_reduce import GradientExchange, average_gradients
from lightning_slowmo.checks import check_integer, check_number
from lightning_slowmo.communication.buckets import Bucket, buckets, by_group, local_tensor, wait_for
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import Compressor, Sign, check_compressor
from lightning_slowmo.kernels import PLAIN, Kernels, kernels_for_messages
from lightning_slowmo.kernels.plain import AdamSettings
from lightning_slowmo.runtime.all_reduce.compressed import CompressedMean
from lightning_slowmo.runtime.all_reduce.residuals import ERRORS
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.error_feedback import warn_of_divergence
from lightning_slowmo.runtime.rate_trend import RateTrend
from lightning_slowmo.runtime.vector_pool import VectorPool


@dataclass(frozen=True)
class APMSqueeze(Algorithm):
    """Adam during a warm-up, then momentum SGD with Adam's preconditioner and compressed momentum.

    Args:
        warmup_steps: steps of ordinary Adam, the paper's T_w; 15 to 25 % of all are usual. ``"auto"``: until the second
            moment changes by less than 4 % in 1 / (1 - beta2) steps, or for a quarter of a run whose length a Trainer
            knows; but in any case until the learning rate has stopped rising.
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
        warn_of_divergence(self.compressor, optimizer)
        return SqueezedAdam(self, optimizer, workers)


class SqueezedAdam(GradientExchange):
    """Runtime of APMSqueeze; ``state[p]["v"]`` is the bias-corrected v_Tw.

    Parameters that are added later get their own warm-up, during which all gradients are averaged again.

    A compressed momentum is mostly noise, which the residuals cancel in later steps. If they are lost, as in a resume
    with another number of workers, it restarts from zero, and is averaged exactly for 1 / (1 - beta1) steps.

    Attributes:
        steps_since_sync: steps of the current warm-up.
        norm: L1 norm of the second moment at the last check of ``warmup_steps="auto"``.
        warming_up: parameters whose second moment is not frozen yet.
        compressed: buckets of frozen parameters with compressed momenta, each with its values x before the local step.
        exact: the same for parameters that are too small to compress.
    """

    replicated_keys = ("v",)
    counters = (*Runtime.counters, "norm", "_frozen_at", "_peaks_at_freeze", "_restarted_at")

    _kernels: Kernels
    _replaces_step = True
    _inner_keys = ("v",)  # no second warm-up could restore it: Adam's own differs between the workers by then

    def __init__(self, config: APMSqueeze, optimizer: Optimizer, workers: Workers) -> None:
        super().__init__(optimizer, workers)
        self.config, self.norm = config, 0.0
        self.average = CompressedMean(config.compressor, message="model", seed=config.seed)
        self._kernels = kernels_for_messages(optimizer, config.compressor)
        self._vectors = VectorPool()
        self._rate_trend = RateTrend()
        self._frozen_at = 0  # the step of the latest freeze
        self._restarted_at: int | None = None  # the step after which the compressed momenta restart from zero
        self._peaks_at_freeze: list[float] = []  # the highest learning rates of the warm-up, until a rate exceeds them
        self.warming_up: list[Tensor] = []
        self.exact: list[tuple[Bucket, Tensor]] = []
        self.compressed: list[tuple[Bucket, Tensor]] = []

    def after_backward(self) -> None:
        """Average the gradients during the warm-up; afterwards, make room for x."""
        groups, norms = self.groups_of_step()
        finite, below = norms.isfinite().all(), self.config.uncompressed_below
        self.warming_up = [p for group in groups for p in group if "v" not in self.state[p]]
        if self.warming_up or not finite:  # the mean is not finite on any worker, so all gradient scalers skip the step
            average_gradients(self.workers, self.optimizer)
        frozen = [p for group in groups for p in group if finite and "v" in self.state[p]]
        small, large = [p for p in frozen if p.numel() < below], [p for p in frozen if p.numel() >= below]
        for p in (p for p in frozen if p.grad is None):
            p.grad = torch.zeros_like(p)  # so that Adam decays the momentum
        if self.steps == self._restarted_at:
            for p in (p for group in groups for p in group if p.numel() >= below and self.optimizer.state.get(p)):
                self.optimizer.state[p]["exp_avg"].zero_()
        for _, x in (*self.exact, *self.compressed):
            self._vectors.recycle(x)
        self.exact = [(bucket, self._vectors.take_for(bucket)) for bucket in buckets([small])]
        self.compressed = [(bucket, self._vectors.take_for(bucket)) for bucket in buckets([large])]

    def _before_update(self) -> None:
        """Save x: hooks may have changed the weights since the backward pass, and a step need not follow one."""
        for bucket, x in (*self.exact, *self.compressed):
            bucket.of().read_into(x)

    def _release(self) -> None:
        super()._release()
        self._vectors.release()
        self.exact, self.compressed = [], []

    def sync(self) -> None:
        """Replace the local step by the paper's step."""
        for bucket, x in self.exact:
            self._step(bucket, x, self._exact_mean)
        age = inf if self._restarted_at is None else self.steps - self._restarted_at
        compresses = age > max(round(1 / (1 - float(group["betas"][0]))) for group in self.optimizer.param_groups)
        for bucket, x in self.compressed:
            self._step(bucket, x, partial(self.average, self) if compresses else self._exact_mean, age)
        self.syncs += 1
        self._follow_rates()
        if not self.warming_up or self._freeze():
            self.steps_since_sync, self.norm = 0, 0.0

    def _exact_mean(self, _: Bucket, m_i: Tensor) -> Callable[[], Tensor]:
        return self.workers.mean(m_i)

    def _step(
        self, bucket: Bucket, x: Tensor, average: Callable[[Bucket, Tensor], Callable[[], Tensor]], age: float = inf
    ) -> None:
        """Step from x along the averaged momentum, which has restarted ``age`` steps ago."""
        momentum = bucket.of(self.optimizer.state[p]["exp_avg"] for p in bucket.parameters)
        m = momentum.read_into(self._vectors.scratch(bucket, reuse=self._kernels is not PLAIN))
        m = wait_for(average(bucket, m))
        momentum.write(m)
        for group, part, span in by_group(bucket, self.optimizer):
            t = min(age, float(torch.stack([self.optimizer.state[p]["step"] for p in part.parameters]).max()))
            gamma, decay = float(group["lr"]), group["weight_decay"] * group["decoupled_weight_decay"]
            adam = AdamSettings(gamma, group["eps"], 1 - float(group["betas"][0]) ** t, decay)
            # x = x - gamma m / (sqrt(v) + eps), except where v = 0: one bit cannot encode 0, so its noise is huge.
            self._kernels.preconditioned_step(part, x[span], m[span], self.slow_bucket(part, "v"), adam)

    # The end of the warm-up -------------------------------------------------------------------------------------------

    def _freeze(self) -> bool:
        """Freeze the second moments if the warm-up is over, and return whether it is."""
        beta = {p: group["betas"][1] for group in self.optimizer.param_groups for p in group["params"]}
        adam, steps = self.optimizer.state, self.steps_since_sync
        if self.config.warmup_steps == "auto":
            may_end = not self._rate_trend.rising
            due = may_end and steps + 1 > (steps + self.steps_left) / 4
            checks_stability = steps % round(1 / (1 - beta[self.warming_up[0]])) == 0
        else:
            may_end = due = steps % self.config.warmup_steps == 0
            checks_stability = False
        if not due and not checks_stability:
            return False
        stepped = [p for p in self.warming_up if adam.get(p)]
        v = {p: local_tensor(adam[p]["exp_avg_sq"]) / (1 - beta[p] ** float(adam[p]["step"])) for p in stepped}
        norm = torch.tensor([sum(float(v_p.sum()) for v_p in v.values())])
        before, self.norm = self.norm, float(wait_for(self.workers.gather_numbers(norm))[0])
        stable = min(before, self.norm) > 0.96 * max(before, self.norm)
        if not (self.norm and may_end and (due or stable)):
            return False
        for p in self.warming_up:
            v_p = v.get(p, torch.zeros_like(local_tensor(p)))
            floor = self.config.floor if p.numel() >= self.config.uncompressed_below else 0
            self.state[p]["v"] = torch.where(v_p > 0, v_p.clamp(min=v_p.mean() * floor**2), 0)
        self.warming_up, self._peaks_at_freeze, self._frozen_at = [], self._rate_trend.peaks, self.steps
        if self.workers.rank == 0:
            rank_zero_info(f"APMSqueeze froze Adam's second moment after step {self.steps:,}, and now compresses.")
        return True

    def _follow_rates(self) -> None:
        """Record this step's learning rates, and warn once if they turn out to have been rising at the freeze."""
        self._rate_trend.observe(self.optimizer)
        pairs = zip(self._rate_trend.rates, self._peaks_at_freeze, strict=False)
        if any(rate > 1.01 * peak for rate, peak in pairs):  # schedulers differ by a step in where they peak
            self._peaks_at_freeze = []
            self._warn(
                f"APMSqueeze froze Adam's second moment after step {self._frozen_at:,}, but the learning rate is still "
                f"rising at step {self.steps:,}, so training may diverge. Set warmup_steps to at least the length of "
                "the learning rate's warm-up."
            )

    def finish(self) -> None:
        """Warn if training has ended during the warm-up."""
        if self.warming_up:
            waited = self.config.warmup_steps == "auto" and self._rate_trend.rising
            cause = "the learning rate had not reached its peak" if waited else "the warm-up had not ended"
            self._warn(
                f"APMSqueeze {'stopped compressing' if self._frozen_at else 'never compressed'}: after "
                f"{self.steps_since_sync:,} steps {cause}, so the gradients were all-reduced in full. Set warmup_steps "
                "to 15 to 25 % of the run's steps, and to at least the length of the learning rate's warm-up."
            )

    def metrics(self) -> dict[str, float]:
        """Return the step after which the second moment was frozen, once it is."""
        return {"sync/freeze_step": self._frozen_at} if self._frozen_at else {}

    def _warn(self, message: str) -> None:
        if self.workers.rank == 0:  # simulated workers share a process
            rank_zero_warn(message)

    # Resuming ---------------------------------------------------------------------------------------------------------

    def state_dict(self, names: Mapping[Tensor, str], replicated: bool) -> dict[str, Any]:
        """Return the state for a checkpoint, with the course of the learning rates."""
        return super().state_dict(names, replicated) | {"rate_trend": asdict(self._rate_trend)}

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`state_dict`. The momenta restart unless the per-worker state is loaded too."""
        self._restarted_at = None
        super().load_state_dict(names, saved)
        keys = {key for entries in saved["state"].values() for key in entries}
        if "v" in keys and ERRORS[0] not in keys:  # the replicated state
            self._restarted_at = self.steps
        self._rate_trend = RateTrend(**saved.get("rate_trend", {}))

    def restart(self) -> None:
        """Drop the residuals, and restart the momenta that depend on them."""
        if any(ERRORS[0] in entries for entries in self.state.values()):
            self._restarted_at = self.steps
        super().restart()
