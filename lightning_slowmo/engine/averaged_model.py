"""The model that the workers agree on, in the place of each worker's own: for validation, checkpoints and the end."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from lightning_slowmo.algorithms.base import Running, average
from lightning_slowmo.algorithms.optimizer_probes import weight_copy_keys
from lightning_slowmo.communication.buckets import checksums, local_tensor, trainable
from lightning_slowmo.communication.workers import SyncError, Workers
from lightning_slowmo.engine.state import (
    average_weight_copies,
    averaged_tensors,
    broadcast_if_different,
    differing_tensors,
    modes,
    shared_tensors,
    weight_copies,
)


def require_equal(workers: Workers, what: str, own: Mapping[str, str], advice: str) -> None:
    """Make sure that all workers have the same settings.

    Args:
        workers: who takes part.
        what: the settings, for the message.
        own: this worker's, by name.
        advice: what the user can do about a difference.

    Raises:
        SyncError: on all workers, if one differs.
    """
    told = workers.gather_objects(dict(own))
    for name in dict.fromkeys(name for other in told for name in other):
        each = [other.get(name, "none") for other in told]
        if len(set(each)) > 1:
            rank = next(rank for rank, value in enumerate(each) if value != each[0])
            raise SyncError(
                f"{what} differs between workers: {name} is {each[0]} on rank 0 and {each[rank]} on rank {rank}. "
                f"{advice}"
            )


class AveragedModel:
    """Swaps the workers' mean in and out.

    Args:
        module: the model.
        workers: who takes part.
        algorithms: that run on its optimizers.
    """

    def __init__(self, module: Module, workers: Workers, algorithms: Sequence[Running]) -> None:
        self.module, self.workers, self.algorithms = module, workers, algorithms
        self.local_values: list[tuple[Tensor, Tensor]] | None = None
        self._shown, self._followed = torch.zeros(0), set[Tensor]()
        self._modes: list[tuple[dict[str, Any], Any]] = []
        self._gathering: list[Any] = [part for part in module.modules() if hasattr(part, "reshard")]

    def reshard(self) -> None:
        """Let FSDP2 drop the parameters that it has gathered, before their shards change."""
        for part in self._gathering:
            part.reshard()

    @torch.no_grad()
    def enter(self, exact: Sequence[bool]) -> None:
        """Let the module hold the mean, and keep this worker's own values. All workers must call this.

        :mod:`lightning_slowmo.engine.state` has the rules. Tensors whose shapes differ stay each worker's own.

        Args:
            exact: for each algorithm, whether to take the mean to the last digit, and not in few bytes.
        """
        self.reshard()
        # Schedule-free optimizers change their weights for an evaluation, and back with an error.
        apart = [runtime for runtime in self.algorithms if not runtime.equal or weight_copy_keys(runtime.optimizer)]
        moved = {p for runtime in apart for group in trainable(runtime.optimizer) for p in group}
        others = self.alike(moved)
        rows = self.workers.gather_numbers(checksums(others).double())()
        changing = [t for t, differs in zip(others, (rows != rows[0]).any(0).tolist(), strict=True) if differs]
        followed = [t for runtime in apart for pair in weight_copies(runtime) for t in pair]
        self.local_values = [(t, t.detach().clone()) for t in dict.fromkeys((*moved, *changing, *followed))]
        self._followed, self._modes = set(followed), [(of, of["train_mode"]) for of in modes(apart)]
        for runtime in apart:
            if differing_tensors(self.workers, [p for group in trainable(runtime.optimizer) for p in group]):
                runtime.mean() if exact[self.algorithms.index(runtime)] else runtime.load_eval_average()
            average_weight_copies(runtime)
        if self.workers.node:  # DDP goes on with the buffers of a node's first process; shards are no buffers
            broadcast_if_different(Workers(self.workers.node), [t for t in changing if not hasattr(t, "_local_tensor")])
        means = averaged_tensors(self.module)
        average(self.workers, [[t for t in changing if t in means]])
        broadcast_if_different(self.workers, [t for t in changing if t not in means])
        self._shown = checksums(t for t, _ in self.local_values)

    def alike(self, moved: set[Tensor]) -> list[Tensor]:
        """The shared tensors that have the same shape on all workers, and are not among those that have moved."""
        tensors = {name: t for name, t in shared_tensors(self.module).items() if t not in moved}
        own = {name: f"{list(t.shape)} {t.dtype}" for name, t in tensors.items()}
        told = self.workers.gather_objects(own)
        return [t for name, t in tensors.items() if all(row.get(name) == own[name] for row in told)]

    def local_optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return the state of an optimizer as this worker has it, also while the mean is shown."""
        own, state = {id(t): kept for t, kept in self.local_values or ()}, optimizer.state_dict()
        for of, mode in self._modes if self.local_values else ():
            for live, group in zip(optimizer.param_groups, state["param_groups"], strict=True):
                group |= {"train_mode": mode} if live is of else {}
        return tree_map_only(Tensor, lambda t: own.get(id(t), t), state)

    @torch.no_grad()
    def leave(self) -> set[Tensor]:
        """Put this worker's own values back, but for tensors that somebody has changed since :meth:`enter`.

        Returns:
            The parameters that somebody has changed.
        """
        self.reshard()
        if self.local_values is None:
            return set()
        same = (checksums(t for t, _ in self.local_values) == self._shown).tolist()
        changed = {
            t for (t, _), unchanged in zip(self.local_values, same, strict=True) if not unchanged
        } - self._followed
        for of, mode in self._modes:
            of["train_mode"] = mode
        for t, own in self.local_values:
            if t not in changed:
                local_tensor(t).copy_(local_tensor(own))
        self.local_values = None
        return {t for t in changed if isinstance(t, Parameter)}
