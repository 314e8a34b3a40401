"""Detection of weights that are overwritten outside the optimizer: by a hook, a callback or ``load_state_dict()``."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import gcd
from typing import Any
from weakref import finalize, ref

import torch
from torch import Tensor
from torch.jit import ScriptModule
from torch.nn import Module
from torch.nn.modules.conv import _ConvNd

from lightning_slowmo.communication.buckets import local_tensor

MAX_SAMPLE = 4096
"""The number of elements that are watched in a large parameter."""


class WeightOverwriteDetector:
    """Distinguishes overwritten weights, which reset the outer optimizer, from small edits such as clamping.

    *Updates* are the steps of the optimizers and the engine's syncs and outer steps. A sample of the weights is taken
    right before and after each update, and any change between two updates is an *edit*. Weights that are swapped for a
    forward pass and restored before the step are therefore not edited. A parameter is overwritten if an edit

    * moves an element more than twice as far as the updates of this or the previous period have moved any element,
      which clamping and normalizing do not, or
    * comes from ``load_state_dict()``, or
    * restores the values from before an outer step, which is thereby lost. A parameter that has not been updated
      since the previous outer step is exempt: a projection also returns it to where it was.

    The samples stay on the device until :meth:`evaluate`, so the host does not wait for a GPU in each step.

    Args:
        module: the model.

    Attributes:
        overwritten: the parameters that are known to be overwritten.
        reverted: the parameters among them of which an edit has undone an outer step.
        loaded: the parameters that ``load_state_dict()`` has written since the last evaluation.
        swapped: the tensors that currently hold the averaged model, which detects their changes itself.
    """

    def __init__(self, module: Module) -> None:
        self.swapped: Sequence[Tensor] = ()
        convolutions = (part for part in module.modules() if isinstance(part, _ConvNd))
        self._of_convolutions = {p for part in convolutions for p in part.parameters(recurse=False)}
        self.reset(())
        for part in module.modules():
            if not isinstance(part, ScriptModule):  # it takes no hooks, so its parent's hook covers it
                finalize(self, part.register_load_state_dict_pre_hook(LoadHook(self)).remove)

    def reset(self, parameters: Iterable[Tensor]) -> None:
        """Watch these parameters, and accept their current values as the result of training."""
        self.loaded, self.overwritten, self.reverted = set[Tensor](), set[Tensor](), set[Tensor]()
        self._watch([p for p in parameters if local_tensor(p).numel()])

    def _watch(self, parameters: list[Tensor]) -> None:
        self._parameters, self._addresses = parameters, self._current_addresses(parameters)
        self._layouts = [(x.shape, x.stride(), x.device) for x in map(local_tensor, parameters)]
        self._views = self._sample_views()
        self._after = self._read() if parameters else torch.zeros(0)
        self._before: Tensor | None = None
        self._outer_step: tuple[Tensor, Tensor] | None = None  # the sample before it, and its relevant change
        self._edits, self._path, self._previous_path = (torch.zeros_like(self._after) for _ in range(3))
        self._trained = torch.zeros_like(self._after)  # like _path, but since the last outer step and without it
        lengths = torch.tensor([len(view) for view in self._views], dtype=torch.long)
        self._owners = torch.repeat_interleave(lengths).to(self._after.device)
        self._reverted = torch.zeros(len(parameters), dtype=torch.bool, device=self._after.device)

    def before_update(self) -> None:
        """Record the edits since the last update. Further calls do nothing until :meth:`after_update`."""
        if self._before is None and self._parameters:
            now = self._before = self._sample()
            torch.maximum(self._edits, (now - self._after).abs_(), out=self._edits)
            if self._outer_step is not None:
                previous, written = self._outer_step
                restored = self._per_parameter((now != previous).float()) == 0
                self._reverted |= restored & (self._per_parameter((written * previous).abs_()) > 0)
                self._outer_step = None

    def after_update(self, outer_step: bool = False) -> None:
        """Record the update that has just been made.

        Args:
            outer_step: whether it was a deferred outer step, which a later edit might undo.
        """
        if self._parameters:
            previous, self._after = self._after, self._sample()
            distance = (self._after - (previous if self._before is None else self._before)).abs_()
            self._outer_step = (previous, distance * self._trained.sign()) if outer_step else None
            self._trained.zero_() if outer_step else self._trained.add_(distance)
            self._path += distance
            self._before = None

    def evaluate(self) -> None:
        """Add the parameters that the recorded edits have overwritten to :attr:`overwritten`."""
        if self._parameters:
            samples = self._edits, torch.fmax(self._path, self._previous_path), self._after.abs()
            rows = torch.stack([*map(self._per_parameter, samples), self._reverted.float()]).T.tolist()
            for p, (edit, path, size, reverted) in zip(self._parameters, rows, strict=True):
                if reverted or edit > (0.0 if p in self.loaded else 2 * path + 1e-3 * size):
                    self.overwritten.add(p)
                    self.reverted.update([p] if reverted else [])
            self._edits.zero_()
            self._reverted.zero_()
        self.loaded.clear()

    def next_period(self) -> None:
        """Start a period: updates from before the one that has just ended no longer count."""
        self._previous_path, self._path = self._path, torch.zeros_like(self._path)

    def watch(self, parameters: Iterable[Tensor]) -> None:
        """Also watch those of the parameters that are new. Call this right after :meth:`evaluate`."""
        watched = set(map(id, self._parameters))
        if new := [p for p in parameters if id(p) not in watched and local_tensor(p).numel()]:
            self.loaded.difference_update(new)
            self._watch([*self._parameters, *new])

    @staticmethod
    def _current_addresses(parameters: Sequence[Tensor]) -> list[int]:
        return [getattr(p, "_local_tensor", p).data_ptr() for p in parameters]

    def _sample_views(self) -> list[Tensor]:
        return [_sample_view(local_tensor(p), p in self._of_convolutions) for p in self._parameters]

    def _sample(self) -> Tensor:
        """Return the watched elements, also if ``p.data`` was assigned."""
        if (addresses := self._current_addresses(self._parameters)) != self._addresses:
            tensors = [local_tensor(p) for p in self._parameters]
            if [(x.shape, x.stride(), x.device) for x in tensors] == self._layouts:
                self._views, self._addresses = self._sample_views(), addresses
            else:  # the samples would be of other elements
                self._watch(self._parameters)
        return self._read()

    def _read(self) -> Tensor:
        if len({device for _, _, device in self._layouts}) > 1:
            return torch.cat([view.to(self._views[0].device) for view in self._views]).float()
        return torch.cat(self._views).float()

    def _per_parameter(self, sample: Tensor) -> Tensor:
        """Return each parameter's largest finite element of a non-negative sample."""
        zeros = sample.new_zeros(len(self._parameters))
        return zeros.scatter_reduce_(0, self._owners, sample.nan_to_num(0.0, 0.0), "amax")


class LoadHook:
    """A ``load_state_dict()`` pre-hook. It holds the detector weakly, and is inert in copies of the module."""

    def __init__(self, detector: WeightOverwriteDetector | None = None) -> None:
        self.detector = ref(detector) if detector else lambda: None

    def __call__(self, module: Module, *_: Any) -> None:
        """Mark the module's parameters as loaded."""
        if detector := self.detector():
            scripted = (p for child in module.children() if isinstance(child, ScriptModule) for p in child.parameters())
            detector.loaded |= {*module.parameters(recurse=False), *scripted}.difference(detector.swapped)

    def __reduce__(self) -> Any:
        return LoadHook, ()


def _sample_view(x: Tensor, is_convolution: bool) -> Tensor:
    """Return a strided view that crosses every row and column of a matrix, up to :data:`MAX_SAMPLE` of them.

    It thus sees a single neuron that is reinitialized. A large convolution counts as the matrix of its kernels'
    centres, because each sampled element costs a cache miss in every step.
    """
    kernel = x[0, 0].numel() if is_convolution and x.dim() > 2 and x.numel() > MAX_SAMPLE and x.is_contiguous() else 1
    rows, numel = len(x) if x.dim() else 1, x.numel() // kernel
    columns = numel // rows
    stride = numel // min(max(rows, columns), MAX_SAMPLE)
    while gcd(stride, columns) > 1:
        stride -= 1
    return x.as_strided([(numel - 1) // stride + 1], [stride * kernel], x.storage_offset() + kernel // 2)
