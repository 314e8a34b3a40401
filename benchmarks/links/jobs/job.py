"""The settings of a job, and the stopwatch that divides its time into phases."""

import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch.nn import Module
from tqdm import tqdm

from benchmarks.hosts.network import interface_bytes
from benchmarks.links.fine_tuning import Run

ALONE = "alone"
"""The strategy under which each host trains by itself on its half of the data, without a process group."""

PHASES = "start", "steps", "evaluation", "save", "end"


@dataclass(frozen=True)
class Job:
    """A run that evaluates once and saves once, in the second half of its steps.

    Attributes:
        run: the model, the strategy and the number of steps.
        loop: the name of the training loop.
        out: the folder for the checkpoint.
        batch: the sequences per host and step.
        held_out: the sequences at the end of the text that are only evaluated.
        lora: whether only adapters are trained.
        differing: whether each parameter starts with another value on each host.
        resumes: whether the job starts from the checkpoint, and takes one step.
    """

    run: Run
    loop: str
    out: Path
    batch: int
    held_out: int
    lora: bool = False
    differing: bool = False
    resumes: bool = False

    @property
    def evaluation_step(self) -> int:
        """The step after which the model is evaluated."""
        return self.run.steps // 2 + 1

    @property
    def save_step(self) -> int:
        """The step after which the checkpoint is saved."""
        return self.evaluation_step + 1

    @property
    def last_step(self) -> int:
        """The step after which training ends."""
        return self.save_step + 1 if self.resumes else self.run.steps


class Stopwatch:
    """Assigns all time and all sent bytes since its creation to a job's phases.

    A step lasts from the network's forward pass until the loop calls :meth:`step_ends`. What follows it belongs to the
    evaluation, the save or the end if one is due, with the return to training, and otherwise to the steps.
    """

    def __init__(self, job: Job, network: Module, shows_progress: bool) -> None:
        self._after = {job.evaluation_step: "evaluation", job.save_step: "save", job.last_step: "end"}
        hidden = None if shows_progress else True
        self._bar = tqdm(desc=job.run.strategy, total=job.last_step, leave=False, disable=hidden)
        self._phase, self._totals = "start", Counter[str]()
        self._seconds, self._bytes = time.perf_counter(), interface_bytes()[0]
        network.register_forward_pre_hook(self._before_forward)

    def _before_forward(self, network: Module, _: Any) -> None:
        if network.training:
            self._begin("steps")

    def step_ends(self, step: int) -> None:
        """Note that the optimizer has taken so many steps."""
        self._begin(self._after.get(step, "steps"))
        self._bar.update(step - self._bar.n)

    def stop(self) -> dict[str, float]:
        """Return the seconds and the bytes of each phase."""
        self._begin("")
        self._bar.close()
        return dict(self._totals)

    def _begin(self, phase: str) -> None:
        seconds, sent = time.perf_counter(), interface_bytes()[0]
        spent: Any = {f"{self._phase}_seconds": seconds - self._seconds, f"{self._phase}_bytes": sent - self._bytes}
        self._totals.update(spent)
        self._phase, self._seconds, self._bytes = phase, seconds, sent
