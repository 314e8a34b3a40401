"""Gives all ranks the same number of batches per epoch: a rank whose data have ended repeats them until all have.

Loaders with a length are compared once. For streams, :mod:`~lightning_slowmo.communication.longest_stream` answers
batch by batch. Loaders of equal length are left alone, and equal streams end at the batch at which they do under DDP.

Patches the fit loop's ``setup_data``, its numbers of batches, the loader of its fetcher and the loaders' states in its
checkpoints, and the epoch loop's ``run``, during a fit.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from lightning.fabric.utilities.data import has_iterable_dataset, sized_len

from lightning_slowmo.communication.longest_stream import LongestStream
from lightning_slowmo.communication.watchdog import best_effort
from lightning_slowmo.engine.membership import places
from lightning_slowmo.strategies.lightning.lightning_patches import Patches
from lightning_slowmo.strategies.lightning.typed_bases import Trainer

if TYPE_CHECKING:
    from lightning_slowmo.strategies.base import EngineStrategy

MANY_REPEATS = 10
"""The number of repeats in an epoch at which a rank warns that another rank's stream may be endless."""

BY_RANK = "combined_loader_by_rank"
"""The key in the fit loop's state of each rank's repeats and loader states. Lightning saves only rank 0's."""


def _no_batches(rank: int) -> ValueError:
    return ValueError(
        f"Rank {rank} has no training batches, but other ranks have. Split the data so that each rank gets at least "
        "one batch."
    )


class PaddedLoader:
    """Takes the place of the Trainer's ``CombinedLoader``, and starts it again while another rank has batches.

    A loader that cannot start again, such as a generator, is followed by *idle* batches: copies of its last one, whose
    gradients the strategy replaces by zeros, as DDP's ``join()`` does.

    Args:
        loader: the ``CombinedLoader``.
        length: the largest number of batches that any rank declares; infinite if a rank declares none.
        rank: the global rank, for messages.

    Attributes:
        longest: asks the other ranks, if the loader is a stream. Without it, the fetcher stops after ``length``.
        fetched: the batches of this pass, repeated ones included.
        repeats: how often the loader has started again in this pass.
        last: what the loader has returned last.
        idle_after: the number of batches in this pass that precede the idle ones.
    """

    def __init__(self, loader: Any, length: float, rank: int) -> None:
        self._loader, self._length, self._rank = loader, length, rank
        self.longest: LongestStream | None = None
        self.fetched, self.repeats, self.idle_after = 0, 0, math.inf
        self.last: Any = None
        self._spare: Any = None

    def __len__(self) -> int:
        if self._length == math.inf:
            raise NotImplementedError  # Lightning's sign of a stream
        return int(self._length)

    def __iter__(self) -> PaddedLoader:
        if self.longest:
            self.longest.start_pass()
        iter(self._loader)
        self.fetched, self.repeats, self.idle_after = 0, 0, math.inf
        return self

    def __next__(self) -> tuple[Any, int, int]:
        own = None if self.repeats else next(self._loader, None)
        if self.longest and own:
            self.longest.count(self.fetched + 1)
        elif self.longest and not self.longest.reaches(self.fetched + 1):
            raise StopIteration
        self.last = own or self._repeated()
        self.fetched += 1
        return self.last[0], self.fetched - 1, self.last[2]

    def _repeated(self) -> Any:
        """Return the next batch of a loader that has ended in this pass."""
        if self.idle_after == math.inf:
            if self.repeats and (batch := next(self._loader, None)):
                return batch
            self.repeats += 1
            if self.repeats == MANY_REPEATS and self.longest:
                warnings.warn(
                    f"Rank {self._rank} has repeated its batches {MANY_REPEATS} times in this epoch, which ends only "
                    "with the longest stream. If that one is endless, set Trainer(limit_train_batches=...).",
                    stacklevel=1,
                )
            if batch := next(iter(self._loader), None):
                return batch
            if self.last is None:
                raise _no_batches(self._rank)
            self.idle_after, self._spare = self.fetched, deepcopy(self.last)
        return deepcopy(self._spare)  # a step may change its batch

    def reset(self) -> None:
        """End the loader's worker processes."""
        self._loader.reset()


class Padding:
    """Pads this rank's training data during one fit.

    Args:
        strategy: the strategy, whose workers need not exist before the first epoch.
        trainer: its Trainer.
        patches: collects the replacements of Lightning's methods.
    """

    def __init__(self, strategy: EngineStrategy, trainer: Trainer, patches: Patches) -> None:
        self._strategy, self._trainer, self._patches = strategy, trainer, patches
        self._loop: Any = trainer.fit_loop
        self._padded: PaddedLoader | None = None
        self._longest: LongestStream | None = None
        self._has_streams, self._resumed_repeats, self._epochs = False, 0, 0
        loop = self._loop
        patches.set(loop, "setup_data", partial(self._set_up_data, loop.setup_data))
        patches.set(loop, "on_save_checkpoint", partial(self._save, loop.on_save_checkpoint))
        patches.set(loop, "on_load_checkpoint", partial(self._load, loop.on_load_checkpoint))
        patches.set(loop.epoch_loop, "run", partial(self._run_epoch, loop.epoch_loop.run))

    @property
    def position(self) -> list[int]:
        """How far this rank has fetched. It grows by the same steps on all ranks."""
        return [self._epochs, 0 if self._padded is None else self._padded.fetched]

    @property
    def is_idle(self) -> bool:
        """Whether the current batch is an idle one. The fetcher may hold the next batch already."""
        if self._padded is None:
            return False
        return self._padded.fetched - len(getattr(self._loop._data_fetcher, "batches", ())) > self._padded.idle_after

    def _set_up_data(self, set_up: Callable[[], None]) -> None:
        """Collective: set up the training data as Lightning does, and pad them unless their lengths are equal."""
        loop, trainer = self._loop, self._trainer
        reloading = loop._combined_loader is None or loop._should_reload_train_dl
        set_up()
        if not reloading:
            return
        fetcher, loaders = loop._data_fetcher, loop._combined_loader.flattened if loop._data_fetcher else ()
        is_stream = any(sized_len(loader) is None or has_iterable_dataset(loader) for loader in loaders)
        rows = self._gather((loop.max_batches, is_stream, fetcher is None or fetcher.done))
        if len(rows) == 1 or fetcher is None:
            return
        lengths, streams, exhausted = zip(*rows, strict=True)
        self._has_streams, self._padded = any(streams) and not self._strategy.options.equal_streams, None
        repeats, self._resumed_repeats = self._resumed_repeats if loop.restarting else 0, 0
        if fetcher.done and not all(exhausted):  # a loader with a state may have resumed after its last batch
            repeats += 1
            if iter(fetcher).done:
                raise _no_batches(trainer.global_rank)
        if len(set(lengths)) > 1:
            self._lengthen_epochs(lengths)
        elif not self._has_streams:
            return
        self._padded = padded = PaddedLoader(loop._combined_loader, max(lengths), trainer.global_rank)
        padded.fetched, padded.repeats = fetcher.fetched, repeats
        padded.last = next(iter(getattr(fetcher, "batches", ())), None)
        fetcher.setup(padded)
        fetcher.iterator, fetcher.length = padded, sized_len(padded)

    def _gather(self, row: Any) -> list[Any]:
        strategy = self._strategy
        if strategy.engines:
            with strategy._before(places.NEW_DATA):
                strategy.for_each_worker(lambda: strategy.engine.barrier())
            return strategy.workers.gather_objects(row)
        rows = [row] * self._trainer.world_size  # the workers' own process groups may not exist yet
        if len(rows) > 1:
            dist.all_gather_object(rows, row)
        return rows

    def _lengthen_epochs(self, lengths: tuple[float, ...]) -> None:
        """Give the epochs, and the intervals between validations, the length that they have on the longest rank."""
        trainer, most = self._trainer, max(lengths)
        if trainer.local_rank == 0:  # on each node, whose copy of the data may be the wrong one
            warnings.warn(
                f"The workers have {', '.join(map(str, lengths))} training batches. To keep their step counts equal, "
                f"each repeats its batches until it has trained on {most} in an epoch.",
                stacklevel=1,
            )
        self._loop.max_batches = most
        if isinstance(trainer.val_check_interval, float) and trainer.val_check_batch is not None:
            trainer.val_check_batch = most if most == math.inf else max(1, int(most * trainer.val_check_interval))

    def _run_epoch(self, run: Callable[[Any], None], fetcher: Any) -> None:
        """Run an epoch. However it ends, the other ranks learn that this one fetches no further batch."""
        self._epochs += 1
        if self._padded is None or not self._has_streams:
            return run(fetcher)
        if self._longest is None:
            self._longest = LongestStream(self._strategy.workers, self._while_waiting)
            self._patches.on_undo(self._longest.close)
        if self._padded.longest is None:  # Lightning has begun this pass in setup_data
            self._padded.longest = self._longest
            self._longest.start_pass()
            self._longest.count(0 if self._padded.repeats else self._padded.fetched)
        try:
            return run(fetcher)
        finally:
            best_effort(self._longest.end)

    def _while_waiting(self) -> None:
        if skipping := self._strategy._skipping:
            skipping.while_waiting_for_batch()

    def _save(self, save: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Collective: add each rank's loader states if one is repeating, and so at another position than the others."""
        state = save()
        if self._padded is not None and "combined_loader" in state and self._strategy._collectives_usable:
            rows = self._strategy.workers.gather_objects((self._padded.repeats, state["combined_loader"]))
            if any(repeats for repeats, _ in rows):
                state[BY_RANK] = rows
        return state

    def _load(self, load: Callable[[dict[str, Any]], None], state: dict[str, Any]) -> None:
        if len(state.get(BY_RANK, ())) == self._trainer.world_size:
            self._resumed_repeats, own = state[BY_RANK][self._trainer.global_rank]
            state = state | {"combined_loader": own}
        load(state)
