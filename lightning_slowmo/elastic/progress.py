"""How far a training is, for workers that come and go: the examples that are left, the schedules, the layers."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence, Sized
from functools import lru_cache
from math import inf
from secrets import randbelow
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils.data import Sampler

from lightning_slowmo.algorithms.base import Running
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.engine.state import parameter_names

if TYPE_CHECKING:
    from lightning_slowmo.elastic.configuration import Elastic


def seed_apart(name: str) -> None:
    """Let a worker draw other random numbers than those that were seeded alike: with these, it draws its examples."""
    own = int(name[:7], 16)
    torch.manual_seed((torch.initial_seed() + own) % 2**63)
    random.seed(random.getrandbits(32) + own)
    np.random.seed(np.random.randint(2**31) + own)  # noqa: NPY002  (the numbers that streams draw)


@lru_cache(2)
def permutation(size: int, seed: int) -> Tensor:
    """Return the numbers below ``size`` in an order that follows from the seed."""
    return torch.randperm(size, generator=torch.Generator().manual_seed(seed))


class ElasticSampler(Sampler[int]):
    """Deals the examples of a data set to the workers that are here, and what is left anew at each sync.

    All epochs make up one endless order. An epoch of a worker ends where its share of the order gets to the next one.
    Before its first sync, and after it has taken over another one's state, a worker draws examples at random.

    Args:
        data: the data set.
        shuffle: whether each epoch has another order.
        seed: of the orders.
        part: number of this process in its worker.
        parts: how many processes make up a worker. A worker takes one example for each of them at a time.
    """

    def __init__(self, data: Sized, shuffle: bool = True, seed: int = 0, part: int = 0, parts: int = 1) -> None:
        self.examples = len(data)
        self.shuffle, self.seed, self.part, self.parts = shuffle, seed, part, parts
        self.names: list[str] = []  # of the workers to which examples are dealt
        self.rank = self.handed = 0  # this worker among them, -1 if it is none, and how much it has taken since
        self.left: list[int] = []  # what others have left of earlier deals
        self.next = 0  # from where on nothing has been dealt

    def _place(self, index: int) -> int:
        """The place in the endless order, in units of ``parts``, of what was dealt as number ``index``."""
        return self.left[index] if index < len(self.left) else self.next + index - len(self.left)

    def __iter__(self) -> Iterator[int]:
        """Go through this worker's share of an epoch."""
        end = 0  # where the next epoch begins
        while True:
            if not self.names or self.rank < 0:
                yield randbelow(self.examples)
                continue
            place = self.parts * self._place(self.rank + len(self.names) * self.handed)
            end = end or (max(place, self.parts * self.next) // self.examples + 1) * self.examples
            if place >= end:
                return
            self.handed += 1
            epoch, example = divmod(place + self.part, self.examples)
            yield int(permutation(self.examples, self.seed + epoch)[example]) if self.shuffle else example

    def set_epoch(self, epoch: int) -> None:
        """Begin with this epoch, where training is resumed; Lightning calls this."""
        if not self.names:
            self.next = epoch * self.examples // self.parts

    def deal(self, handed: Mapping[str, int], names: Sequence[str], own: str) -> None:
        """Deal what is left to the workers of a sync.

        Args:
            handed: how much each worker has taken since the last deal. What a lost one took is dealt again.
            names: of the workers, in the same order on all of them.
            own: name of this worker.
        """
        counts, size = [handed.get(name, 0) for name in self.names], len(self.names)
        if counts:
            dealt = range(size * min(counts), max(size * max(counts), len(self.left)))
            left = [self._place(index) for index in dealt if index // size >= counts[index % size]]
            self.next, self.left = self._place(max(dealt.stop, len(self.left))), left
        self.names, self.rank, self.handed = list(names), names.index(own), 0

    def state_dict(self) -> dict[str, Any]:
        """Return what another worker needs to deal as this one does."""
        return {name: getattr(self, name) for name in ("names", "left", "next", "seed")}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take over what :meth:`state_dict` returned."""
        vars(self).update(state, rank=-1, handed=0)


class Schedules:
    """The learning rate schedules of a worker. Those that move with each step follow the steps of the whole training.

    Args:
        runtime: counts the steps.
        workers: has the schedules among what a late worker takes over.

    Attributes:
        behind: 1 while they have not yet followed the optimizer's last step.
    """

    def __init__(self, runtime: Running, workers: Elastic) -> None:
        self.runtime, self.workers, self.behind = runtime, workers, 0
        self.offsets: list[int] = []  # by how much each is to be ahead of the steps
        self.before: list[int] = []  # by how much it was at the last sync
        self.moves: list[bool] = []  # whether each moves with the steps
        self.synced: int | None = None  # steps at the last sync

    def all(self) -> list[Any]:
        """Return the schedules, but for those that go by a metric."""
        found = [each for each in self.workers.state if isinstance(each, LRScheduler) and hasattr(each, "last_epoch")]
        return [each for each in found if not isinstance(each, ReduceLROnPlateau)]

    def ahead(self) -> list[int]:
        """By how much each is ahead of the steps."""
        return [each.last_epoch + self.behind - self.runtime.steps for each in self.all()]

    def say(self) -> list[int | None]:
        """Return by how much each is to be ahead; None for those that do not move with each step, but with epochs."""
        now = self.ahead()
        self.offsets, self.before = self.offsets or now, self.before or now
        if self.runtime.steps != self.synced:  # without a step, nothing tells how they move
            self.moves = [then == own for then, own in zip(self.before, now, strict=True)]
        return [offset if moves else None for offset, moves in zip(self.offsets, self.moves, strict=True)]

    def follow(self, offsets: Sequence[int | None]) -> None:
        """Move them to the steps of the training, which another worker may have made."""
        own = self.ahead()
        for schedule, ahead, wanted in zip(self.all(), own, offsets, strict=True):
            for _ in range(0 if wanted is None else wanted - ahead):
                schedule.step()
        self.offsets = [ahead if wanted is None else wanted for ahead, wanted in zip(own, offsets, strict=True)]
        self.before, self.synced = self.ahead(), self.runtime.steps

    def end_now(self) -> bool:
        """Whether one has its last step now: it would refuse the next one."""
        said = zip(self.all(), self.say(), strict=True)
        return any(own.last_epoch + 1 >= getattr(own, "total_steps", inf) for own, moves in said if moves is not None)


class Layers:
    """Which layers a Trainer trains, in which groups: callbacks change it at epochs that a late worker has missed.

    Args:
        engine: of the model and its optimizer.
    """

    def __init__(self, engine: Engine) -> None:
        self.module, self.runtimes = engine.module, engine.runtimes

    def state_dict(self) -> dict[str, Any]:
        """Return the names of frozen parameters, and the optimizer's groups with names."""
        names, groups = (
            parameter_names(self.module, [self.runtimes[0].optimizer]),
            self.runtimes[0].optimizer.param_groups,
        )
        frozen = [name for name, p in self.module.named_parameters() if not p.requires_grad]
        groups = [group | {"params": [names[p] for p in group["params"]]} for group in groups]
        return {"frozen": frozen, "groups": groups}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Train the same layers."""
        held = parameter_names(self.module, [self.runtimes[0].optimizer])
        parameters = {name: p for p, name in held.items()} | dict(self.module.named_parameters())
        for name, p in self.module.named_parameters():
            if p.requires_grad == (name in state["frozen"]):
                p.requires_grad_(not p.requires_grad)
        groups = [group | {"params": [parameters[name] for name in group["params"]]} for group in state["groups"]]
        self.runtimes[0].optimizer.param_groups[:] = groups
