"""SensedSGD: workers average random linear measurements of their gradients, and recover a sparse gradient.

Tang, Ramanathan, Zhang, Li, "Communication-Efficient Distributed SGD with Compressed Sensing", 2021,
https://arxiv.org/abs/2112.07836. With g_i the gradient of worker i, Phi a sensing matrix, and u and v the momentum and
the error-feedback residual, which the server keeps in measurement space::

    (1)  y = mean_i Phi g_i                 measurements, which are linear: this is Phi mean_i g_i
    (2)  u = momentum u + y                 momentum
    (3)  v = v + u                          error accumulation
    (4)  g~ = the sparse vector whose measurements are nearest to v, by iterative hard thresholding
    (5)  v = v - Phi g~                     error feedback: what g~ does not explain
    (6)  w = w - lr g~                      the inner SGD's step
"""

from dataclasses import dataclass
from functools import reduce
from math import ceil

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.algorithms.sketched_sgd import SparseSGD
from lightning_slowmo.checks import check, check_fraction, check_integer, check_number
from lightning_slowmo.communication.buckets import Bucket, wait_for
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression import TopK, seeded_generator
from lightning_slowmo.costs.model import EXCHANGES
from lightning_slowmo.runtime.base import Algorithm, Runtime

GROUP = 8
"""The number of elements that :func:`largest` represents by their largest magnitude."""

CORRECTIONS = 2
"""Gradient steps on the support of an estimate. With only one, some blocks do not converge."""

TIE = 256
"""The relative difference up to which the recovery takes two numbers for equal, in units of the dtype's epsilon."""


@dataclass(frozen=True)
class SensedSGD(Algorithm):
    """Exchange random measurements of the gradients at every step, and recover a sparse one from their mean.

    The paper's server is sharded across the workers: gradients are split into blocks, and each worker is the server of
    some blocks. It keeps their momentum and error, recovers them, and all-gathers the result. Both are kept as
    measurements, so no worker holds a buffer as large as the model.

    Args:
        measurements: number of measurements as a fraction of the model size, in (0, 1].
        sparsity: fraction of the elements that are updated per step, in (0, 1]; a fifth of ``measurements`` is a good
            choice.
        iterations: iterations of the recovery, each of which costs up to eight transforms.
        momentum: momentum factor; the inner optimizer must have none.
        block: length of the blocks that are measured, a power of two.
        uncompressed_below: gradients of tensors with fewer elements are averaged exactly, with momentum.
        seed: seed of the sensing matrix, which is the same at all steps.

    Raises:
        ValueError: if an argument is out of its range. :meth:`bind` raises it unless the optimizer is SGD without
            momentum.

    Example::

        Trainer(strategy=SlowMoStrategy(SensedSGD(measurements=0.2, sparsity=0.04)))    # over SGD(momentum=0)
    """

    measurements: float = 0.1
    sparsity: float = 0.02
    iterations: int = 3
    momentum: float = 0.9
    block: int = 4096
    uncompressed_below: int = 4096
    seed: int = 0

    def __post_init__(self) -> None:
        check_fraction("measurements", self.measurements)
        check_fraction("sparsity", self.sparsity)
        check_integer("iterations", self.iterations, least=0)
        check_number("momentum", self.momentum, below=1)
        check_integer("block", self.block)
        check("block", self.block, not self.block & (self.block - 1), "a power of two")
        check_integer("uncompressed_below", self.uncompressed_below, least=0)

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the message counts of an all-to-all and an all-gather."""
        return EXCHANGES["two-shot"](workers)

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime for one optimizer."""
        return RunningSensedSGD(self, optimizer, workers)


class RunningSensedSGD(SparseSGD):
    """Runtime of SensedSGD; the first large parameter's state holds u and v, one column per block of this worker.

    Elements are assigned to blocks round-robin: of b blocks, block j has the elements j, j + b, j + 2b, ... So each
    has its share of every tensor, and about as many large elements as the others.
    """

    def exchange(self, large: Bucket, g: Tensor) -> Tensor:
        """Return g~."""
        config, n, length = self.config, self.workers.size, len(g)
        phi = sensing_for(config, g)
        columns = to_blocks(g, phi.height, n)
        height, blocks = columns.shape
        y = wait_for(self.workers.all_to_all(torch.stack(phi.measure(columns).chunk(n, dim=1)))).mean(0)  # (1)
        old_u, old_v = self.vector(large, "momentum", y), self.vector(large, "error", y)
        u = config.momentum * old_u + y  # (2)
        v = old_v + u  # (3)
        k = ceil(config.sparsity * height)
        valid = to_blocks(torch.ones_like(g), height, n).chunk(n, dim=1)[self.workers.rank]
        recovered = phi.recover(v, k, config.iterations, valid)  # (4)
        v = v - phi.measure(recovered)  # (5)
        self.staged += [(Bucket([], tensors=[old]), new.view(-1)) for old, new in ((old_u, u), (old_v, v))]
        code = TopK(k=k * blocks // n)
        messages = wait_for(self.workers.all_gather(code.compress(recovered.view(-1))))
        gathered = [code.decompress(message, [recovered.numel()], g.dtype).view_as(recovered) for message in messages]
        return torch.cat(gathered, dim=1).view(-1)[:length]


def sensing_for(config: SensedSGD, x: Tensor) -> Sensing:
    """Return the sensing matrix of a vector's blocks."""
    height = min(config.block, 1 << (len(x) - 1).bit_length())
    return Sensing(height, ceil(config.measurements * height), seeded_generator(config.seed), x)


def to_blocks(x: Tensor, height: int, workers: int) -> Tensor:
    """Return a vector with a column for each block, and as many blocks for each worker."""
    blocks = workers * ceil(len(x) / height / workers)
    return torch.nn.functional.pad(x, (0, height * blocks - len(x))).view(height, blocks)


class Sensing:
    """The sensing matrix Phi = R H D of a block, applied to the columns of a tensor, one for each block.

    D are random signs, H is the orthonormal Hadamard matrix, and R a random choice of rows; so the rows of Phi are
    orthonormal. See https://arxiv.org/abs/1106.5037.

    Args:
        height: length of a block, a power of two.
        rows: number of measurements per block.
        generator: source of the signs and rows; the same on all workers.
        like: a tensor of the type and on the device of the blocks.
    """

    def __init__(self, height: int, rows: int, generator: torch.Generator, like: Tensor) -> None:
        self.height, bits = height, height.bit_length() - 1
        self.factors = [hadamard(half).to(like) for half in (bits // 2, bits - bits // 2)]
        self.signs = torch.randint(2, (height, 1), generator=generator).mul(2).sub(1).to(like)
        self.rows = torch.randperm(height, generator=generator)[:rows].to(like.device)

    def measure(self, x: Tensor) -> Tensor:
        """Return Phi x."""
        return self._transform(self.signs * x)[self.rows]

    def adjoint(self, y: Tensor) -> Tensor:
        """Return the transpose of Phi times y: the shortest x with these measurements."""
        return self._transform(y.new_zeros(self.height, y.shape[1]).index_copy_(0, self.rows, y)) * self.signs

    def _transform(self, x: Tensor) -> Tensor:
        """Return H x, with H the Kronecker product of two matrices."""
        a, b = self.factors
        with torch.autocast(x.device.type, enabled=False):
            return (b @ (a @ x.reshape(len(a), -1)).view(len(a), len(b), -1)).view(self.height, -1)

    def recover(self, y: Tensor, k: int, iterations: int, valid: Tensor) -> Tensor:
        """Return blocks of k elements whose measurements are near y, by fast iterative hard thresholding.

        Elements for which ``valid`` is 0 are beyond the end of the vector, and stay 0.

        Each iteration extrapolates from the last two estimates, takes a gradient step, keeps the k largest elements and
        corrects their values. The estimate with the smallest residual is returned; the first already improves on 0, so
        the residual never exceeds ``y``. See Wei, "Fast iterative hard thresholding algorithm for compressed sensing",
        2015, and for the step sizes Blumensath and Davies, "Normalized iterative hard thresholding", 2010.
        """
        before = x = best = torch.zeros_like(valid)
        phi_x = torch.zeros_like(y)
        nearest = squares(y)
        tie = 1 + TIE * torch.finfo(y.dtype).eps  # prefer the later of equally good estimates, despite rounding
        for iteration in range(iterations + 1):
            # Near convergence, a difference of two measurements would be mostly rounding, which the ratio magnifies.
            change = self.measure(x - before) if iteration > 1 else phi_x  # until then, ``before`` is 0
            momentum = ratio(((y - phi_x) * change).sum(0), squares(change)).clamp(0, 1)
            ahead, phi_ahead = x + momentum * (x - before), phi_x + momentum * change
            before = x
            direction = self.adjoint(y - phi_ahead) * valid
            step = largest(direction, k)
            x = largest(ahead + ratio(squares(step), squares(self.measure(step))) * direction, k)
            phi_x = self.measure(x)
            for _ in range(CORRECTIONS if iteration else 0):
                step = self.adjoint(y - phi_x) * (x != 0)
                phi_step = self.measure(step)
                rate = ratio(squares(step), squares(phi_step))
                x, phi_x = x + rate * step, phi_x + rate * phi_step
            distance = squares(y - phi_x)
            nearer = distance <= nearest * tie
            best, nearest = torch.where(nearer, x, best), torch.where(nearer, distance, nearest)
        return best


def hadamard(bits: int) -> Tensor:
    """Return the orthonormal Hadamard matrix with 2**bits rows."""
    pair = torch.tensor([[1.0, 1.0], [1.0, -1.0]], dtype=torch.float64) * 0.5**0.5
    return reduce(torch.kron, [pair] * bits, torch.ones(1, 1, dtype=torch.float64))


def largest(x: Tensor, k: int) -> Tensor:
    """Return the k largest elements of each column, and 0 for the others."""
    magnitudes, groups = x.abs(), len(x) // GROUP
    if groups < 2 * k:
        indices = _top_rows(magnitudes, k)
    else:  # they are in the k groups with the largest maxima, which leaves few elements to sort
        best = _top_rows(magnitudes.view(GROUP, groups, -1).amax(0), k)
        candidates = torch.cat([best + member * groups for member in range(GROUP)])
        indices = candidates.gather(0, _top_rows(magnitudes.gather(0, candidates), k))
    return torch.zeros_like(x).scatter_(0, indices, x.gather(0, indices))


def _top_rows(magnitudes: Tensor, k: int) -> Tensor:
    """Return the rows of the k largest magnitudes of each column. Of those that are equal but for rounding, the first.

    Ties are common in short blocks: columns of Phi have only two values, so two pairs of them often have the same
    difference. Once one pair is fitted, the gradient is equal on the other. Rounding must not choose between them,
    or the same run would take another course on another device.
    """
    kth = magnitudes.topk(k, dim=0, sorted=False).values.amin(0)
    margin = kth * (TIE * torch.finfo(magnitudes.dtype).eps)
    rows = len(magnitudes)
    earliness = torch.arange(rows, 0, -1, dtype=torch.int32, device=magnitudes.device).unsqueeze(1)
    priority = torch.where(magnitudes >= kth - margin, earliness, 0).add_(magnitudes > kth + margin, alpha=rows)
    return priority.topk(k, dim=0).indices


def squares(x: Tensor) -> Tensor:
    """Return the squared norm of each column."""
    return x.square().sum(0)


def ratio(a: Tensor, b: Tensor) -> Tensor:
    """Return a / b, and 0 where b is 0."""
    return torch.where(b > 0, a / b, 0)
