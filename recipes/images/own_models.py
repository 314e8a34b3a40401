"""Evaluates the models that gossiping workers have themselves, which the papers on gossip report."""

from collections.abc import Sequence

import lightning as L
import torch
from torch import Tensor, nn

from lightning_slowmo.engine.membership.gossip import gossips


class OwnModels:
    """The weights and batch-norm statistics of this process's workers, where they differ from the averaged model's.

    Each test image goes to one worker's model. That estimates the workers' mean accuracy in a single pass.
    """

    def __init__(self) -> None:
        self._tensors: list[dict[str, Tensor]] = []
        self._turn = 0

    def __bool__(self) -> bool:
        """Whether there are any, as after a fit with gossip."""
        return bool(self._tensors)

    def read(self, module: L.LightningModule) -> None:
        """Keep the local values that the averaged model has displaced, if the workers gossip."""
        engines = [engine for engine in getattr(module.trainer.strategy, "engines", ()) if gossips(engine.replica)]
        names: dict[Tensor, str] = {t: name for name, t in (*module.named_parameters(), *module.named_buffers())}
        local_values = (engine.averaged_model.local_values or () for engine in engines)
        self._tensors = [{names[t]: own for t, own in pairs if t in names} for pairs in local_values]

    def release(self) -> None:
        """Drop the values, which take a model's memory per worker."""
        self._tensors, self._turn = [], 0

    def logits(self, module: nn.Module, views: Sequence[Tensor]) -> Tensor:
        """Return the mean logits over the views of a batch, whose images are divided among the workers."""
        parts = []
        for shares in zip(*(view.tensor_split(len(self._tensors)) for view in views), strict=True):
            if len(shares[0]):  # a small batch has no image for some workers, whose turn comes in the next one
                own = {name: t.to(shares[0].device) for name, t in self._tensors[self._turn].items()}
                parts.append(torch.stack([torch.func.functional_call(module, own, x) for x in shares]).mean(0))
                self._turn = (self._turn + 1) % len(self._tensors)
        return torch.cat(parts)
