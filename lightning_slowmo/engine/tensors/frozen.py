"""Detection of frozen weights that change while the averaged model is loaded, as when LoRA layers merge in eval()."""

import torch
from torch import Tensor
from torch.nn import Module

from lightning_slowmo.communication.checksums import launch_numbers
from lightning_slowmo.communication.packed_weights import is_quantized, stored_parts
from lightning_slowmo.runtime.tensor_names import by_name

SAMPLE = 1024
"""The approximate number of elements that are watched in a large tensor."""


class FrozenWeights:
    """A sample of a module's frozen parameters. Unlike a checksum, it tells a change from a rounding error."""

    def __init__(self, module: Module) -> None:
        self._module = module
        self._samples = self._sample()

    def _sample(self) -> dict[str, Tensor]:
        samples = {}
        for name, p in by_name(self._module.named_parameters()).items():
            if not p.requires_grad and p.layout is torch.strided and not p.is_meta:
                x = max(stored_parts(p), key=Tensor.numel).flatten()
                samples[name] = x[:: len(x) // SAMPLE | 1].clone()
        return samples

    def changed(self) -> list[str]:
        """Return the names of the parameters that have changed by more than merging and unmerging an adapter does."""
        moved = {}
        for name, now in self._sample().items():
            before = self._samples.get(name)
            if before is not None and before.shape == now.shape:
                rounding = 0.0 if is_quantized(now) else max(torch.finfo(now.dtype).eps / 2, 1e-5)
                before = before.to(now.device).float()
                moved[name] = (now.float() - before).norm() > rounding * before.norm()
        wait = launch_numbers([*moved.values()])
        return [name for name, has_moved in zip(moved, wait(), strict=True) if has_moved]
