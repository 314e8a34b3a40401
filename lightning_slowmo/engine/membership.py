"""When workers meet, and what they agree on there.

All workers meet when a sync is due for one of them. In between, a worker may *call* a meeting, because it is to stop or
to save, or has no more batches. It names the step after which all meet, so far ahead that the others hear of it before:
so nobody is in a forward pass that waits for others, whatever a model exchanges there.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from lightning_slowmo.communication.workers import Workers

REQUESTS = "stop", "terminate", "save", "validate"
"""What all workers do as soon as one of them wants it: end training, end because of SIGTERM, save, and validate."""


class Membership:
    """The meetings of this worker with all others.

    Args:
        workers: who takes part.

    Attributes:
        wishes: those of :data:`REQUESTS` that this worker has.
        told: those that all workers know of.
        last: whether a worker has had its last batch of the epoch.
        all_here: whether all workers had come to the same point at the last meeting.
        equal_lengths: whether all workers are known to take as many steps in an epoch.
        number: of the next meeting.
        step: after which the next one was called; None if it was not.
    """

    def __init__(self, workers: Workers) -> None:
        self.workers = workers
        self.requests, self.agreed_requests = set[str](), set[str]()
        self.epoch_ended, self.all_here, self.equal_lengths = False, False, True
        self.number, self.step = 0, None  # type: tuple[int, int | None]
        self._looked, self._pace = (time.monotonic(), 0), 0.0  # when and after which step; steps a second before that
        self._unheard: list[Callable[[], dict[str, Tensor]]] = []  # said at meetings for which nobody waited

    def called(self, steps: int, last: bool) -> bool:
        """Whether all workers meet now although no sync is due.

        Args:
            steps: that this worker has made.
            last: whether it cannot go on before it has met the others.
        """
        now, (looked, before) = time.monotonic(), self._looked
        pace = (steps - before) / max(now - looked, 1e-9)
        second = self.workers.poll_seconds * max(pace, self._pace)  # steps until all have looked
        ahead = (1 + int(3 * second)) * (not last and self.workers.processes > 1)
        heard = None
        if self.step is None and (last or self.requests != self.agreed_requests):
            heard = self.workers.call(self.number, steps + ahead)
        elif now - looked >= self.workers.poll_seconds:
            self._looked, self._pace = (now, steps), pace
            heard = self.workers.called(self.number) if self.step is None else None
        if heard is not None:  # a faster worker may be past that step: the first of its processes names another one
            soon = heard if heard > steps + second else steps + ahead
            self.step = self.workers.call(f"{self.number}/{self.workers.rank}", soon)
        return last or (self.step is not None and steps >= self.step)

    def hold(self, patient: bool = False, **numbers: Sequence[Any]) -> list[dict[str, Tensor]]:
        """Tell all workers some numbers, and hear theirs.

        Args:
            patient: whether to hear at the next meeting what is said at this one, so that nobody waits for the slowest.
            numbers: what to tell; among them ``last`` and ``here``, whether this worker waits for all to do the same.

        Returns:
            What was said, one meeting after the other: by the same names, one worker a row.
        """
        self.number, self.step = self.number + 1, None
        told = {"wishes": [wish in self.requests for wish in REQUESTS], **numbers}
        rows = self.workers.gather_numbers(torch.tensor([*chain(*told.values())], dtype=torch.float64))
        lengths = [len(own) for own in told.values()]
        hearing = [*self._unheard, lambda: dict(zip(told, rows().split(lengths, dim=1), strict=True))]
        self._unheard = [hearing.pop()] if patient else []
        return [self._note(hear()) for hear in hearing]

    def _note(self, said: dict[str, Tensor]) -> dict[str, Tensor]:
        """Take over what the others want."""
        self.agreed_requests = {
            wish for wish, wanted in zip(REQUESTS, said["wishes"].any(0).tolist(), strict=True) if wanted
        }
        self.requests |= self.agreed_requests
        self.epoch_ended |= bool(said["last"].any())
        self.all_here = bool(said["here"].all())
        return said

    def clear_request(self, wish: str) -> None:
        """Forget a wish that all workers have fulfilled."""
        self.requests.discard(wish)
        self.agreed_requests.discard(wish)

    def end(self) -> None:
        """Hear what is still to be heard."""
        while self._unheard:
            self._unheard.pop()()
