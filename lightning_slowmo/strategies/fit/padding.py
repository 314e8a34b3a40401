"""Gives all ranks the same number of batches per epoch: a rank whose data have ended pads them until all have.

Loaders with a reliable length are compared once. For the others, :mod:`~lightning_slowmo.communication.longest_stream`
answers batch by batch. Loaders of equal length are left alone, and equal streams end where they do under DDP.

Patches the fit loop's ``setup_data``, its numbers of batches, the loader of its fetcher and the loaders' states in its
checkpoints, and the epoch loop's ``run``, during a fit.
"""

import math
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import torch.distributed as dist
from lightning.fabric.utilities.data import sized_len
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.communication.longest_stream import LongestStream
from lightning_slowmo.communication.watchdog import best_effort
from lightning_slowmo.engine.membership import places
from lightning_slowmo.engine.tensors.master_copies import has_plain_values
from lightning_slowmo.strategies.fit.padded_loader import PaddedLoader, may_end_early, no_batches
from lightning_slowmo.strategies.lightning.lightning_patches import Patches
from lightning_slowmo.strategies.lightning.typed_bases import Trainer
lazy from lightning_slowmo.strategies.base import EngineStrategy

BY_RANK = "combined_loader_by_rank"
"""The key in the fit loop's state of whether each rank's loader has ended, and of its state. Lightning has rank 0's."""


class Padding:
    """Pads this rank's training data during one fit."""

    def __init__(self, strategy: EngineStrategy, trainer: Trainer, patches: Patches) -> None:
        self._strategy, self._trainer, self._patches = strategy, trainer, patches
        self._loop: Any = trainer.fit_loop
        self._padded: PaddedLoader | None = None
        self._longest: LongestStream | None = None
        self._has_streams, self._had_ended, self._epochs = False, False, 0
        self._buffers: dict[str, Tensor] = {}  # from before an idle batch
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
        if self._padded is None or self._padded.repeats:
            return False
        return self._padded.fetched - len(getattr(self._loop._data_fetcher, "batches", ())) > self._padded.ended_after

    def before_batch(self) -> None:
        """Copy the buffers if this batch is idle: its forward pass would count the same samples again."""
        self._buffers = {}
        if self.is_idle:
            self._strategy.engine._note_idle_step()
            self._buffers = {name: x.clone() for name, x in self._live_buffers().items()}

    def after_batch(self) -> None:
        """Undo what an idle batch has done to the buffers."""
        live = self._live_buffers() if self._buffers else {}
        while self._buffers:
            name, before = self._buffers.popitem()
            if name in live and live[name].shape == before.shape:
                live[name].copy_(before)

    def _live_buffers(self) -> dict[str, Tensor]:
        """Return the buffers that have values of their own, which a forward pass may have assigned anew."""
        named = self._trainer.lightning_module.named_buffers()
        plain = {name: t for name, t in named if has_plain_values(t) and not t.is_inference()}
        own = self._strategy.engine.replica.aliases.own_buffers(plain)
        return {name: local_tensor(t.data) for name, t in own.items()}

    def _set_up_data(self, set_up: Callable[[], None]) -> None:
        """Collective: set up the training data as Lightning does, and pad them unless their lengths are equal."""
        loop, trainer = self._loop, self._trainer
        reloading = loop._combined_loader is None or loop._should_reload_train_dl
        set_up()
        if not reloading:
            return
        fetcher, loaders = loop._data_fetcher, loop._combined_loader.flattened if loop._data_fetcher else ()
        rows = self._gather((loop.max_batches, any(map(may_end_early, loaders)), fetcher is None or fetcher.done))
        if len(rows) == 1 or fetcher is None:
            return
        lengths, streams, exhausted = zip(*rows, strict=True)
        self._has_streams, self._padded = any(streams) and not self._strategy.options.equal_streams, None
        has_ended, self._had_ended = self._had_ended and loop.restarting, False
        if fetcher.done and not all(exhausted):  # a loader with a state may have resumed after its last batch
            has_ended = True
            if iter(fetcher).done:
                raise no_batches(trainer.global_rank)
        own_length = loop.max_batches
        if len(set(lengths)) > 1:
            self._lengthen_epochs(lengths)
        elif not self._has_streams:
            return
        self._padded = padded = PaddedLoader(loop._combined_loader, own_length, max(lengths), trainer.global_rank)
        padded.continue_pass(fetcher, has_ended)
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
                f"each repeats its batches, or takes idle steps after a stream, until an epoch has {most}.",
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
            self._patches.callback(self._longest.close)
        if self._padded.longest is None:  # Lightning has begun this pass in setup_data
            self._padded.longest = self._longest
            self._longest.start_pass()
            self._longest.count(0 if self._padded.has_ended else self._padded.fetched)
        try:
            return run(fetcher)
        finally:
            best_effort(self._longest.end)

    def _while_waiting(self) -> None:
        if skipping := self._strategy._skipping:
            skipping.while_waiting_for_batch()

    def _save(self, save: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Collective: add each rank's loader states if one has ended, and so is at another position than the others."""
        state = save()
        if self._padded is not None and "combined_loader" in state and self._strategy._collectives_usable:
            rows = self._strategy.workers.gather_objects((self._padded.has_ended, state["combined_loader"]))
            if any(has_ended for has_ended, _ in rows):
                state[BY_RANK] = rows
        return state

    def _load(self, load: Callable[[dict[str, Any]], None], state: dict[str, Any]) -> None:
        if len(state.get(BY_RANK, ())) == self._trainer.world_size:
            self._had_ended, own = state[BY_RANK][self._trainer.global_rank]
            state = state | {"combined_loader": own}
        load(state)
