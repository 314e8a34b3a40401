"""The averaged model, which replaces a worker's local values during validation, checkpoints and after training."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from lightning_slowmo.communication.buckets import local_tensor, wait_for
from lightning_slowmo.communication.checksums import checksums
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.communication.workers import SyncError, Workers
from lightning_slowmo.engine._tensors.frozen import FrozenWeights
from lightning_slowmo.engine._tensors.names import listed
from lightning_slowmo.engine._tensors.state import (
    average_weight_copies,
    averaged_tensors,
    broadcast_if_different,
    differing_tensors,
    same_shape_tensors,
    train_mode_holders,
    weight_copies,
)
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.runtime._packed_state import copied
from lightning_slowmo.runtime.base import average
from lightning_slowmo.runtime.optimizer_probes import weight_copy_keys


def require_equal(workers: Workers, what: str, settings: Mapping[str, str], advice: str) -> None:
    """Collective: check that all workers have the same settings.

    Args:
        workers: the workers that train together.
        what: the subject of the error message.
        settings: this worker's settings, by name.
        advice: the fix that the error message suggests.

    Raises:
        SyncError: on all workers, if a setting differs.
    """
    gathered = workers.gather_objects(dict(settings))
    for name in dict.fromkeys(name for other in gathered for name in other):
        values = [other.get(name, "none") for other in gathered]
        if len(set(values)) > 1:
            rank = next(rank for rank, value in enumerate(values) if value != values[0])
            raise SyncError(
                f"{what} differs between workers: {name} is {values[0]} on rank 0 and {values[rank]} on rank {rank}. "
                f"{advice}"
            )


# compat/engine_aliases.py adds deprecated members.
class AveragedModel:
    """Swaps the average of the workers into the module, and the local values back in.

    Args:
        replica: this worker's state.

    Attributes:
        local_values: each swapped tensor with its local values; None while the module holds the local values.
    """

    def __init__(self, replica: Replica) -> None:
        self.replica, self.workers = replica, replica.workers
        self.local_values: list[tuple[Tensor, Tensor]] | None = None
        self._checksums = torch.zeros(0)  # of the swapped tensors, to detect edits while the average is loaded
        self._optimizer_managed = set[Tensor]()  # tensors that an optimizer's eval() may change
        self._train_modes: list[tuple[dict[str, Any], Any]] = []
        self._frozen: FrozenWeights | None = None  # sampled once the average was loaded
        self._warned_of_frozen = False
        self._sharded: list[Any] = [part for part in replica.module.modules() if hasattr(part, "reshard")]

    def reshard(self) -> None:
        """Let FSDP2 free its all-gathered parameters, which become stale when the shards change."""
        for part in self._sharded:
            part.reshard()

    @torch.no_grad()
    def enter(self, exact: Sequence[bool]) -> None:
        """Collective: save the local values and load the average.

        Args:
            exact: for each optimizer, whether to average without compression.
        """
        self.reshard()
        hidden = self.replica.constraints.hide_infinite()
        with self.workers.overhead(), self.replica.advising_offload():
            self._load_average(exact)
        self.replica.constraints.restore(hidden, self.local_values or ())
        self._checksums = checksums(t for t, _ in self.local_values or ())
        self._frozen = None if self._warned_of_frozen else FrozenWeights(self.replica.module)

    def _save_local_values(self, tensors: Iterable[Tensor]) -> None:
        offload = self.replica.offload
        self.local_values = [(t, copied(t, "cpu" if offload else t.device)) for t in dict.fromkeys(tensors)]

    def _load_average(self, exact: Sequence[bool]) -> None:
        """Apply the rules of :mod:`lightning_slowmo.engine._tensors.state`. Tensors whose shapes differ stay local."""
        module, runtimes = self.replica.module, self.replica.runtimes
        # Schedule-free optimizers switch their weights for evaluation, and back only with a rounding error.
        unequal = [
            runtime for runtime in runtimes if not runtime.parameters_identical or weight_copy_keys(runtime.optimizer)
        ]
        synced = {r: r.with_bases()[-1].trained_parameters() for r in unequal}  # a base also mixes the idle parameters
        trained = {p for parameters in synced.values() for p in parameters}
        aliases = (alias for alias, base in self.replica.aliases.bases.items() if base in trained)
        exclude = {*trained, *aliases, *self.replica.local_tensors().values()}
        others = same_shape_tensors(self.workers, module, exclude)
        changed = self._differing(others)
        self._optimizer_managed = {t for runtime in unequal for pair in weight_copies(runtime) for t in pair}
        self._train_modes = [(holder, holder["train_mode"]) for holder in train_mode_holders(unequal)]
        self._save_local_values((*trained, *changed, *self._optimizer_managed))
        for runtime in unequal:
            if differing_tensors(self.workers, synced[runtime]):
                if exact[runtimes.index(runtime)]:
                    runtime.mean()
                else:
                    runtime.load_eval_average()
            average_weight_copies(runtime)
        if self.workers.node:  # DDP uses the buffers of a worker's first process; shards differ by design
            broadcast_if_different(Workers(self.workers.node), [t for t in changed if not hasattr(t, "_local_tensor")])
        averaged = averaged_tensors(module)
        average(self.workers, [[t for t in changed if t in averaged]])
        broadcast_if_different(self.workers, [t for t in changed if t not in averaged])

    def _differing(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Collective: return the tensors that differ between processes. A shard is compared with its peers alone."""
        rows = wait_for(self.workers.gather_numbers(checksums(tensors).double()))
        peers = rows[self.workers._peer_rows(len(rows))]
        anywhere, between_peers = ((each != each[0]).any(0).tolist() for each in (rows, peers))
        return [t for i, t in enumerate(tensors) if (anywhere[i] if local_shard(t) is t else between_peers[i])]

    def local_optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return an optimizer's ``state_dict()`` with this worker's local values, even while the average is loaded."""
        local, state = {id(t): saved for t, saved in self.local_values or ()}, optimizer.state_dict()
        if self.local_values:
            for holder, mode in self._train_modes:
                for live, group in zip(optimizer.param_groups, state["param_groups"], strict=True):
                    group |= {"train_mode": mode} if live is holder else {}
        return tree_map_only(Tensor, lambda t: local.get(id(t), t), state)

    def leave(self) -> None:
        """Restore the local values, except in tensors that were overwritten since :meth:`enter`."""
        self.reshard()
        if self.local_values is None:
            return
        same = (checksums(t for t, _ in self.local_values) == self._checksums).tolist()
        edited = {t for (t, _), equal in zip(self.local_values, same, strict=True) if not equal}
        edited -= self._optimizer_managed
        changed = self._frozen.changed() if self._frozen else []
        for holder, mode in self._train_modes:
            holder["train_mode"] = mode
        for t, saved in self.local_values:
            if t not in edited:
                local_tensor(t).copy_(local_tensor(saved))
        self.replica.overwrites.overwritten |= {t for t in edited if isinstance(t, Parameter)}
        if changed:
            self._warn_of_frozen_weights(changed, edited)
        self.keep()

    def _warn_of_frozen_weights(self, changed: Sequence[str], edited: set[Tensor]) -> None:
        """Warn once if frozen weights keep a change while trained weights have returned to other, local values."""
        tensors = [t for t, _ in self.local_values or ()]
        restored = compress(tensors, (checksums(tensors) != self._checksums).tolist())
        if any(t.requires_grad and t not in edited for t in restored):
            self._warned_of_frozen = True
            warnings.warn(
                f"Frozen weights changed while the averaged model was loaded: {listed(changed)}. If an adapter was "
                "merged into them, unmerging it now would subtract this worker's local adapter and corrupt them. Merge "
                "and unmerge inside the same consensus(), for example by calling train() before it ends.",
                stacklevel=2,
            )

    def keep(self) -> None:
        """Discard the saved local values, so that the module keeps its current ones."""
        self.local_values = self._frozen = None
