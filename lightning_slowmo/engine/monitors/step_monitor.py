"""Finds the updates of a loop that changes the weights without an optimizer's step, so that they count as steps.

The loop's hooks report *passes*. From the fourth pass without a step, the weights are sampled: first in every pass, to
recognize a loop that perturbs and restores them, and then at growing gaps. Each number of passes is sampled once in a
run, so gradient accumulation is sampled only before its first step.

Once the samples show training, every pass that finds other weights follows an update, until an optimizer steps again.
A false alarm only costs syncs.
"""

from dataclasses import dataclass, field

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.tensors.drift_sample import _view
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.packed_state import is_packed
from lightning_slowmo.runtime.wrapped_optimizers import running_steps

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
        by_hand: the sample after the last update that was counted; None unless the loop is known to train by hand.
    """

    position: tuple[int, int] = (0, 0)
    passes: int = 0
    next_sample: int = FIRST_PASS
    samples: list[Sample] = field(default_factory=list)
    by_hand: Sample | None = None


class StepMonitor:
    """Watches the parameters of each optimizer of one worker."""

    def __init__(self, replica: Replica) -> None:
        self._replica, self._pauses = replica, [Pause() for _ in replica.runtimes]

    def observe(self, starts_step: bool = False) -> list[int]:
        """Count a pass, and return the indices of the runtimes whose parameters were updated by hand before it.

        Args:
            starts_step: whether the pass is reported from the hook that precedes an optimizer's step.
        """
        updated, running = [], None
        for index, (runtime, pause) in enumerate(zip(self._replica.runtimes, self._pauses, strict=True)):
            if (position := (runtime.steps, runtime.syncs)) != pause.position:
                pause.position, pause.passes, pause.samples = position, 0, []
            pause.passes += 1
            if pause.by_hand is None and pause.passes < pause.next_sample:
                continue
            running = running_steps(skipped=starts_step) if running is None else running
            if running:  # LBFGS moves the weights between the passes of its closure
                pause.passes -= 1
            elif self._was_updated(runtime, pause):
                updated.append(index)
        return updated

    def may_sample_next(self) -> bool:
        """Return whether the next pass may read the weights."""
        return any(pause.by_hand is not None or pause.passes + 1 >= pause.next_sample for pause in self._pauses)

    def after_update(self, index: int) -> None:
        """Note that an update by hand has been counted, and that the engine has changed the weights as it needs to."""
        self._pauses[index].by_hand = self._sample(self._replica.runtimes[index])

    def after_step(self, index: int) -> None:
        """Note that an optimizer has stepped."""
        self._pauses[index].by_hand = None

    def release(self) -> None:
        """Drop the samples, which are on the parameters' device."""
        for pause in self._pauses:
            pause.samples, pause.by_hand = [], None

    def _was_updated(self, runtime: Runtime, pause: Pause) -> bool:
        """Take a sample, and return whether it shows an update. The first samples do not wait for a GPU."""
        sample, before = self._sample(runtime), pause.by_hand
        if before is not None:
            return any(p in before and not torch.equal(x, before[p]) for p, x in sample.items())
        pause.next_sample += 1 if pause.passes < FIRST_PASS + FIRST_SAMPLES - 1 else 3 + pause.passes // 8
        if not sample:
            return False
        pause.samples.append(sample)
        del pause.samples[FIRST_SAMPLES : -MOVES - 1]
        return len(pause.samples) > FIRST_SAMPLES and _shows_training(pause.samples)

    def _sample(self, runtime: Runtime) -> Sample:
        """Return a sample of a runtime's parameters; an empty one while a CUDA graph is captured."""
        parameters = self._sampled_parameters(runtime)
        if any(p.is_cuda for p in parameters) and torch.cuda.is_current_stream_capturing():
            return {}
        return {p: _view(local_tensor(p)).clone() for p in parameters}

    def _sampled_parameters(self, runtime: Runtime) -> list[Tensor]:
        """Return some of a runtime's parameters, or of the module's if no optimizer has any."""
        replica = self._replica
        parameters = runtime.trained_parameters()
        if not any(each.held_parameters() for each in replica.runtimes):
            parameters = [p for p in replica.trained.others().values() if p.requires_grad]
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
    histories = [torch.stack([each[p].cpu() for each in samples]).double().nan_to_num(0, 0, 0) for p in parameters]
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
