"""A training loader that goes on for as long as another rank has batches."""

import math
import warnings
from contextlib import suppress
from typing import Any

from lightning.fabric.utilities.data import has_iterable_dataset, sized_len
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_slowmo.communication.longest_stream import LongestStream
from lightning_slowmo.engine.averaged_model import FRAMEWORKS
from lightning_slowmo.strategies.fit.batch_copies import copy_of

MUCH_LONGER = 10
"""A rank warns that another rank's stream may be endless once an epoch has this many times its own batches."""

Batch = tuple[Any, int, int]
"""What a ``CombinedLoader`` yields: the data, their index, and that of their loader."""


def _packages_of_samplers(loader: Any) -> set[str]:
    """Return the packages that define a DataLoader's sampler and batch sampler."""
    batches = loader.batch_sampler
    samplers = (each for each in (batches, getattr(batches, "sampler", loader.sampler)) if each is not None)
    return {type(each).__module__.partition(".")[0] for each in samplers}


def can_start_again(loader: Any) -> bool:
    """Return whether a further pass is known to leave the later ones alone. A stream or a sampler may count passes."""
    if getattr(type(loader), "__iter__", None) is not DataLoader.__iter__:
        return type(loader) in (list, tuple, range, Tensor)
    return not has_iterable_dataset(loader) and _packages_of_samplers(loader) == {"torch"}


def may_end_early(loader: Any) -> bool:
    """Return whether only a pass shows how many batches a loader has, as with a stream or a sampler of the user's."""
    if sized_len(loader) is None or has_iterable_dataset(loader):
        return True
    return isinstance(loader, DataLoader) and not _packages_of_samplers(loader) <= {*FRAMEWORKS, "torchdata"}


def no_batches(rank: int) -> ValueError:
    """Return the error for a rank without any batch."""
    return ValueError(
        f"Rank {rank} has no training batches, but other ranks have. Split the data so that each rank gets at least "
        "one batch."
    )


class PaddedLoader:
    """Takes the place of the Trainer's ``CombinedLoader``, and yields further batches while another rank has some.

    The loader starts again if :func:`can_start_again`. Any other is followed by *idle* batches: copies of one of its
    own, whose gradients the strategy replaces by zeros, as DDP's ``join()`` does.

    A step may change its batch, so that one is copied before its step. It is the last batch if the loader's end is
    known by then, from its length or because the fetcher reads ahead, and otherwise the first. After a resume there may
    be neither. The next epoch's pass then starts early, and lends its first batch.

    Args:
        loader: the ``CombinedLoader``.
        own_length: the number of batches that this rank declares.
        length: the largest number of batches that any rank declares; infinite if a rank declares none.
        rank: the global rank, for messages.

    Attributes:
        longest: asks the other ranks, if the loader may end early. Without it, the fetcher stops after ``length``.
        fetched: the batches of this pass, the padding included.
        ended_after: the number of batches in this pass that precede the padding; infinite until the loader has ended.
        repeats: whether the padding consists of the loader's own batches, and not of idle ones.
    """

    def __init__(self, loader: Any, own_length: float, length: float, rank: int) -> None:
        self._loader, self._length, self._rank = loader, length, rank
        self._own_length = own_length
        self.longest: LongestStream | None = None
        self.fetched, self.ended_after = 0, math.inf
        self.repeats = all(map(can_start_again, loader.flattened))
        self._spare: Batch | None = None  # what idle batches are copies of
        self._reads_ahead = False  # whether the fetcher asks for a batch before the previous one's step
        self._ahead: Batch | None = None  # that previous one
        self._early: Batch | None = None  # the first batch of the next pass

    @property
    def has_ended(self) -> bool:
        """Whether the loader has ended in this pass."""
        return self.ended_after < math.inf

    def continue_pass(self, fetcher: Any, has_ended: bool) -> None:
        """Take over the pass that Lightning has begun. If the saved one ``has_ended``, that is the next epoch's."""
        self.fetched = fetcher.fetched
        self._reads_ahead = self._length == math.inf and getattr(fetcher, "prefetch_batches", 0) > 0
        prefetched = next(iter(getattr(fetcher, "batches", ())), None)
        if prefetched:
            self._note(prefetched, self.fetched)
        if has_ended:
            self.ended_after, self._early = 0, copy_of(prefetched)

    def __len__(self) -> int:
        if self._length == math.inf:
            raise NotImplementedError  # Lightning's sign of a stream
        return int(self._length)

    def __iter__(self) -> PaddedLoader:
        if self.longest:
            self.longest.start_pass()
        if self._early is None:
            iter(self._loader)
        self.fetched, self.ended_after = 0, math.inf
        self._ahead = None
        return self

    def __next__(self) -> Batch:
        own = None
        if not self.has_ended:
            own, self._early = self._early or next(self._loader, None), None
        if self.longest and own:
            self.longest.count(self.fetched + 1)
        elif self.longest and not self.longest.reaches(self.fetched + 1):
            raise StopIteration
        if own:
            self._note(own, self.fetched + 1)
        data, _, index = own or self._padding()
        self.fetched += 1
        return data, self.fetched - 1, index

    def _note(self, batch: Batch, number: int) -> None:
        """Keep what idle steps may need of one of the loader's batches, whose number in this pass starts at 1."""
        if self.repeats:
            return
        self._ahead = batch if self._reads_ahead else None
        if self._spare is None or number == self._own_length < self._length:
            self._spare = batch
            with suppress(Exception):  # a batch that cannot be copied is an error only once an idle step needs it
                self._spare = copy_of(batch)

    def _padding(self) -> Batch:
        """Return the next batch after the loader's end."""
        self.ended_after = min(self.ended_after, self.fetched)
        if self.longest and self.fetched == MUCH_LONGER * self.ended_after > 0:
            warnings.warn(
                f"Rank {self._rank} has only {self.ended_after} of this epoch's {self.fetched} batches so far, and the "
                "epoch ends with the longest stream. If that one is endless, set Trainer(limit_train_batches=...).",
                stacklevel=1,
            )
        if self.repeats:
            return self._next_of_any_pass()
        if self._ahead:
            self._spare = copy_of(self._ahead)
            self._ahead = None
        if self._spare is None:
            self._early = self._next_of_any_pass()
            self._spare = copy_of(self._early)
        return copy_of(self._spare)

    def _next_of_any_pass(self) -> Batch:
        """Return the loader's next batch, for which it starts again if it has ended."""
        batch: Batch | None = next(self._loader, None) or next(iter(self._loader), None)
        if batch is None:
            raise no_batches(self._rank)
        return batch

    def reset(self) -> None:
        """End the loader's worker processes."""
        self._loader.reset()
