"""Makes a resumed run see the batches and random numbers of an uninterrupted one.

Lightning restores neither. It also starts the DataLoader's workers before it sets the sampler's epoch, so the first
epoch after resuming would repeat the order of epoch 0.

Patches the epoch loop's ``advance``, a loader's sampler and position, and ``_iteration_based_training``, to resume
within an epoch and to end that epoch only once.
"""

import random
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any

import lightning as L
import numpy as np
import torch
from lightning_utilities import apply_to_collection
from torch.utils.data import DataLoader, IterableDataset

from lightning_slowmo.strategies.simulated import WorkerLoader
from recipes.training.callbacks import from_all_ranks

KEY = "random_states"
"""Checkpoint key of the random states, one entry per rank."""


class ExactResume(L.Callback):
    """Saves every rank's random states, and restores them with the position in the epoch.

    Loaders that keep their own state, streams and combined loaders are left to Lightning. Random transforms inside
    DataLoader workers draw new numbers.

    Args:
        seed: the run's seed. The random states of a checkpoint with another seed are not restored.
    """

    def __init__(self, seed: int | None = None) -> None:
        self._seed = seed
        self._epoch_start: dict[str, Any] | None = None
        self._saved: dict[str, Any] = {}
        self._pending = self._data_has_state = False

    def on_train_epoch_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        """Keep the states from which a sampler may draw this epoch's order."""
        self._epoch_start = random_states(trainer)

    def on_save_checkpoint(self, trainer: Any, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Collective: add the states of all ranks."""
        if trainer.interrupted:  # the other ranks may not be saving
            return
        loop = trainer.fit_loop
        batches, epochs = loop.epoch_loop.batch_progress.current, loop.epoch_progress.current
        between_batches = trainer.training and batches.ready == batches.completed and epochs.started > epochs.processed
        own = {"now": random_states(trainer), "epoch_start": self._epoch_start, "between_batches": between_batches}
        checkpoint[KEY] = from_all_ranks(own | {"seed": self._seed})

    def on_load_checkpoint(self, trainer: Any, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Read this rank's states, if the checkpoint has them for this number of ranks."""
        self._pending = True
        self._data_has_state = bool(checkpoint.get(type(trainer.datamodule).__qualname__))
        if len(checkpoint.get(KEY, ())) == trainer.world_size:
            self._saved = checkpoint[KEY][trainer.global_rank]
        if self._saved.get("seed", self._seed) != self._seed:
            self._saved = self._saved | {"now": None, "epoch_start": None}
        if trainer.state.fn == "fit" and checkpoint["global_step"] < trainer.max_steps:
            self._end_epoch_once(trainer, checkpoint["loops"]["fit_loop"])

    def _end_epoch_once(self, trainer: Any, saved_loop: dict[str, Any]) -> None:
        """Keep a run with ``max_steps`` from ending the checkpoint's epoch again, which would count it twice."""
        epochs = saved_loop["epoch_progress"]
        if epochs["total"]["processed"] != epochs["total"]["started"]:  # saved before the end of the epoch
            return
        if saved_loop["epoch_loop.batch_progress"]["is_last_batch"]:
            trainer.fit_loop._iteration_based_training = lambda: False  # resume as a run of epochs does
        elif epochs["total"]["started"]:  # an earlier max_steps has cut the epoch short, and its rest follows
            for counts in (epochs["total"], epochs["current"]):
                counts["processed"] = counts["completed"] = counts["started"] - 1
            self._saved = self._saved | {"between_batches": True}

    def on_train_start(self, trainer: Any, pl_module: L.LightningModule) -> None:
        """Restore the random states. The position follows once Lightning has set the sampler's epoch."""
        if not self._pending:
            return
        epochs = trainer.fit_loop.epoch_progress.total
        if trainer.fit_loop.restarted_mid_epoch and epochs.processed == epochs.started:
            # Saved after an epoch's last batch. Lightning would not count the next epoch's start, nor run its hooks.
            trainer.fit_loop.reset_restart_stage()
        self._epoch_start = self._saved.get("epoch_start")
        restore(trainer, self._saved.get("now"))
        if self._seekable_loader(trainer) is not None:
            warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before the epoch ended")
        loop = trainer.fit_loop.epoch_loop
        loop.advance = partial(self._before_batch, trainer, loop.advance)

    def _before_batch(self, trainer: Any, advance: Callable[[Any], None], fetcher: Any) -> None:
        if self._pending:
            self._pending = False
            self._restore_loader_states(trainer, fetcher)
            self._seek(trainer, fetcher)
            if self._saved.get("between_batches"):  # Lightning would count a step for a validation that has run
                for loop in (trainer.fit_loop, trainer.fit_loop.epoch_loop):
                    loop.on_iteration_done()
        advance(fetcher)

    def _restore_loader_states(self, trainer: Any, fetcher: Any) -> None:
        """Load the loaders' own states, which Lightning omits if a schedule has needed the loaders' length."""
        loop = trainer.fit_loop
        if not loop._combined_loader_states_to_load:
            return
        loop._combined_loader._load_state_dicts(loop._combined_loader_states_to_load)
        loop._combined_loader_states_to_load = []
        iter(fetcher)
        done = loop.epoch_loop.batch_progress.current.completed
        if not done:  # that iterator continues the previous epoch
            iter(fetcher)
        fetcher.fetched = done

    def _seekable_loader(self, trainer: Any) -> Any:
        """Return the training loader if this callback is responsible for its position, and None otherwise."""
        loader = trainer.train_dataloader
        loader = loader.loader if isinstance(loader, WorkerLoader) else loader
        if hasattr(loader, "seek"):
            return loader
        if self._data_has_state or hasattr(loader, "load_state_dict") or getattr(trainer.strategy, "elastic", None):
            return None
        return loader if isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset) else None

    def _seek(self, trainer: Any, fetcher: Any) -> None:
        """Start the epoch's iterator again, behind the batches that have been trained on."""
        loader, done = self._seekable_loader(trainer), trainer.fit_loop.epoch_loop.batch_progress.current.completed
        if loader is None or done >= trainer.num_training_batches:
            return
        if trainer.fit_loop.restarted_mid_epoch:
            restore(trainer, self._epoch_start)
        skipped = max(0, done - 1) * getattr(trainer.strategy, "num_workers", 1)  # simulated workers share the loader
        with _skipping(loader, skipped):
            iter(fetcher)
            if not trainer.current_epoch:  # the first iterator is older than its epoch
                restore(trainer, self._epoch_start)
            if done:
                next(fetcher)  # lazy iterators draw their seeds with the first batch
        if trainer.fit_loop.restarted_mid_epoch:
            restore(trainer, self._saved.get("now"))
        fetcher.fetched = done


class _SkipOnce:
    """A sampler whose first iteration omits its first indices, so that their samples are never loaded."""

    def __init__(self, sampler: Any, skipped: int) -> None:
        self.sampler, self.skipped = sampler, skipped

    def __len__(self) -> int:
        return len(self.sampler)

    def __iter__(self) -> Iterator[Any]:
        skipped, self.skipped = self.skipped, 0
        yield from islice(self.sampler, skipped, None)


@contextmanager
def _skipping(loader: Any, skipped: int) -> Iterator[None]:
    """Make the iterator that is started in this context omit its first batches."""
    if not isinstance(loader, DataLoader):
        loader.seek(skipped)
        yield
        return
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    sampler = getattr(loader, name)
    loader._iterator = None  # of persistent workers, which would keep the previous sampler
    vars(loader)[name] = _SkipOnce(sampler, skipped)  # DataLoader forbids assigning it
    try:
        yield
    finally:
        vars(loader)[name] = sampler


def _generators(trainer: Any) -> dict[str, torch.Generator]:
    """Return torch's generators of this process, and the data module's ``generator`` if it has one."""
    found, device = {"cpu": torch.default_generator}, trainer.strategy.root_device
    if device.type == "cuda" and torch.cuda.is_initialized():
        found["cuda"] = torch.cuda.default_generators[device.index]
    if isinstance(generator := getattr(trainer.datamodule, "generator", None), torch.Generator):
        found["data"] = generator
    return found


def _numpy_generator(trainer: Any) -> np.random.BitGenerator | None:
    """Return the bit generator of the data module's ``generator``, if that is numpy's."""
    generator = getattr(trainer.datamodule, "generator", None)
    return generator.bit_generator if isinstance(generator, np.random.Generator) else None


def random_states(trainer: Any) -> dict[str, Any]:
    """Return the random states of this process, in types that ``weights_only=True`` can load."""
    of_numpy: Any = np.random.get_state()  # noqa: NPY002
    of_data = _numpy_generator(trainer)
    return {
        "python": random.getstate(),
        "numpy": (of_numpy[0], of_numpy[1].tolist(), *of_numpy[2:]),
        "numpy of data": apply_to_collection(of_data.state, np.ndarray, np.ndarray.tolist) if of_data else None,
        "torch": {name: generator.get_state() for name, generator in _generators(trainer).items()},
        "simulated": [replica.random for replica in getattr(trainer.strategy, "replicas", ())],
    }


def restore(trainer: Any, states: dict[str, Any] | None) -> None:
    """Restore the result of :func:`random_states`. None restores nothing."""
    if states is None:
        return
    random.setstate(states["python"])
    np.random.set_state(states["numpy"])  # noqa: NPY002
    if (of_data := _numpy_generator(trainer)) and states.get("numpy of data"):
        of_data.state = states["numpy of data"]
    for name, generator in _generators(trainer).items():
        if name in states["torch"]:
            generator.set_state(states["torch"][name])
    for replica, saved in zip(getattr(trainer.strategy, "replicas", ()), states["simulated"], strict=False):
        if len(saved) == len(replica.random):  # on the same kind of device
            replica.random = saved
