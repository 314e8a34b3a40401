"""Learning-rate schedules, stepped after every optimizer step.

Each takes the optimizer, whose parameter groups hold the peak learning rates, and the length of training. Milestones
are fractions of training, so they scale with a shortened run. Warm-ups are in epochs, or in steps as in the paper.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR


def scheduled(trainer: Any, optimizer: Optimizer, make: Callable[..., LambdaLR]) -> dict[str, Any]:
    """Return the result of ``configure_optimizers``: an optimizer with a schedule over all training steps.

    Args:
        trainer: the Lightning Trainer.
        optimizer: the optimizer whose learning rates are scheduled.
        make: one of the functions below. A length that a stream of data leaves unknown reaches it as NaN, and
            that of a run which only a callback ends as infinity.

    Raises:
        ValueError: if training has no end, or the schedule needs a length that is unknown.
    """
    is_endless = trainer.max_epochs == -1 and trainer.max_steps == -1
    if is_endless and not any(_can_stop(callback) for callback in trainer.callbacks):
        raise ValueError("The run needs an end: set trainer.max_epochs, trainer.max_steps or +trainer.max_time.")
    per_epoch = current = _steps_per_epoch(trainer)
    total = math.nan if trainer.max_steps == -1 and math.isnan(per_epoch) else trainer.estimated_stepping_batches
    for callback in trainer.callbacks:
        if hasattr(callback, "earlier_steps_per_epoch"):  # see recipes.storage.migrations.warm_ups
            per_epoch = callback.earlier_steps_per_epoch(trainer)
    for callback in trainer.callbacks:
        first = getattr(callback, "first_steps_per_epoch", None)  # see recipes.training.pace
        if first and first != current and current > 0:
            per_epoch = per_epoch * first / current
    total = math.inf if is_endless else total
    schedule = make(optimizer, total_steps=total, steps_per_epoch=per_epoch)
    return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step", "name": "train/lr"}}


def _can_stop(callback: Any) -> bool:
    """Return whether a callback of either Lightning package ends a run. ``max_time`` adds a ``Timer``."""
    return any(base.__name__ in ("Timer", "EarlyStopping") for base in type(callback).__mro__)


def _steps_per_epoch(trainer: Any) -> float:
    """Return the optimizer steps of each worker in an epoch; NaN for a stream without a length."""
    if trainer.limit_train_batches == 0:
        return 0
    if trainer.train_dataloader is None:  # until it is loaded, Lightning reports infinitely many batches
        trainer.fit_loop.setup_data()
    if trainer.num_training_batches == math.inf:
        return math.nan
    return math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)  # the last batch always steps


def constant(optimizer: Optimizer, *, total_steps: int, steps_per_epoch: float) -> LambdaLR:
    """Return a constant schedule.

    Args:
        optimizer: the optimizer whose learning rates are scheduled.
        total_steps: total number of optimizer steps.
        steps_per_epoch: optimizer steps per epoch.
    """
    return LambdaLR(optimizer, lambda step: 1.0)


def milestones(
    optimizer: Optimizer,
    *,
    total_steps: int,
    steps_per_epoch: float,
    warmup_epochs: float = 5,
    warmup_from: float = 0.0,
    drops: Sequence[float] = (0.5, 0.75),
    factor: float = 0.1,
) -> LambdaLR:
    """Linear warm-up, then step decay: Goyal et al., "Accurate, Large Minibatch SGD", https://arxiv.org/abs/1706.02677.

    Args:
        optimizer: the optimizer whose learning rates are scheduled.
        total_steps: total number of optimizer steps.
        steps_per_epoch: optimizer steps per epoch.
        warmup_epochs: length of the warm-up.
        warmup_from: initial learning rate, as a fraction of the peak.
        drops: milestones of the decay, as ascending fractions of training.
        factor: multiplier of the learning rate at each milestone.

    Raises:
        ValueError: if ``drops`` is not ascending within 0 and 1, or a length that it needs is unknown.
    """
    if list(drops) != sorted(drops) or not all(0 <= drop <= 1 for drop in drops):
        raise ValueError(f"drops must be ascending fractions of training, from 0 to 1, got {list(drops)}.")
    if drops:
        _require_end(total_steps)
    warmup = _warmup_steps(warmup_epochs, steps_per_epoch)

    def scale(step: int) -> float:
        decay = factor ** sum(step >= drop * total_steps for drop in drops)
        return decay * _rise(step, warmup, warmup_from)

    return LambdaLR(optimizer, scale)


def cosine(
    optimizer: Optimizer,
    *,
    total_steps: int,
    steps_per_epoch: float,
    warmup_epochs: float = 0,
    warmup_from: float = 0.0,
    final: float = 0.0,
) -> LambdaLR:
    """Linear warm-up, then cosine decay: Loshchilov, Hutter, "SGDR", https://arxiv.org/abs/1608.03983.

    Args:
        optimizer: the optimizer whose learning rates are scheduled.
        total_steps: total number of optimizer steps.
        steps_per_epoch: optimizer steps per epoch.
        warmup_epochs: length of the warm-up.
        warmup_from: initial learning rate, as a fraction of the peak.
        final: final learning rate, as a fraction of the peak.

    Raises:
        ValueError: if a length that it needs is unknown.
    """
    _require_end(total_steps)
    warmup = _warmup_steps(warmup_epochs, steps_per_epoch)

    def scale(step: int) -> float:
        if step < warmup:
            return _rise(step, warmup, warmup_from)
        done = min(1.0, (step - warmup) / max(1.0, total_steps - warmup))
        return final + (1 - final) * 0.5 * (1 + math.cos(math.pi * done))

    return LambdaLR(optimizer, scale)


def inverse_sqrt(
    optimizer: Optimizer,
    *,
    total_steps: int,
    steps_per_epoch: float,
    warmup_steps: int = 4000,
    warmup_init_lr: float = 1e-7,
) -> LambdaLR:
    """Linear warm-up, then the inverse square root of the step: Vaswani et al., https://arxiv.org/abs/1706.03762.

    Args:
        optimizer: the optimizer whose learning rates are scheduled.
        total_steps: total number of optimizer steps.
        steps_per_epoch: optimizer steps per epoch.
        warmup_steps: optimizer steps until the peak rate.
        warmup_init_lr: initial learning rate.

    Raises:
        ValueError: if ``warmup_steps`` is not positive.
    """
    if warmup_steps < 1:
        raise ValueError(f"warmup_steps must be at least 1, got {warmup_steps}.")

    def scale(peak: float) -> Callable[[int], float]:
        start = warmup_init_lr / peak if peak else 0.0
        rise = (1 - start) / warmup_steps
        return lambda step: start + rise * step if step < warmup_steps else math.sqrt(warmup_steps / step)

    return LambdaLR(optimizer, [scale(group["lr"]) for group in optimizer.param_groups])


def _require_end(total_steps: float) -> None:
    if total_steps == math.inf:
        raise ValueError(
            "The schedule needs an end in steps: set trainer.max_epochs or trainer.max_steps, or choose "
            "schedule=constant or schedule=inverse_sqrt."
        )
    if math.isnan(total_steps):
        raise ValueError(
            "The schedule needs the number of steps, but the training data have no length. Set trainer.max_steps, or "
            "give the batches of an epoch as trainer.limit_train_batches."
        )


def _warmup_steps(warmup_epochs: float, steps_per_epoch: float) -> float:
    """Return the length of a warm-up in optimizer steps."""
    if not warmup_epochs:
        return 0
    if math.isnan(steps_per_epoch):
        raise ValueError(
            f"schedule.warmup_epochs={warmup_epochs} would never end, because the training data have no length. Give "
            "the batches of an epoch as trainer.limit_train_batches, or warm up by steps with schedule=inverse_sqrt."
        )
    return warmup_epochs * steps_per_epoch


def _rise(step: int, warmup: float, start: float) -> float:
    """Return the warm-up factor at a step: linear from ``start`` to 1."""
    return 1.0 if step >= warmup else start + (1 - start) * (step + 1) / (warmup + 1)
