"""Detection of weights that a hook, a callback or ``load_state_dict()`` overwrites outside the optimizer."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any
from weakref import finalize, ref

import torch
from torch import Tensor
from torch.nn import Module

from lightning_slowmo.algorithms.base import Running
from lightning_slowmo.communication.buckets import local_tensor


class WeightOverwriteDetector:
    """Distinguishes overwritten weights, which reset the outer optimizer, from small edits such as clamping.

    Loaded weights always count as overwritten. Other changes are detected where hooks may make them: between a sync and
    the next batch, and between two epochs. A change is an overwrite if it moves the weights further than training did
    since the previous snapshot. Clamping and normalizing project onto a set that contained the weights then, so they
    never move them that far.

    Args:
        module: the model.

    Attributes:
        snapshots: sampled elements of each parameter, taken before hooks could change them.
        overwritten: the parameters that are known to be overwritten.
        swapped: the tensors that currently hold the averaged model, which detects their changes itself.
    """

    def __init__(self, module: Module) -> None:
        self.swapped: Sequence[Tensor] = ()
        self.reset()
        for part in module.modules():
            finalize(self, part.register_load_state_dict_pre_hook(LoadHook(self)).remove)

    def reset(self) -> None:
        """Accept the current weights as the result of training."""
        self.snapshots: dict[Tensor, Tensor] = {}
        self.previous: dict[Tensor, Tensor] = {}  # the samples at the previous check
        self.loaded, self.overwritten = set[Tensor](), set[Tensor]()

    def snapshot(self, parameters: Iterable[Tensor]) -> None:
        """Record samples of parameters before hooks may change them."""
        parameters = list(parameters)
        self.snapshots.update(zip(parameters, _samples(parameters), strict=True))

    def was_overwritten(self, runtime: Running, peek: bool = False) -> bool:
        """Return whether parameters of a runtime were overwritten. Call this before training continues.

        Args:
            runtime: the runtime whose parameters are checked.
            peek: whether to keep the evidence for the next call, because training does not continue yet.
        """
        parameters = runtime.trained_parameters()
        if not (self.snapshots or self.overwritten) and all(p in self.previous for p in parameters[-1:]):
            return False
        checked = [p for p in parameters if p in self.snapshots or p not in self.previous]
        now = _samples(checked)
        snapshots = [self.snapshots.get(p, x) for p, x in zip(checked, now, strict=True)]
        previous = [self.previous.get(p, x) for p, x in zip(checked, now, strict=True)]
        limit = 2 * _distances(snapshots, previous) + 1e-3 * _distances(now)
        limit[[p in self.loaded for p in checked]] = 0.0
        found = not self.overwritten.isdisjoint(parameters) or bool((_distances(now, snapshots) > limit).any())
        if not peek:
            self.previous.update(zip(checked, now, strict=True))
            for p in checked:
                self.snapshots.pop(p, None)
            self.overwritten.difference_update(parameters)
            self.loaded.difference_update(parameters)
        return found


class LoadHook:
    """A ``load_state_dict()`` pre-hook. It holds the detector weakly, and is inert in copies of the module."""

    def __init__(self, detector: WeightOverwriteDetector | None = None) -> None:
        self.detector = ref(detector) if detector else lambda: None

    def __call__(self, module: Module, *_: Any) -> None:
        """Take a snapshot of the module's parameters, and mark them as loaded."""
        if detector := self.detector():
            parameters = set(module.parameters(recurse=False)).difference(detector.swapped)
            detector.snapshot(parameters - detector.snapshots.keys())
            detector.loaded |= parameters

    def __reduce__(self) -> Any:
        return LoadHook, ()


def _samples(parameters: Iterable[Tensor]) -> list[Tensor]:
    """Return up to 32 elements of each parameter, copied to the CPU in one transfer."""
    samples = []
    for x in map(local_tensor, parameters):
        stride = x.numel() // 32 + 1
        if x.is_contiguous():
            samples.append(x.view(-1)[::stride])
        else:  # flattening a channels_last tensor would copy all of it
            samples.append(x.take(torch.arange(0, x.numel(), stride, device=x.device)))
    x = torch.cat([x.to(samples[0].device) for x in samples]) if samples else torch.zeros(0)
    return list(x.double().cpu().split([len(x) for x in samples]))


def _distances(tensors: Sequence[Tensor], others: Sequence[Tensor] | None = None) -> Tensor:
    """Return the Euclidean distance of each tensor from its counterpart in ``others``, or from zero."""
    x = torch.cat([torch.zeros(0).double(), *tensors])
    x = x if others is None else x - torch.cat([torch.zeros(0).double(), *others])
    owners = torch.tensor([index for index, tensor in enumerate(tensors) for _ in range(len(tensor))], dtype=torch.long)
    return x.new_zeros(len(tensors)).index_add_(0, owners, x.square()).sqrt()
