"""Lets the strategies of the Trainer and of Fabric load a checkpoint that only the first host has.

Patches the checkpoint connector's ``resume_start`` during each call of the Trainer. Every rank has resolved ``"last"``
on its own disk by then, and Lightning does not call the strategy on one that has found nothing. Also patches the
``broadcast`` of a sharded strategy while it loads, since Lightning would replace the path of a copy by rank 0's.
"""

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, override

import torch.distributed as dist
from torch.nn import Module
from torch.optim import Optimizer

from lightning_slowmo.checkpoints.locating import Located, is_on_disk, locating
from lightning_slowmo.checkpoints.saving import gather_in
from lightning_slowmo.communication.process_groups import TIMEOUT
from lightning_slowmo.strategies.lightning import typed_bases
from lightning_slowmo.strategies.lightning.lightning_patches import Patches
from lightning_slowmo.strategies.lightning.small_messages import SmallMessages


def located_by(
    strategy: Any, path: Any, io: Any, means_own: Callable[[str], bool] | None = None
) -> AbstractContextManager[Located]:
    """Collective: return the context of :func:`~lightning_slowmo.checkpoints.locating.locating` for a strategy."""
    has_processes = hasattr(strategy, "cluster_environment") and dist.is_initialized()  # simulated workers have none
    if not (has_processes and 1 < strategy.world_size == dist.get_world_size()):
        return nullcontext(Located(path))
    return locating(path, io, partial(_gather, strategy), strategy._timeout or TIMEOUT, means_own)


def located_by_fabric(strategy: Any, path: Any, state: Any) -> AbstractContextManager[Located]:
    """Return the context in which Fabric's DDP loads a state. That is a collective, except for ``load_raw``.

    Scripts also read files of single ranks or hosts with ``fabric.load``, such as random states or data. So another
    file name means another file, and a file that exists gives way only if a model or an optimizer is restored from it.
    """
    if isinstance(state, Module | Optimizer):
        return nullcontext(Located(path))
    restores = any(isinstance(entry, Module | Optimizer) for entry in (state or {}).values())

    def means_own(of_first: str) -> bool:
        if is_on_disk(path):
            return str(path) != of_first or not restores
        return os.path.basename(path) != os.path.basename(of_first)

    return located_by(strategy, path, strategy.checkpoint_io, means_own)


def _gather(strategy: Any, value: Any) -> list[Any]:
    rows = strategy._gather(value) if isinstance(strategy, SmallMessages) else None
    return rows or gather_in(None, value)


def keeping_own_path(strategy: Any) -> Patches:
    """Return a context in which a ModelParallelStrategy reads the path that this process gives it."""
    patches = Patches()
    patches.set(strategy, "broadcast", lambda path: path)
    return patches


class LoadsFromFirstHost(typed_bases.Strategy):
    """Lets all ranks of a Trainer load the checkpoint that rank 0 has chosen."""

    _located = Located(None)  # the checkpoint of this call of the Trainer

    @override
    def connect(self, model: Any) -> None:
        """Take the module at the start of each call of the Trainer."""
        super().connect(model)
        if connector := _connector_of(model):
            connector.resume_start = partial(self._resume_start, connector)

    def _resume_start(self, connector: Any, checkpoint_path: Any = None, weights_only: bool | None = None) -> None:
        """Collective: read rank 0's checkpoint, if it has one."""
        with located_by(self, checkpoint_path, self.checkpoint_io) as self._located:
            try:
                type(connector).resume_start(connector, self._located.path, weights_only=weights_only)
            finally:
                self._located = self._located._replace(received=None)

    @override
    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Read a checkpoint, or the copy that this host has received of it."""
        return super().load_checkpoint(self._located.received or checkpoint_path, *args, **kwargs)

    @override
    def teardown(self) -> None:
        """Restore the checkpoint connector."""
        if connector := _connector_of(self.lightning_module):
            vars(connector).pop("resume_start", None)
        super().teardown()


def _connector_of(module: Any) -> Any:
    """Return the checkpoint connector of a module's Trainer; None if it has no Trainer."""
    return getattr(getattr(module, "_trainer", None), "_checkpoint_connector", None)
