"""LoRA layers that add their adapter to a frozen weight in ``eval()``, and subtract it in ``train()``."""

from collections.abc import Iterator
from contextlib import contextmanager

from torch.nn import Module, ModuleList

from lightning_slowmo.engine.tensors.frozen import FrozenWeights


class MergedAdapters:
    """Lets an adapter change only while it is unmerged, so that its layer subtracts what it has added.

    Attributes:
        layers: the layers that are known to merge. They may be merged in training mode too, because Lightning ends a
            validation by setting the flags, without a call of ``train()``.
    """

    def __init__(self, module: Module) -> None:
        self._module = module
        self.layers: list[Module] = []

    @contextmanager
    def unmerged(self) -> Iterator[None]:
        """Put the layers that may be merged into training mode for the duration of this context."""
        evaluating = [part for part in self._module.modules() if not part.training and _may_merge(part)]
        layers = [*dict.fromkeys([*self.layers, *evaluating])]
        modes = {part: part.training for layer in layers for part in layer.modules()}
        frozen = FrozenWeights(ModuleList(layers))
        for layer in layers:
            layer.train()
        if frozen.changed():
            self.layers = layers
        try:
            yield
        finally:
            for layer in evaluating:
                layer.train(False)
            for part, mode in modes.items():
                part.training = mode


def _may_merge(layer: Module) -> bool:
    """Return whether a layer has a ``train()`` of its own, none inside it has, and it is partly frozen."""
    if type(layer).train is Module.train or sum(type(part).train is not Module.train for part in layer.modules()) > 1:
        return False
    return len({p.requires_grad for p in layer.parameters()}) == 2
