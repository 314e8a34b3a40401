"""Warns if the weights keep changing while no optimizer step is counted, so that the workers never sync.

The loop's hooks report *passes*. From the fourth pass without a step, the weights are sampled: first in every pass, to
recognize a loop that perturbs and restores them, and then at growing gaps. Each number of passes is sampled once in a
run, so gradient accumulation is sampled only before its first step.
"""

from __future__ import annotations

import warnings
from dataclasses import dataclass, field

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.engine._monitors.guard import DivergenceWarning
from lightning_slowmo.engine._tensors.drift_sample import _view
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.runtime._packed_state import is_packed
from lightning_slowmo.runtime.base import Runtime

FIRST_PASS, FIRST_SAMPLES = 4, 12
"""The first pass that is sampled, and the number of samples that follow each other directly. These are kept."""

MOVES = 3
"""The number of latest samples that must each differ from the one before."""

PROGRESS = 2.0
"""The weights must have come this many times as far as the longest of these moves. Noise that is undone does not."""

ROUNDING = 1e-5
"""A distance below this fraction of the sample's norm is taken for rounding errors."""

MOST_TENSORS = 32
"""The number of parameters that are sampled."""

UNCOUNTED_STEPS = (
    "The weights keep changing, but no step of {optimizer} has been counted, so the workers do not sync and each "
    "trains alone. Pass the optimizer whose step() changes them to local_steps or fabric.setup, or return it from "
    "configure_optimizers. After an update by hand, call optimizer.zero_grad() and then optimizer.step(). A loop "
    "that drives an Engine must call its after_step()."
)

Sample = dict[Tensor, Tensor]
"""Some elements of each of some parameters."""


@dataclass
class Pause:
    """The time since an optimizer's last step.

    Attributes:
        position: its runtime's numbers of steps and syncs.
        passes: the number of passes so far.
        next_sample: the number of passes at which the next sample is taken. A step does not reset it.
        samples: the first samples, and the latest ones.
    """

    position: tuple[int, int] = (0, 0)
    passes: int = 0
    next_sample: int = FIRST_PASS
    samples: list[Sample] = field(default_factory=list)


class StepMonitor:
    """Watches the parameters of each optimizer of one worker, and warns at most once.

    Args:
        replica: this worker's state.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica, self._pauses = replica, [Pause() for _ in replica.runtimes]

    def observe(self) -> None:
        """Count a pass, and look at the parameters of any optimizer that has taken no step for unusually many."""
        for runtime, pause in zip(self._replica.runtimes, self._pauses, strict=False):
            if (position := (runtime.steps, runtime.syncs)) != pause.position:
                pause.position, pause.passes, pause.samples = position, 0, []
            pause.passes += 1
            if pause.passes < pause.next_sample:
                continue
            pause.next_sample += 1 if pause.passes < FIRST_PASS + FIRST_SAMPLES - 1 else 3 + pause.passes // 8
            if self._trains_alone(runtime, pause.samples):
                self._pauses = []
                message = UNCOUNTED_STEPS.format(optimizer=type(runtime.optimizer).__name__)
                warnings.warn(message, DivergenceWarning, stacklevel=2)
                return

    def release(self) -> None:
        """Drop the samples, which are on the parameters' device."""
        for pause in self._pauses:
            pause.samples = []

    @torch.no_grad()
    def _trains_alone(self, runtime: Runtime, samples: list[Sample]) -> bool:
        """Add a sample, and return whether the samples show training. Only the latter waits for a GPU."""
        parameters = self._sampled_parameters(runtime)
        if any(p.is_cuda for p in parameters) and torch.cuda.is_current_stream_capturing():
            return False
        samples.append({p: _view(local_tensor(p)).clone() for p in parameters})
        del samples[FIRST_SAMPLES : -MOVES - 1]
        return len(samples) > FIRST_SAMPLES and _shows_training(samples)

    def _sampled_parameters(self, runtime: Runtime) -> list[Tensor]:
        """Return some of a runtime's parameters, or of the module's if no optimizer has any."""
        replica = self._replica
        parameters = runtime.trained_parameters()
        if not any(each.held_parameters() for each in replica.runtimes):
            local = set(replica.local_tensors().values())
            parameters = [p for p in replica.module.parameters() if p.requires_grad and p not in local]
        changed_by_forward = replica.overwrites._renormalized
        parameters = [p for p in parameters if not is_lazy(p) and p not in changed_by_forward]
        parameters = [p for p in parameters if _is_plain(local_tensor(p))]
        return parameters[:: len(parameters) // MOST_TENSORS + 1]


def _is_plain(x: Tensor) -> bool:
    """Return whether a tensor has elements of which a strided view can be taken."""
    return not is_packed(x) and x.layout is torch.strided and x.numel() > 0


def _shows_training(samples: list[Sample]) -> bool:
    """Return whether most tensors have changed, and the latest samples keep moving, far from the first."""
    first = samples[0]
    parameters = [p for p in first if all(p in each and each[p].shape == first[p].shape for each in samples)]
    if not parameters:
        return False
    histories = [torch.stack([_as_floats(each[p]) for each in samples]) for p in parameters]
    changed = sum(not torch.equal(history[0], history[-1]) for history in histories)
    rows = torch.cat(histories, dim=1)
    moves, distance = rows[-MOVES - 1 :].diff(dim=0).norm(dim=1), (rows[-1] - rows[0]).norm()
    rounding = float(ROUNDING * rows[0].norm())
    is_far = distance > max(PROGRESS * moves.max(), rounding)
    return bool(2 * changed >= len(parameters) and moves.all() and is_far) and not _returns(rows, rounding)


def _returns(rows: Tensor, rounding: float) -> bool:
    """Return whether the weights have left the values of any row, and have come back to them in a later one."""
    is_equal = (rows[:, None] - rows).norm(dim=2) <= rounding
    return bool((is_equal[:, 1:] & ~is_equal[:, :-1]).triu().any())


def _as_floats(x: Tensor) -> Tensor:
    """Return the elements on the CPU, with 0 for those that are not finite."""
    return x.cpu().double().nan_to_num(0.0, 0.0, 0.0)
