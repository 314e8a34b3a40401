"""Lets the strategies of the Trainer and of Fabric load a checkpoint that only the first host has.

Patches the checkpoint connector's ``resume_start`` during each call of the Trainer. Every rank has resolved ``"last"``
on its own disk by then, and Lightning does not call the strategy on one that has found nothing. Also patches the
``broadcast`` of a sharded strategy while it loads, since Lightning would replace the path of a copy by rank 0's.
"""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from traceback import walk_stack
from typing import Any, override

import torch.distributed as dist
from lightning.fabric import Fabric
from torch.nn import Module
from torch.optim import Optimizer

from lightning_slowmo.attributes import temporarily
from lightning_slowmo.checkpoints.locating import Located, locate
from lightning_slowmo.checkpoints.saving import gather_in
from lightning_slowmo.communication.process_groups import TIMEOUT
from lightning_slowmo.runtime.signatures import signature
from lightning_slowmo.strategies.lightning import typed_bases
from lightning_slowmo.strategies.lightning.lightning_patches import Patches
from lightning_slowmo.strategies.lightning.small_messages import SmallMessages


@contextmanager
def located_by(strategy: Any, path: Any, io: Any, keeps_own: bool, settings: dict[str, str]) -> Iterator[Located]:
    """Collective: yield the result of :func:`~lightning_slowmo.checkpoints.locating.locate` for a strategy."""
    with ExitStack() as stack:
        gather, timeout = partial(_gather, strategy), getattr(strategy, "_timeout", None) or TIMEOUT
        yield locate(path, io, gather, timeout, stack, keeps_own, settings) if _has_peers(strategy) else Located(path)


def located_by_fabric(strategy: Any, path: Any, state: Any) -> AbstractContextManager[Located]:
    """Return the context of a load under Fabric's DDP: a collective if ``Fabric.load`` restores a model or optimizer.

    Any other load may read a rank's own data, and one rank alone may call the strategy or ``load_raw``.
    """
    restores = isinstance(state, dict) and any(isinstance(entry, Module | Optimizer) for entry in state.values())
    if restores and any(frame.f_code is Fabric.load.__code__ for frame, _ in walk_stack(None)):
        return located_by(strategy, path, strategy.checkpoint_io, keeps_own=True, settings={})
    return nullcontext(Located(path))


def _has_peers(strategy: Any) -> bool:
    has_processes = hasattr(strategy, "cluster_environment") and dist.is_initialized()  # simulated workers have none
    return has_processes and 1 < strategy.world_size == dist.get_world_size()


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
    _lacks_hpc_file = False

    @override
    def connect(self, model: Any) -> None:
        """Take the module at the start of each call of the Trainer."""
        super().connect(model)
        if connector := _connector_of(model):
            connector.resume_start = partial(self._resume_start, connector)

    def _resume_start(self, connector: Any, checkpoint_path: Any = None, weights_only: bool | None = None) -> None:
        """Collective: read rank 0's checkpoint, if it has one."""
        in_cli = any(frame.f_code.co_name == "_run_subcommand" for frame, _ in walk_stack(None))  # unless spawned
        may_have_read = checkpoint_path and (in_cli or "_instantiator" in self.lightning_module.hparams)
        settings = _settings_of(self.lightning_module) if may_have_read and not connector.trainer.global_step else {}
        with located_by(self, checkpoint_path, self.checkpoint_io, keeps_own=False, settings=settings) as self._located:
            try:
                type(connector).resume_start(connector, self._located.path, weights_only=weights_only)
            finally:
                self._located = self._located._replace(received=None)

    @override
    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Read a checkpoint, or the copy that this host has received of it."""
        return super().load_checkpoint(self._located.received or checkpoint_path, *args, **kwargs)

    @override
    def on_exception(self, exception: BaseException) -> None:
        """Join the other ranks if ``"hpc"`` has found no file. Lightning raises before it connects, so they wait."""
        if isinstance(exception, ValueError) and "no HPC checkpoint was found" in str(exception):
            with temporarily(self, _lacks_hpc_file=True):
                self.setup_environment()
        super().on_exception(exception)

    def _require_hpc_file_on_all(self) -> None:
        """Collective, once the ranks are connected: raise FileNotFoundError if only some have found that file."""
        if _has_peers(self) and any(lacks := _gather(self, self._lacks_hpc_file)) and not all(lacks):
            raise FileNotFoundError(f'Rank {lacks.index(True)} has no "hpc" checkpoint. Copy the file to its host.')

    @override
    def teardown(self) -> None:
        """Restore the checkpoint connector."""
        if connector := _connector_of(self.lightning_module):
            vars(connector).pop("resume_start", None)
        super().teardown()


def _settings_of(module: Any) -> dict[str, str]:
    """Return the hyperparameters that LightningCLI reads from a checkpoint, except paths that this host was given."""
    defaults = {name: str(each.default) for name, each in signature(type(module)).parameters.items()}
    return {
        name: repr(value)
        for name, value in module.hparams_initial.items()
        if isinstance(value, str | int | float | list | dict | None)
        and not (isinstance(value, str) and os.sep in value and value != defaults.get(name))
    }


def _connector_of(module: Any) -> Any:
    """Return the checkpoint connector of a module's Trainer; None if it has no Trainer."""
    return getattr(getattr(module, "_trainer", None), "_checkpoint_connector", None)
