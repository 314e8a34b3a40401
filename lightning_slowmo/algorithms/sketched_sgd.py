"""SketchedSGD: a count sketch locates the largest gradient elements, and only these are all-reduced.

Ivkin, Rothchild, Ullah, Braverman, Stoica, Arora, "Communication-efficient Distributed SGD with Sketching", 2019,
https://arxiv.org/abs/1903.04488, the listing of its experiments. With g_i the gradient of worker i, u_i its momentum,
v_i its error-feedback residual, S a count-sketch, and P k candidates for the k elements that move::

    (1)  u_i = momentum u_i + g_i                                   momentum
    (2)  v_i = v_i + u_i                                            error accumulation
    (3)  candidates = the P k largest elements of mean_i S(v_i)     S is linear: this is S(mean_i v_i)
    (4)  g~ = the k largest elements of mean_i v_i[candidates]      exact values, a second exchange
    (5)  u_i = v_i = 0 where g~ is not 0                            momentum factor masking, and error feedback
    (6)  w = w - lr g~                                              the inner SGD's step
"""

from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import reduce
from math import ceil
from typing import Any

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer

from lightning_slowmo.algorithms.all_reduce import GradientExchange, average_gradients
from lightning_slowmo.checks import check, check_fraction, check_integer, check_number
from lightning_slowmo.communication.buckets import Bucket, wait_for
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import seeded_generator
from lightning_slowmo.compression.segments import joined
from lightning_slowmo.compression.sparsifiers import top_indices
from lightning_slowmo.compression.table import tile_numel
from lightning_slowmo.runtime.base import Algorithm, Runtime, average


@dataclass(frozen=True)
class SketchedSGD(Algorithm):
    """All-reduce the largest elements of the accumulated gradients at every step, located by a count sketch.

    Args:
        k: elements updated per step: a count, or a fraction of the model as a float in (0, 1].
        rows: rows of the sketch, odd.
        columns: cells per row: a count, or a fraction of the model as a float in (0, 1].
        candidates: the paper's P: exact values of P times ``k`` elements are exchanged, and the ``k`` largest move.
            With 1, the sketch alone decides which ones move.
        momentum: momentum factor; the inner optimizer must have none.
        momentum_masking: whether momentum is set to zero where an element has moved (momentum factor masking), so that
            stale momentum is not applied again.
        uncompressed_below: gradients of tensors with fewer elements are averaged exactly, with momentum.
        seed: seed of the sketch's hash functions, which are redrawn at every step.

    Raises:
        ValueError: if an argument is out of its range. :meth:`bind` raises it unless the optimizer is SGD without
            momentum.

    Example::

        Trainer(strategy=SlowMoStrategy(SketchedSGD(k=0.005, columns=0.01)))    # over SGD(momentum=0)
    """

    k: int | float = 0.02
    rows: int = 5
    columns: int | float = 0.02
    candidates: int = 2
    momentum: float = 0.9
    momentum_masking: bool = True
    uncompressed_below: int = 4096
    seed: int = 0

    def __post_init__(self) -> None:
        for name in ("k", "columns"):
            value = getattr(self, name)
            if isinstance(value, float):
                check_fraction(name, value)
            else:
                check_integer(name, value)
        check_integer("rows", self.rows)
        check("rows", self.rows, self.rows % 2 == 1, "odd (the estimate is a median)")
        check_integer("candidates", self.candidates)
        check_number("momentum", self.momentum, below=1)
        check_integer("uncompressed_below", self.uncompressed_below, least=0)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        return RunningSketchedSGD(self, optimizer, workers)


class SparseSGD(GradientExchange):
    """Replaces the gradients of all workers by one sparse gradient, which the inner plain SGD then applies.

    Attributes:
        staged: new values of momentum and residual, committed once the optimizer has stepped. With several optimizers,
            gradients may stem from another optimizer's loss and are then never applied.
    """

    def __init__(self, config: Any, optimizer: Optimizer, workers: Workers) -> None:
        momentum = max(group.get("momentum", 0) for group in optimizer.param_groups)
        if not isinstance(optimizer, SGD) or momentum:
            name = type(config).__name__
            found = type(optimizer).__name__ + (f" with momentum {momentum}" if momentum else "")
            raise ValueError(
                f"{name} keeps momentum itself and needs torch.optim.SGD without any, got {found}. Use "
                f"SGD(parameters, lr=...) and {name}(momentum=0.9)."
            )
        super().__init__(optimizer, workers)
        self.config = config
        self.staged: list[tuple[Bucket, Tensor]] = []

    @abstractmethod
    def exchange(self, large: Bucket, g: Tensor) -> Tensor:
        """Return the shared sparse gradient, which may replace this worker's ``g``; stage momentum and residual."""

    def after_backward(self) -> None:
        """Replace the gradients, unless no worker has any. Missing gradients count as zero."""
        self.staged = []
        groups, norms = self.groups_of_step()
        parameters = [p for group in groups for p in group if p.numel()]
        if not norms.isfinite().all():  # the mean is not finite on any worker, so all gradient scalers skip the step
            average_gradients(self.workers, self.optimizer)
        elif norms.any():
            for p in parameters:
                p.grad = torch.zeros_like(p) if p.grad is None else p.grad.to_dense()
            small = [p for p in parameters if p.numel() < self.config.uncompressed_below]
            large = [p for p in parameters if p.numel() >= self.config.uncompressed_below]
            average(self.workers, [[p.grad for p in small if p.grad is not None]])
            self._replace(small, self.momentum)
            self._replace(large, self.exchange)

    def _replace(self, parameters: Sequence[Tensor], by: Callable[[Bucket, Tensor], Tensor]) -> None:
        if parameters:
            bucket = Bucket(parameters, tensors=[p.grad for p in parameters if p.grad is not None])
            if self.loss_scale == 1:
                update = by(bucket, bucket.read())
            else:
                update = by(bucket, bucket.read().div_(self.loss_scale)).mul(self.loss_scale)
            torch._foreach_copy_(bucket.tensors, bucket.pieces(update))  # this bucket may have several dtypes

    def momentum(self, bucket: Bucket, g: Tensor) -> Tensor:
        """Return u = momentum u + g."""
        u = self.slow_bucket(bucket, "momentum", torch.zeros_like)
        self.staged.append((u, u.read().mul_(self.config.momentum).add_(g)))
        return self.staged[-1][1]

    def sync(self) -> None:
        """Commit the staged momentum and residual."""
        for buffer, x in self.staged:
            torch._foreach_copy_(buffer.tensors, buffer.pieces(x))
        self.staged, self.steps_since_sync = [], 0
        self.syncs += 1


class RunningSketchedSGD(SparseSGD):
    """Runtime of SketchedSGD; ``state[p]`` has u_i and v_i as ``momentum`` and ``error``."""

    def exchange(self, large: Bucket, g: Tensor) -> Tensor:
        """Return g~."""
        config, error, length = self.config, self.slow_bucket(large, "error", torch.zeros_like), len(g)
        k, columns = (ceil(n * length) if isinstance(n, float) else min(n, length) for n in (config.k, config.columns))
        u = self.momentum(large, g)  # (1)
        v = error.read().add_(u)  # (2)
        self.staged.append((error, v))
        sketch = CountSketch(config.rows, columns, length, seeded_generator(config.seed, round=self.steps))
        table = wait_for(self.workers.mean(sketch.of(v)))  # (3)
        candidates = top_indices(sketch.estimate(table), min(config.candidates * k, length)).sort().values
        means = wait_for(self.workers.mean(v[candidates]))  # (4)
        largest = top_indices(means, k)
        indices = candidates[largest]
        v[indices] = 0  # (5)
        if config.momentum_masking:
            u[indices] = 0
        return g.zero_().index_copy_(0, indices, means[largest])


class CountSketch:
    """A linear sketch from which the large elements of a vector can be estimated.

    A vector is cut into blocks as long as the table is wide. Each row of the table is the sum of all blocks, each
    rotated by a random offset and multiplied by a random sign. So two elements share a cell with probability at most
    1 / columns, and their signs are independent: all that the analysis of Charikar, Chen and Farach-Colton asks for.

    Args:
        rows: number of rows of the table.
        columns: number of columns of the table.
        length: length of the vectors.
        generator: source of the offsets and signs; the same on all workers.
    """

    def __init__(self, rows: int, columns: int, length: int, generator: torch.Generator) -> None:
        self.columns, self.length, shape = columns, length, (rows, -(-length // columns))
        offsets = torch.randint(columns, shape, generator=generator).tolist()
        signs = torch.randint(2, shape, generator=generator).mul(2).sub(1).tolist()
        self.hashes = [list(zip(*row, strict=True)) for row in zip(offsets, signs, strict=True)]

    def of(self, x: Tensor) -> Tensor:
        """Return the sketch of a vector."""
        table = x.new_zeros(len(self.hashes), 2 * self.columns)  # the second half takes what a rotation wraps around
        for block, hashes in zip(x.split(self.columns), zip(*self.hashes, strict=True), strict=True):
            for row, (offset, sign) in zip(table, hashes, strict=True):
                row[offset : offset + len(block)].add_(block, alpha=sign)
        return table[:, : self.columns] + table[:, self.columns :]

    def estimate(self, table: Tensor) -> Tensor:
        """Estimate the elements of a vector: each by the median of the cells that it lies in."""
        twice, blocks = table.repeat(1, 2), len(self.hashes[0])
        signed, estimates = {1: twice, -1: -twice}, table.new_empty(blocks * self.columns)
        at_once = max(1, tile_numel(table) // self.columns)
        for first, out in zip(range(0, blocks, at_once), estimates.split(at_once * self.columns), strict=True):
            cells = [
                joined([signed[sign][row, offset : offset + self.columns] for offset, sign in hashes[first:][:at_once]])
                for row, hashes in enumerate(self.hashes)
            ]
            out.copy_(median(cells))
        return estimates[: self.length]


def median(rows: list[Tensor]) -> Tensor:
    """Return the elementwise median of an odd number of vectors, many times faster than ``torch.median``."""
    for _ in range(len(rows) // 2):  # drop the largest of each column
        largest, *others = rows
        rows = []
        for other in others:
            rows.append(torch.minimum(largest, other))
            largest = torch.maximum(largest, other)
    return reduce(torch.maximum, rows)
