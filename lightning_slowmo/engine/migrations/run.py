"""What a migration knows of the run that resumes."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import trainable
from lightning_slowmo.runtime.base import Algorithm


@dataclass(frozen=True)
class Run:
    """One worker of the run that resumes.

    Attributes:
        algorithm: the configuration.
        optimizers: the inner optimizers, of which only the parameter groups are read.
        names: the name of each of their parameters.
        rank: the index of this worker.
        workers: the number of workers.
    """

    algorithm: Algorithm
    optimizers: Sequence[Optimizer]
    names: Mapping[Tensor, str]
    rank: int
    workers: int

    def groups(self, index: int, synced: Collection[str] | None = None) -> list[list[Tensor]]:
        """Return the parameters that are synced with an optimizer, by group: those that are named, or the trained."""
        if synced:
            held = (group["params"] for group in self.optimizers[index].param_groups)
            return [[p for p in group if self.names[p] in synced] for group in held]
        of_others = {
            id(p) for other in self.optimizers[:index] for group in other.param_groups for p in group["params"]
        }
        return trainable(self.optimizers[index], of_others)
