"""The progress of an elastic run that joining workers must match: data position, LR schedules and frozen layers."""

import random
from collections.abc import Iterator, Mapping, Sequence, Sized
from functools import lru_cache
from math import inf
from secrets import randbelow
from typing import Any, SupportsFloat

import numpy as np
import torch
from torch import Tensor
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau
from torch.utils.data import Sampler

from lightning_slowmo.elastic.configuration import Elastic
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.tensors.state import parameter_names
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.tensor_names import by_name


def decorrelate_seeds(name: str) -> None:
    """Offset the global seeds by the worker's ID, so that identically seeded workers draw different samples."""
    own = int(name[:7], 16)
    torch.manual_seed((torch.initial_seed() + own) % 2**63)
    random.seed(random.getrandbits(32) + own)
    np.random.seed(np.random.randint(2**31) + own)  # noqa: NPY002  (iterable datasets use the global generator)


@lru_cache(2)
def permutation(size: int, seed: int) -> Tensor:
    """Return a seeded permutation of ``range(size)``."""
    return torch.randperm(size, generator=torch.Generator().manual_seed(seed))


class ElasticSampler(Sampler[int]):
    """Shard a dataset across the live workers, and reshard the remaining samples at each sync.

    The epochs are concatenated into one endless sequence. A worker's epoch ends when its shard reaches the next epoch.
    Before its first sync, and between loading a peer's state and the next sync, a worker draws samples at random.

    Args:
        data: the dataset.
        shuffle: whether to shuffle each epoch.
        seed: seed of the shuffling.
        part: rank of this process within its worker.
        parts: number of processes per worker. A worker consumes one sample per process at a time.
    """

    def __init__(self, data: Sized, shuffle: bool = True, seed: int = 0, part: int = 0, parts: int = 1) -> None:
        self.examples = len(data)
        self.shuffle, self.seed, self.part, self.parts = shuffle, seed, part, parts
        self.names: list[str] = []  # IDs of the workers that have a shard
        self.rank = self.consumed = 0  # this worker's shard (-1 for none), and the samples consumed from it
        self.left: list[int] = []  # unconsumed positions of earlier shards
        self.next = 0  # first position that was never assigned

    def _position(self, index: int) -> int:
        """Return the position in the sequence, in units of ``parts``, of the ``index``-th unassigned sample."""
        return self.left[index] if index < len(self.left) else self.next + index - len(self.left)

    def __iter__(self) -> Iterator[int]:
        """Yield this worker's shard of one epoch."""
        end = 0  # where the next epoch begins
        while True:
            if not self.names or self.rank < 0:
                yield randbelow(self.examples)
                continue
            position = self.parts * self._position(self.rank + len(self.names) * self.consumed)
            end = end or (max(position, self.parts * self.next) // self.examples + 1) * self.examples
            if position >= end:
                return
            self.consumed += 1
            epoch, example = divmod(position + self.part, self.examples)
            yield int(permutation(self.examples, self.seed + epoch)[example]) if self.shuffle else example

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch at which a resumed run starts. Lightning calls this."""
        if not self.names:
            self.next = epoch * self.examples // self.parts

    def reshard(self, consumed: Mapping[str, int], names: Sequence[str], own_name: str) -> None:
        """Reshard the remaining samples across the members of a sync.

        Args:
            consumed: each worker's samples since the last resharding. A lost worker's samples are reassigned.
            names: IDs of the members, in the same order on all workers.
            own_name: ID of this worker.
        """
        counts, size = [consumed.get(name, 0) for name in self.names], len(self.names)
        if counts:
            assigned = range(size * min(counts), max(size * max(counts), len(self.left)))
            left = [self._position(index) for index in assigned if index // size >= counts[index % size]]
            self.next, self.left = self._position(max(assigned.stop, len(self.left))), left
        self.names, self.rank, self.consumed = list(names), names.index(own_name), 0

    def state_dict(self) -> dict[str, Any]:
        """Return the sharding state that a joining worker needs."""
        return {name: getattr(self, name) for name in ("names", "left", "next", "seed")}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a peer's sharding state."""
        vars(self).update(state, rank=-1, consumed=0)


def chain_links(scheduler: LRScheduler) -> list[LRScheduler]:
    """Return the schedulers inside a ChainedScheduler, which has no step count; else the scheduler itself."""
    if isinstance(scheduler, ChainedScheduler):
        return [link for inner in scheduler._schedulers for link in chain_links(inner)]
    return [scheduler]


class Schedules:
    """Keep a worker's per-step learning rate schedulers at the step count of the whole run.

    Args:
        runtimes: the algorithm's runtimes, which count the steps of each optimizer.
        config: the elastic configuration, whose ``state`` holds the schedulers.

    Attributes:
        stepping: the runtime whose optimizer has just stepped, but whose schedulers have not yet.
    """

    def __init__(self, runtimes: Sequence[Runtime], config: Elastic) -> None:
        self.runtimes, self.config = runtimes, config
        self.stepping: Runtime | None = None
        self.offsets: list[int] = []  # target offset of each scheduler from the step count
        self.before: list[int] = []  # actual offsets at the last sync
        self.moves: list[bool] = []  # whether each scheduler steps with the optimizer
        self.synced: int | None = None  # steps at the last sync

    def all(self) -> list[Any]:
        """Return the schedulers, except those driven by a metric."""
        found = [each for each in self.config.state if isinstance(each, LRScheduler)]
        found = [each for each in found if hasattr(chain_links(each)[0], "last_epoch")]
        return [each for each in found if not isinstance(each, ReduceLROnPlateau)]

    def ahead(self) -> list[int]:
        """Return each scheduler's offset from the step count."""
        runtimes = {id(runtime.optimizer): runtime for runtime in self.runtimes}
        pairs = ((chain_links(each)[0], runtimes.get(id(each.optimizer), self.runtimes[0])) for each in self.all())
        return [each.last_epoch + (runtime is self.stepping) - runtime.steps for each, runtime in pairs]

    def target_offsets(self) -> list[int | None]:
        """Return the offset that each scheduler should keep; None for schedulers that step once per epoch."""
        now = self.ahead()
        self.offsets, self.before = self.offsets or now, self.before or now
        # Without a step, their interval cannot be inferred.
        if sum(runtime.steps for runtime in self.runtimes) != self.synced:
            self.moves = [then == own for then, own in zip(self.before, now, strict=True)]
        return [offset if moves else None for offset, moves in zip(self.offsets, self.moves, strict=True)]

    def follow(self, offsets: Sequence[int | None]) -> None:
        """Advance the schedulers to the run's step count, which a faster worker may have set."""
        own = self.ahead()
        for schedule, ahead, wanted in zip(self.all(), own, offsets, strict=True):
            for _ in range(0 if wanted is None else wanted - ahead):
                schedule.step()
        self.offsets = [ahead if wanted is None else wanted for ahead, wanted in zip(own, offsets, strict=True)]
        self.before, self.synced = self.ahead(), sum(runtime.steps for runtime in self.runtimes)

    def end_now(self) -> bool:
        """Return whether a scheduler has reached its ``total_steps`` and would raise at the next step."""
        pairs = zip(self.all(), self.target_offsets(), strict=True)
        links = [link for scheduler, offset in pairs if offset is not None for link in chain_links(scheduler)]
        return any(link.last_epoch + 1 >= _total_steps(link) for link in links)


def _total_steps(scheduler: LRScheduler) -> float:
    """Return a scheduler's ``total_steps`` if that is a positive number, and otherwise infinity."""
    total: Any = getattr(scheduler, "total_steps", None)
    return float(total) if isinstance(total, SupportsFloat) and float(total) > 0 else inf


class Layers:
    """Transfer frozen layers and parameter groups, which callbacks may have changed before a worker joined."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica

    def state_dict(self) -> dict[str, Any]:
        """Return the names of the frozen parameters, and each optimizer's groups with parameters by name."""
        module, optimizers = self.replica.module, self.replica.optimizers
        names, frozen = (
            parameter_names(module, optimizers),
            [n for n, p in by_name(module.named_parameters()).items() if not p.requires_grad],
        )
        groups = [[g | {"params": [names[p] for p in g["params"]]} for g in each.param_groups] for each in optimizers]
        return {"frozen": frozen, "groups": groups}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Freeze and group the parameters as the peer does."""
        module, optimizers = self.replica.module, self.replica.optimizers
        parameters = by_name(module.named_parameters())
        named = {name: p for p, name in parameter_names(module, optimizers).items()} | parameters
        for name, p in parameters.items():
            if p.requires_grad == (name in state["frozen"]):
                p.requires_grad_(not p.requires_grad)
        for optimizer, groups in zip(optimizers, state["groups"], strict=True):
            optimizer.param_groups[:] = [g | {"params": [named[name] for name in g["params"]]} for g in groups]
