"""Gives a custom DataModule the number of simulated workers when it reads ``trainer.world_size``.

Simulated workers take turns at one loader, in a Trainer of one process. A DataModule that divides its batch size by the
world size must see the number of workers; one that shards its samples by rank must see 1. Throwaway copies of the
DataModule show which kind it is.

Patches the DataModule's ``setup`` and ``trainer``.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

from lightning.pytorch.utilities.seed import isolate_rng
from torch.utils._pytree import tree_leaves

SIZES = ("world_size", "num_devices")
RANKS = ("global_rank", "local_rank")


class _TrainerView:
    """A Trainer with another world size. It records whether a rank has been read."""

    def __init__(self, trainer: Any, world_size: Callable[[], int]) -> None:
        vars(self).update(_trainer=trainer, _world_size=world_size, rank_was_read=False)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # while it is copied
            raise AttributeError(name)
        vars(self)["rank_was_read"] |= name in RANKS
        return self._world_size() if name in SIZES else getattr(self._trainer, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._trainer, name, value)


def simulate_world_size(data: Any, workers: int, make_data: Callable[[], Any]) -> None:
    """Make a custom DataModule size its batches as on processes.

    Args:
        data: the DataModule.
        workers: the number of simulated workers.
        make_data: a function that builds another instance of the DataModule.
    """
    if type(data).__module__.startswith("recipes."):
        return
    setup, size_for = data.setup, cache(partial(_world_size, make_data, workers))

    def setup_with_view(stage: str | None = None) -> None:
        if data.trainer is not None and not isinstance(data.trainer, _TrainerView):
            data.trainer = _TrainerView(data.trainer, partial(size_for, data.trainer))
        setup(stage=stage)

    data.setup = setup_with_view


def _world_size(make_data: Callable[[], Any], workers: int, trainer: Any) -> int:
    """Return the world size with which a DataModule's loader serves all simulated workers.

    Raises:
        ValueError: if there is none.
    """

    def batch_sizes(view: _TrainerView) -> list[int | None]:
        with isolate_rng():
            data = make_data()
            data.trainer = view
            data.prepare_data()
            data.setup(stage="fit")
            loaders = tree_leaves(data.train_dataloader())
        return [getattr(getattr(loader, "batch_sampler", loader), "batch_size", None) for loader in loaders]

    view = _TrainerView(trainer, lambda: workers)
    on_processes = batch_sizes(view)
    if None in on_processes and not view.rank_was_read:
        return workers
    if on_processes == batch_sizes(_TrainerView(trainer, lambda: 1)):
        return 1
    if view.rank_was_read:
        raise ValueError(
            "The DataModule both divides its batch size by trainer.world_size and reads its rank, which simulated "
            "workers cannot reproduce. Leave the sharding to Lightning, keep the batch size fixed, or use processes."
        )
    return workers
