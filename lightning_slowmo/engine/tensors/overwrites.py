"""Detection of weights that are overwritten outside the optimizer: by a hook, a callback or ``load_state_dict()``."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from math import gcd, inf
from typing import Any, Literal, cast

import numpy as np
import torch
from torch import Tensor
from torch.nn import Embedding, EmbeddingBag, Module, Parameter
from torch.nn.modules.conv import _ConvNd

from lightning_slowmo.attributes import temporarily
from lightning_slowmo.communication.buckets import fetched, local_tensor

MAX_SAMPLE = 4096
"""The number of elements that are watched in a large parameter."""

MAX_PENDING, MAX_PENDING_NUMEL = 64, 2**21
"""How many samples, and how many elements in all, are collected before their differences are taken in one batch."""

Sample = Tensor | bytes
"""The watched elements. For float32 on a CPU they are bytes, which take a third of the time to copy and compare."""


class WeightOverwriteDetector:
    """Distinguishes overwritten weights, which reset the outer optimizer, from small edits such as clamping.

    *Updates* are the steps of the optimizers and the engine's syncs and outer steps. A sample of the weights is taken
    right before and after each update, and any change between two updates is an *edit*. Weights that are swapped for a
    forward pass and restored before the step are therefore not edited. A parameter is overwritten if an edit

    * moves an element more than twice as far as this or the previous period has moved any element, and more than half
      as far as the period's other edits together. Clamping does not, nor does an edit that recurs in every period, nor
      the renormalization of an embedding table with ``max_norm``;
    * changes nearly all trained elements of the model, as ``load_state_dict()`` does, after a period in which
      few were edited; or
    * restores the values from before an outer step, which is thereby lost. A parameter that has not changed since the
      previous outer step is exempt: a projection also returns it to where it was.

    A step costs two concatenations. The samples stay on the device, and only :meth:`evaluate` waits for a GPU.

    Attributes:
        overwritten: the parameters that are known to be overwritten.
        reverted: the parameters among them of which an edit has undone an outer step. Once there is one, the engine
            applies outer steps before the user's hooks can copy the weights.
        _compares_early: whether samples are compared before each update, for three more launches. Unless there was an
            edit, :meth:`evaluate` then waits for that comparison, and not for the update that is queued behind it.
    """

    def __init__(self, module: Module) -> None:
        convolutions = (part for part in module.modules() if isinstance(part, _ConvNd))
        self._of_convolutions = {p for part in convolutions for p in part.parameters(recurse=False)}
        tables = (part for part in module.modules() if isinstance(part, Embedding | EmbeddingBag))
        self._renormalized = {table.weight for table in tables if table.max_norm is not None}
        self._may_be_edited = True
        self._merges_updates = False
        self._merged_outer_step = False
        self._compares_early = False
        self.reset(())

    @property
    def watching(self) -> bool:
        """Whether any parameter is watched."""
        return bool(self._parameters)

    def reset(self, parameters: Iterable[Tensor]) -> None:
        """Watch these parameters, and accept their current values as the result of training."""
        self.overwritten, self.reverted = set[Tensor](), set[Tensor]()
        self._watch([p for p in parameters if local_tensor(p).numel()])

    def _watch(self, parameters: list[Tensor]) -> None:
        self._parameters = parameters
        self._indices = {id(p): index for index, p in enumerate(parameters)}
        self._layouts = [(x.shape, x.stride(), x.device, x.dtype) for x in map(local_tensor, parameters)]
        lengths = torch.tensor([len(view) for view in self._locate()], dtype=torch.long)
        self._owners = torch.repeat_interleave(lengths).to(self._layouts[0][2] if parameters else "cpu")
        self._most_pending = min(MAX_PENDING, MAX_PENDING_NUMEL // max(1, len(self._owners)))
        self._after = self._after_outer_step = self._read()
        self._pending = [self._after]  # alternately after an update and before the next
        self._parts: dict[str, dict[int, Tensor]] = {}  # the samples around partial updates, by parameter
        self._unchecked: list[Sample] = []  # pairs of tensors that differ if there was an edit between them
        self._comparisons: list[Callable[[], Tensor]] = []  # each waits for whether a further pair differs
        self._outer_step: list[Sample] = []  # four consecutive samples, with the last outer step in the middle
        self._largest_edit = self._edits = self._path = self._zeros = torch.zeros_like(self._owners).float()
        self._previous_period = self._path, [self._after]
        self._edited = False
        self._quiet_periods = 0

    def without_edits(self) -> AbstractContextManager[None]:
        """Take no sample before an update in this context, which follows an update and runs no code of the user."""
        return temporarily(self, _may_be_edited=False)

    @contextmanager
    def one_update(self) -> Iterator[None]:
        """Take a single sample after all updates in this context, which runs no code of the user."""
        self._merged_outer_step = False
        with temporarily(self, _merges_updates=True):
            yield
        self.after_update()
        if self._merged_outer_step:
            self._after_outer_step = self._after

    def before_update(self) -> None:
        """Record the edits since the last update. Further calls do nothing until :meth:`after_update`."""
        if self._parts:
            self.after_update()
        if len(self._pending) % 2 and self._parameters:
            self._record_edits(self._sample() if self._may_be_edited else self._after)

    def _record_edits(self, now: Sample) -> None:
        self._pending.append(now)
        if isinstance(now, bytes):
            self._edited |= now != self._after
        elif self._compares_early and now.is_cuda and now is not self._after:
            self._comparisons.append(fetched(now.ne(cast(Tensor, self._after)).any()))
        elif len(self._unchecked) > self._most_pending:
            self._edited = True
        elif now is not self._after:  # comparing tensors now would wait for a GPU
            self._unchecked += [self._after, now]
        self._outer_step += [now] if len(self._outer_step) == 3 else []

    def sample_part(self, moment: Literal["before", "after"], parameters: Iterable[Tensor]) -> None:
        """Sample only the parameters of one part of an update. Their changes before and after that part are edits."""
        for p in parameters:
            if (index := self._indices.get(id(p))) is not None and index not in self._parts.get(moment, ()):
                if _address(p) != self._addresses[index]:  # ``p.data`` was assigned
                    self._sample()
                self._parts.setdefault(moment, {})[index] = self._views[index].clone()

    def after_update(self, outer_step: bool = False) -> None:
        """Record the update that has just been made.

        Args:
            outer_step: whether it was a deferred outer step, which a later edit might undo.
        """
        if self._merges_updates:
            self._merged_outer_step |= outer_step
        elif self._parameters:
            now = self._join_parts() if self._parts else self._sample()
            self._pending += [self._after, now] if len(self._pending) % 2 else [now]
            if outer_step or len(self._outer_step) == 3:
                self._outer_step = [self._after, self._pending[-2], now] if outer_step else []
            self._after = now
            if len(self._pending) > self._most_pending:
                self._accumulate()

    def _accumulate(self) -> None:
        """Add the distances between the pending samples to the edits and to the path of the updates."""
        if len(self._pending) > 1:
            distances = self._stack(self._pending).diff(dim=0).abs_()
            self._largest_edit = torch.maximum(self._largest_edit, distances[::2].amax(0))
            self._edits = self._edits + distances[::2].sum(0)
            self._path = self._path + distances[1::2].sum(0)
            self._pending = self._pending[-1:] * (2 - len(self._pending) % 2)

    def evaluate(self) -> None:
        """Add the parameters that the recorded edits have overwritten to :attr:`overwritten`."""
        self._edited = self._edited or any(differs() for differs in self._comparisons)
        if self._unchecked and not self._edited:
            pairs = self._stack(self._unchecked)
            self._edited = bool((pairs[::2] != pairs[1::2]).any())
        self._unchecked, self._comparisons = [], []
        if self._edited:
            self._accumulate()
            self._judge_edits()
            self._path = self._path + self._edits  # from now on they count as training, in case they recur
            self._largest_edit = self._edits = self._zeros
            self._edited = False
        if len(self._outer_step) == 4:
            self._after_outer_step, self._outer_step = self._outer_step[3], []

    def _judge_edits(self) -> None:
        if not self._edits.any():
            return
        path = torch.fmax(self._path, self._previous_path())
        edited = float(((self._edits > 0) & (path > 0)).sum() / (path > 0).sum())  # the fraction of trained elements
        loaded = edited > 0.9 and self._quiet_periods > 1
        if not edited < 0.1:  # also if no element is trained, and the fraction is NaN
            self._quiet_periods = 0
        outer_step = self._outer_step if len(self._outer_step) == 4 else [self._after] * 4
        start, previous, before, after, now = self._stack([self._after_outer_step, *outer_step])
        stepped = (after != before) & (previous != start) & (previous != 0)
        others = self._edits - self._largest_edit
        rows = self._maxima([self._largest_edit, path, others, after.abs(), stepped, now != previous])
        for p, (edit, moved, other, size, outer, new) in zip(self._parameters, rows, strict=True):
            usual = 0.0 if loaded else inf if p in self._renormalized else 2 * moved + 1e-3 * size
            self.reverted.update([p] if outer and not new else [])
            self.overwritten.update([p] if (outer and not new) or edit > usual + other / 2 else [])

    def _previous_path(self) -> Tensor:
        path, samples = self._previous_period
        return path + self._stack(samples).diff(dim=0).abs_().sum(0)

    def state_dict(self, names: Mapping[Tensor, str]) -> dict[str, Any]:
        """Return how far the watched elements have recently moved, so that a resumed run judges edits alike."""
        if not self._parameters or not names.keys() >= set(self._parameters):
            return {}
        self._accumulate()
        watched = [names[p] for p in self._parameters]
        state = {"watched": watched, "paths": [self._path, self._previous_path()], "quiet": self._quiet_periods}
        return state | {"reverted": sorted(names[p] for p in self.reverted)} if self.reverted else state

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`state_dict`, if the same parameters exist."""
        parameters = {name: p for p, name in names.items()}
        if saved and parameters.keys() >= set(saved["watched"]):
            self._watch([parameters[name] for name in saved["watched"]])
            self.reverted = {parameters[name] for name in saved.get("reverted", ())}
            if len(saved["paths"][0]) == len(self._path):  # the sample of a convolution depends on its memory format
                self._path, previous = (path.to(self._path.device, copy=True) for path in saved["paths"])
                self._previous_period = previous, [self._after]
                self._quiet_periods = saved["quiet"]

    def next_period(self) -> None:
        """Start a period, after :meth:`evaluate` and an update. Changes before the previous one no longer count."""
        self._previous_period = self._path, self._pending
        self._path = self._zeros
        self._pending = [self._after]
        self._quiet_periods += 1

    def watch(self, parameters: Iterable[Tensor]) -> None:
        """Also watch those of the parameters that are new. Call this right after :meth:`evaluate`."""
        watched = set(map(id, self._parameters))
        if new := [p for p in parameters if id(p) not in watched and local_tensor(p).numel()]:
            self._watch([*self._parameters, *new])

    def _locate(self) -> list[Tensor]:
        """Point the views of the watched elements at the parameters' current memory, and return them."""
        views = self._views = [_sample_view(local_tensor(p), p in self._of_convolutions) for p in self._parameters]
        plain = all(type(view) is Tensor and view.is_cpu and view.dtype is torch.float32 for view in views)
        self._memory = [np.from_dlpack(view) for view in views] if plain else None
        self._addresses = [*map(_address, self._parameters)]
        return views

    def _sample(self) -> Sample:
        """Return the watched elements, also if ``p.data`` was assigned."""
        if [*map(_address, self._parameters)] != self._addresses:
            if [(x.shape, x.stride(), x.device, x.dtype) for x in map(local_tensor, self._parameters)] == self._layouts:
                self._locate()
            else:  # the samples would be of other elements
                self._watch(self._parameters)
        return self._read()

    def _join_parts(self) -> Sample:
        """Record the edits between the parts of an update, and return the sample after all of them."""
        if len(self._pending) % 2 == 0:  # the edits since that sample are a further round, after an empty update
            self._after = self._pending[-1]
            self._pending.append(self._after)
        self._record_edits(self._last_sample_with(self._parts.pop("before", {})))
        return self._last_sample_with(self._parts.pop("after", {}))

    def _last_sample_with(self, parts: dict[int, Tensor]) -> Sample:
        last = self._pending[-1]
        values = self._stack([last])[0] if isinstance(last, bytes) else last.clone()
        if parts:
            pieces = values.split([*map(len, self._views)])
            torch._foreach_copy_([pieces[index] for index in parts], [*parts.values()])
        return values.numpy().tobytes() if isinstance(last, bytes) else values

    def _read(self) -> Sample:
        if self._memory is not None:
            return np.concatenate(self._memory).tobytes() if self._memory else b""
        if len({layout[2] for layout in self._layouts}) > 1:
            return torch.cat([view.to(self._owners.device) for view in self._views])
        return torch.cat(self._views)

    def _stack(self, samples: list[Any]) -> Tensor:
        if self._memory is not None:
            return torch.frombuffer(bytearray().join(samples), dtype=torch.float32).view(len(samples), -1)
        return torch.stack(samples).float()

    def _maxima(self, samples: Sequence[Tensor]) -> list[list[float]]:
        """Return each parameter's largest finite element in each of several non-negative samples."""
        rows = torch.stack([sample.float() for sample in samples]).nan_to_num_(0.0, 0.0)
        zeros = rows.new_zeros(len(rows), len(self._parameters))
        return zeros.scatter_reduce_(1, self._owners.expand_as(rows), rows, "amax").T.tolist()


def _address(p: Tensor) -> int:
    return (p if type(p) is Parameter else getattr(p, "_local_tensor", p)).data_ptr()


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
