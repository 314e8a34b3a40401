"""The averaged model, which replaces a worker's local values wherever the user's code can take the model out of a loop.

The loops decide when that is. :class:`AveragedModel` decides what is swapped, and what becomes of edits to it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from lightning_slowmo.communication.buckets import local_tensor, preserving, wait_for
from lightning_slowmo.communication.checksums import checksums
from lightning_slowmo.communication.equal_tensors import broadcast_if_different, differing_tensors
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.communication.workers import SyncError, Workers
from lightning_slowmo.engine.merged_adapters import MergedAdapters
from lightning_slowmo.engine.replica import Replica
from lightning_slowmo.engine.single_writer import save_replicas_from_lowest_rank
from lightning_slowmo.engine.tensors.common_values import keep_common_values
from lightning_slowmo.engine.tensors.frozen import FrozenWeights
from lightning_slowmo.engine.tensors.state import (
    average_weight_copies,
    batch_norm_statistics,
    same_shape_tensors,
    train_mode_holders,
    weight_copies,
)
from lightning_slowmo.runtime.base import Runtime, average
from lightning_slowmo.runtime.optimizer_probes import weight_copy_keys
from lightning_slowmo.runtime.packed_state import copied

FRAMEWORKS = {"lightning", "lightning_fabric", "pytorch_lightning", "lightning_slowmo", "torch", "transformers"}
"""The packages whose hooks are not the user's."""


def require_equal(workers: Workers, what: str, settings: Mapping[str, str], advice: str) -> None:
    """Collective: check that all workers have the same settings.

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


def has_users_hook(workers: Workers, owners: Iterable[Any], name: str) -> bool:
    """Collective: return whether any rank has a hook of this name that is no framework's, and so may read the model.

    An owner with ``_reads_weights = False`` does not count.
    """
    hooks = (getattr(owner, name, None) for owner in owners if getattr(owner, "_reads_weights", True))
    packages = {str(getattr(hook, "__module__", None)).partition(".")[0] for hook in hooks if hook}
    return any(workers.gather_objects(bool(packages - FRAMEWORKS)))


class AveragedModel:
    """Swaps the average of the workers into the module, and the local values back in.

    Attributes:
        local_values: each swapped tensor with its local values; None while the module holds the local values.
        mixed: while the average is loaded, the tensors that were averaged if they differed.
        is_switched: whether the loop has left the average, which stays loaded for now because the user has switched an
            optimizer to its evaluation weights. Restoring the local values would undo that.
        adapters: the layers that merge an adapter into their frozen weights.
    """

    def __init__(self, replica: Replica) -> None:
        self.replica, self.workers = replica, replica.workers
        self.local_values: list[tuple[Tensor, Tensor]] | None = None
        self._checksums = torch.zeros(0)  # of the swapped tensors, to detect edits while the average is loaded
        self._optimizer_managed = set[Tensor]()  # tensors that an optimizer's eval() may change
        self._train_modes: list[tuple[dict[str, Any], Any]] = []
        self._frozen: FrozenWeights | None = None  # sampled once the average was loaded
        self._trainable = set[Tensor]()  # the swapped tensors that were not frozen then
        self.mixed, self.is_switched = set[Tensor](), False
        self.adapters = MergedAdapters(replica.module)
        self._sharded: list[Any] = [part for part in replica.module.modules() if hasattr(part, "reshard")]
        if self.workers.size > 1:
            save_replicas_from_lowest_rank()

    def reshard(self) -> None:
        """Let FSDP2 free its all-gathered parameters, which become stale when the shards change."""
        for part in self._sharded:
            part.reshard()

    @torch.no_grad()
    def enter(self, averages: Sequence[Callable[[], None]] | None) -> None:
        """Collective: save the local values and load the average.

        Args:
            averages: for each runtime, its method that loads the average. None after the final average: nothing has
                been trained since, so all tensors take worker 0's values.
        """
        self.reshard()
        with self.adapters.unmerged():
            hidden = self.replica.constraints.hide_infinite()
            with self.workers.overhead(), self.replica.advising_offload():
                self._load_average(averages)
            self.replica.constraints.restore(hidden, self.local_values or ())
            self._checksums = checksums(t for t, _ in self.local_values or ())
            self._frozen = FrozenWeights(self.replica.module)
            self._trainable = {t for t, _ in self.local_values or () if t.requires_grad}

    def _save_local_values(self, tensors: Iterable[Tensor]) -> None:
        offload = self.replica.offload
        self.local_values = [(t, copied(t, "cpu" if offload else t.device)) for t in dict.fromkeys(tensors)]

    def _load_average(self, averages: Sequence[Callable[[], None]] | None) -> None:
        """Apply the rules of :mod:`lightning_slowmo.engine.tensors.state`. Tensors whose shapes differ stay local."""
        replica, module = self.replica, self.replica.module
        load = {} if averages is None else dict(zip(replica.runtimes, averages, strict=True))
        self.mixed = set() if averages is None else self._trained() | batch_norm_statistics(module)
        # Schedule-free optimizers switch their weights for evaluation, and back only with a rounding error.
        unequal = [r for r in load if r.synced and (not r.parameters_identical or weight_copy_keys(r.optimizer))]
        synced = [p for runtime in unequal for p in runtime.trained_parameters()]
        trained = self.mixed.intersection(synced)  # before the first sync, some may never have had a gradient
        aliases = (alias for alias, base in replica.aliases.bases.items() if base in trained)
        others = same_shape_tensors(self.workers, module, {*trained, *aliases, *replica.local_tensors().values()})
        changed = self._differing(others)
        self._optimizer_managed = {t for runtime in unequal for pair in weight_copies(runtime) for t in pair}
        self._train_modes = [(holder, holder["train_mode"]) for holder in train_mode_holders(unequal)]
        self._save_local_values((*trained, *changed, *self._optimizer_managed))
        with preserving(p for p in synced if p not in trained):
            for runtime in unequal:
                self._load_parameters(runtime, load[runtime])
                average_weight_copies(runtime)
        if self.workers.node:  # DDP uses the buffers of a worker's first process; shards differ by design
            broadcast_if_different(Workers(self.workers.node), [t for t in changed if not hasattr(t, "_local_tensor")])
        average(self.workers, [[t for t in changed if t in self.mixed]])
        copied_whole = [t for t in changed if t not in self.mixed]
        if averages is not None:
            self._take_buffers_of_active_worker([t for t in copied_whole if not isinstance(t, Parameter)])
        broadcast_if_different(self.workers, copied_whole)

    def _take_buffers_of_active_worker(self, buffers: Sequence[Tensor]) -> None:
        """Collective: if worker 0's buffers lag because it was idle, take those that a sync would take."""
        if buffers and not self.workers.node:  # a worker of several processes never counts as idle
            idle = self.workers.gather_from_peers(self.replica.was_idle)
            if source := idle.index(min(idle)):
                broadcast_if_different(self.workers, buffers, source)

    def _load_parameters(self, runtime: Runtime, load: Callable[[], None]) -> None:
        """Collective: load a runtime's average, and correct it where it contradicts the values of all workers."""
        parameters, saved = runtime.trained_parameters(), dict(self.local_values or ())
        if differing := set(differing_tensors(self.workers, parameters)):
            load()
        keep_common_values(self.workers, {p: saved[p] for p in parameters if p in saved}, differing)

    def _trained(self) -> set[Tensor]:
        """Collective: return the parameters that any worker has trained. Unlike a sync, this records nothing."""
        runtimes = self.replica.runtimes
        evidence = self.replica.trained.gather(runtimes)
        return evidence.unowned.union(self.replica.ownership.with_master_copies, *map(evidence.trained_by, runtimes))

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

    def values_after_leaving(self) -> dict[Tensor, Tensor]:
        """Return for each swapped tensor the values with which training continues; itself if it keeps its own."""
        kept = None if self._must_stay() else self._edited() | self._newly_frozen()
        return {t: t if kept is None or t in kept else saved for t, saved in self.local_values or ()}

    def _edited(self) -> set[Tensor]:
        """Return the swapped tensors that were overwritten since :meth:`enter`."""
        tensors = [t for t, _ in self.local_values or ()]
        same = (checksums(tensors) == self._checksums).tolist() if tensors else []
        return {t for t, equal in zip(tensors, same, strict=True) if not equal} - self._optimizer_managed

    def _newly_frozen(self) -> set[Tensor]:
        """Return the swapped tensors that were frozen for good since :meth:`enter`, and so keep the average."""
        return self.replica.freezing.rest_in_average(self.replica.runtimes, self._trainable - self._optimizer_managed)

    def _has_switched_to(self, train_mode: bool) -> bool:
        return any(holder["train_mode"] == train_mode != before for holder, before in self._train_modes)

    def _must_stay(self) -> bool:
        """Return whether the local values no longer fit the model or its optimizer.

        Frozen weights that have changed may contain the average, as after merging an adapter. And an optimizer that has
        returned to training mode cannot go on from its evaluation weights.
        """
        return self._has_switched_to(train_mode=True) or bool(self._frozen and self._frozen.changed())

    def leave(self, keep_switch: bool = False) -> None:
        """Restore the local values, except in tensors that were overwritten or frozen since :meth:`enter`.

        Args:
            keep_switch: whether that may wait, as for :attr:`is_switched`.
        """
        self.reshard()
        if self.local_values is None:
            return
        if keep_switch and self._has_switched_to(train_mode=False):
            self.is_switched = True
            return
        with self.adapters.unmerged():
            edited, frozen = self._edited(), self._newly_frozen()
            self.replica.overwrites.overwritten |= {t for t in edited if isinstance(t, Parameter)}
            if self._must_stay():
                self.adopt()
                return
            for holder, mode in self._train_modes:
                holder["train_mode"] = mode
            for t, saved in self.local_values:
                if t not in edited and t not in frozen:
                    local_tensor(t).copy_(local_tensor(saved))
        if frozen:
            self.adopt()
        else:
            self.keep()

    def end_switch(self) -> None:
        """Restore the local values now, if that has had to wait."""
        if self.is_switched:
            self.leave()

    @contextmanager
    def keeping_switch(self) -> Iterator[None]:
        """End a switch for a context that loads the average again, and then bring the evaluation weights back."""
        is_kept = self.is_switched and self._has_switched_to(train_mode=False)
        shown = [(p, copied(p, p.device)) for p in self._optimizer_managed if is_kept and isinstance(p, Parameter)]
        modes = [(holder, holder["train_mode"]) for holder, _ in self._train_modes if is_kept]
        self.end_switch()
        yield
        for p, values in shown:
            local_tensor(p).copy_(local_tensor(values))
        for holder, mode in modes:
            holder["train_mode"] = mode

    def adopt(self) -> None:
        """Let training continue from the average. Like a sync, and unlike an edit, that keeps the slow state."""
        self.keep()
        self.replica.overwrites.after_update()

    def keep(self) -> None:
        """Discard the saved local values, so that the module keeps its current ones."""
        self.local_values, self._frozen, self.mixed, self.is_switched = None, None, set(), False
        self._trainable = set()
