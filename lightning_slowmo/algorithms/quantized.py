"""A quantized all-reduce of the gradients at every step, which in 4 bits sends about a seventh of DDP's bytes."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.algorithms.all_reduce import AveragedGradients, dense_gradients
from lightning_slowmo.checks import check, check_integer
from lightning_slowmo.communication.buckets import local_tensor, wait_for
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression.base import seeded_generator
from lightning_slowmo.cost_model import EXCHANGES, HIDDEN
from lightning_slowmo.runtime._quantized_advice import is_matrix, warn_if_mostly_vectors, warn_of_optimizers
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.kernels import kernels_for
from lightning_slowmo.runtime.kernels._piece import Piece, Placement, Residuals, Span
from lightning_slowmo.runtime.kernels._piece_check import checked_kernels
from lightning_slowmo.runtime.kernels.groups import GROUP

PASSES_PER_STEP = 2**20
"""The backward passes of one optimizer step that get noise of their own. Step t starts at pass ``t * 2**20``."""


@dataclass(frozen=True)
class Quantized(Algorithm):
    """Average the gradients at every step with a reduce-scatter and an all-gather of 4 or 8 bits.

    With the gradient ``g_i`` of each of n workers, all ranks get the same bits of ``Q(mean_i Q(g_i))``. ``Q`` rounds
    each group of 64 elements of a matrix stochastically, to levels that reach the group's largest magnitude. It is
    unbiased, so it needs no error-feedback residual. Vectors, such as biases and the scales of norms, are sent exactly.

    With ``error_feedback``, ``Q`` rounds to the nearest level, and both phases add their previous error::

        u_i = g_i + C(e_i);    q_i = Q(u_i);    e_i = u_i - q_i       each worker, then the reduce-scatter
        v = mean_i q_i + C(e);    q = Q(v);    e = v - q              each group's owner, then the all-gather

    ``C`` clamps a residual to the largest magnitude in the group to which it is added, and drops one that is over 16
    times that, as after a spike.

    Processes run this as a communication hook of DDP: see :class:`~lightning_slowmo.QuantizedStrategy`. This
    configuration is for simulated workers, which compute the same bits.

    Args:
        bits: the bits per element, 4 or 8.
        seed: the seed of the rounding, which is independent between workers, steps and the two phases.
        error_feedback: whether to use error feedback instead of stochastic rounding, as Muon needs with 4 bits. The
            residuals take up to 3 bytes per parameter. Checkpoints do not have them, so a resume is not bit-exact.

    References:
        Alistarh et al. 2017 (arXiv 1610.02132) for stochastic rounding, and Tang et al. 2019 (arXiv 1905.05957) for
        error feedback in both phases.
    """

    bits: int = 4
    seed: int = 0
    error_feedback: bool = False

    def __post_init__(self) -> None:
        check("bits", self.bits, isinstance(self.bits, int) and self.bits in (4, 8), "4 or 8")
        check_integer("seed", self.seed, 0)
        check("error_feedback", self.error_feedback, isinstance(self.error_feedback, bool), "True or False")

    def messages(self, workers: int) -> tuple[float, float]:
        """Return the sequential messages and the payloads of a two-shot all-reduce."""
        return EXCHANGES["two-shot"](workers)

    @property
    def overlap_steps(self) -> float:
        """The fraction of a step that overlaps with the all-reduce: most of the backward pass."""
        return HIDDEN["quantized"]

    def bind(self, optimizer: Optimizer, workers: Workers) -> Runtime:
        """Create the runtime of a simulated worker.

        Raises:
            ValueError: if the workers are processes.
        """
        if workers.processes > 1 and not workers._in_lockstep:
            raise ValueError(
                "Processes run the quantized all-reduce as a communication hook of DDP: use strategy='quantized', "
                "QuantizedStrategy(), or register_quantized_hook(ddp_model) in plain PyTorch."
            )
        return _SimulatedHook(optimizer, workers, self)

    def _warn_of(self, optimizers: Iterable[Optimizer]) -> bool:
        """Warn once if some optimizers need error feedback or more bits, and return whether they do."""
        return warn_of_optimizers(optimizers, self.bits, self.error_feedback)


class Peers(Protocol):
    """Processes that exchange messages."""

    rank: int
    size: int

    def all_to_all(self, rows: Tensor) -> Tensor:
        """Collective: send row i to peer i; row j of the result is from peer j."""

    def _uneven_all_to_all(self, rows: Tensor, senders: int) -> Tensor:
        """Collective: send rows to the first peers, and receive from the first ``senders``; for unequal nodes only."""


class QuantizedAllReduce:
    """The all-reduce of a model's gradients on one process.

    A group's noise depends on its place in the model, and all sums are taken in float64. So the result does not depend
    on how DDP fills its buckets, which it changes after the first step of each run, also of a resumed one.
    Error-feedback residuals belong to a piece of a bucket, so the caller drops them when its buckets change.

    Args:
        config: the bits and the kind of rounding.
        parameters: the trained parameters, in the same order on all ranks.
    """

    def __init__(self, config: Quantized, parameters: Sequence[Tensor]) -> None:
        kernels = kernels_for(parameters)
        self.seed, self.quantizer = config.seed, kernels.group_quantizer(config.bits)
        self.groups, self.first_group = 0, dict[int, int]()
        for p in parameters:
            self.first_group[id(p)] = self.groups
            self.groups += _groups_of(p)
        self._worker_sizes: tuple[int, ...] = ()
        self._fused = kernels._fused_pieces()
        self._pieces: dict[Hashable, Piece] = {}
        self._error_feedback, self._residuals = config.error_feedback, dict[Piece, Residuals]()

    def _prepare(self, place: Placement, device: torch.device, dtypes: Iterable[torch.dtype]) -> None:
        """Set the sizes of the workers, which otherwise count as equal, and compile and check a GPU's kernels."""
        self._worker_sizes = place.worker_sizes
        self._fused |= checked_kernels(device, dtypes, self.quantizer.bits, place, self._error_feedback)

    def spans(self, parameters: Iterable[Tensor]) -> list[Span]:
        """Return the spans of a bucket with these parameters' gradients: a matrix's whole groups, and the rest."""
        spans, start = [], 0
        for p in parameters:
            length, quantized = local_tensor(p).numel(), GROUP * _groups_of(p)
            spans += [
                Span(start, quantized, self.first_group[id(p)]),
                Span(start + quantized, length - quantized, None),
            ]
            start += length
        return [span for span in spans if span.length]

    def draw(self, backward_pass: int, worker: int, device: torch.device) -> Tensor:
        """Return the words of :class:`Noise` for a pass: a row for this worker's gradient, and one for the mean.

        With error feedback, which has no noise, the rows are empty.
        """
        if self._error_feedback:
            return torch.empty(2, 0, dtype=torch.int32, device=device)
        words = torch.empty(2, self.groups + GROUP, dtype=torch.int32, device=device)
        for row, rank in zip(words, (worker, -1), strict=True):
            _fill_with_words(row, seeded_generator(self.seed, rank, backward_pass, device))
        words[:, self.groups :].bitwise_or_(1)
        return words

    def average(self, bucket: Tensor, spans: Sequence[Span], words: Tensor, node: Peers, workers: Peers) -> int:
        """Collective: overwrite spans of a bucket with their mean over all processes.

        1. The processes of a node reduce-scatter exactly. Each then stands for its node in one shard.
           The smallest node sets the number of shards, and the further processes of a larger one skip steps 2 and 3.
        2. Each worker quantizes its shard, and sends one part to each owner.
        3. Each owner averages its part over the workers, and quantizes the mean.
        4. The owners all-gather their means, and then the processes of a node all-gather their shards.
        5. Each process decodes the same bytes, also those of its own part.

        Args:
            bucket: the gradients as one vector.
            spans: the part of the bucket to average.
            words: the result of :meth:`draw`.
            node: the processes that form one worker, or this one alone.
            workers: one process of each worker, all with the same rank in their node.

        Returns:
            The bytes that this worker has sent to the others, with all its processes.
        """
        return sum(self._job(bucket, spans, words)(node, workers))

    def _job(self, bucket: Tensor, spans: Sequence[Span], words: Tensor) -> Callable[[Peers, Peers], Iterator[int]]:
        """Return :meth:`_stages` as a function of the peers. A later drop of the residuals does not affect it."""
        return partial(self._stages, bucket, spans, words, self._residuals)

    def _stages(
        self,
        bucket: Tensor,
        spans: Sequence[Span],
        words: Tensor,
        residuals: dict[Piece, Residuals],
        node: Peers,
        workers: Peers,
    ) -> Iterator[int]:
        """Collective: do as :meth:`average`, and yield the bytes sent before and after the exchanges between workers.

        On a GPU those exchanges run on a stream of their own, so ``sent`` and ``means`` must live until the end.
        """
        piece = self._piece(spans, bucket.dtype, node, workers)
        gradients = _scatter_shards(piece.split(bucket), node) if piece.hierarchical else bucket  # 1.
        if self._error_feedback and node.rank < piece.shards and piece not in residuals:
            residuals[piece] = piece.new_residuals(bucket.device)
        rounding = residuals.get(piece, words)
        sent = piece.encode(gradients, rounding) if node.rank < piece.shards else None  # 2.
        del gradients
        yield 0
        if sent is not None:
            mean = piece.average(workers.all_to_all(sent), rounding)  # 3.
            means = workers.all_to_all(mean)  # 4. Unlike a ring, this takes one round trip.
        else:
            means = bucket.new_empty(piece.workers, piece.message_bytes, dtype=torch.uint8)
        yield 2 * piece.shards * (piece.workers - 1) * piece.message_bytes
        piece.decode(_gather_shards(means, node, piece.shards), bucket)  # 5.

    def _piece(self, spans: Sequence[Span], dtype: torch.dtype, node: Peers, workers: Peers) -> Piece:
        place = Placement(self._worker_sizes or (node.size,) * workers.size, node.size, node.rank, workers.rank)
        key = tuple(spans), dtype, place
        if key not in self._pieces:
            self._pieces[key] = self._fused.get(dtype, Piece)(spans, dtype, place, self.quantizer)
        return self._pieces[key]

    def _drop_residuals(self) -> None:
        """Free the error-feedback residuals. The next all-reduce of each piece starts from zeros."""
        self._residuals = {}


def _fill_with_words(row: Tensor, generator: torch.Generator) -> None:
    """Draw uniform int32. For a range, a CPU divides 64 random bits by its size; their lower half is the same word."""
    if row.is_cpu:
        row.copy_(torch.empty_like(row, dtype=torch.int64).random_(-(2**63), None, generator=generator))
        row.bitwise_xor_(-(2**31))
    else:
        row.random_(-(2**31), 2**31, generator=generator)


def _groups_of(p: Tensor) -> int:
    """Return the whole groups of a matrix, or 0 for a vector, whatever dimensions of size 1 it has."""
    return local_tensor(p).numel() // GROUP if is_matrix(p) else 0


def _scatter_shards(rows: Tensor, node: Peers) -> Tensor:
    """Collective: return this process's shard from each process of the node, or no rows if it has no shard."""
    if len(rows) < node.size:
        return node._uneven_all_to_all(rows, node.size if node.rank < len(rows) else 0)
    return node.all_to_all(rows) if node.size > 1 else rows


def _gather_shards(means: Tensor, node: Peers, shards: int) -> Tensor:
    """Collective: return the means of all shards. A process without a shard gives only the shape."""
    if node.size == 1:
        return means
    copies = means.view(1, -1).expand(node.size if node.rank < shards else 0, -1)
    return node._uneven_all_to_all(copies, shards) if shards < node.size else node.all_to_all(copies)


class _SimulatedPeers:
    """Simulated workers as :class:`Peers`."""

    def __init__(self, workers: Workers) -> None:
        self._workers, self.rank, self.size = workers, workers.rank, workers.size

    def all_to_all(self, rows: Tensor) -> Tensor:
        return wait_for(self._workers.all_to_all(rows))

    def _uneven_all_to_all(self, rows: Tensor, senders: int) -> Tensor:
        raise NotImplementedError("Simulated workers have one process each.")


class _SimulatedHook(AveragedGradients):
    """Does for a simulated worker what DDP and the hook do for a process, with one bucket per dtype."""

    def __init__(self, optimizer: Optimizer, workers: Workers, config: Quantized) -> None:
        super().__init__(optimizer, workers)
        self._config, self._node, self._peers = config, _SimulatedPeers(Workers()), _SimulatedPeers(workers)
        self._all_reduce: QuantizedAllReduce | None = None
        self._members: list[int] = []
        self._advises = workers.size > 1 and workers.rank == 0
        if self._advises:
            config._warn_of([optimizer])

    def after_backward(self) -> None:
        """All-reduce the gradients."""
        if self.workers.size == 1:
            return
        used = [p for group in dense_gradients(self.workers, self.optimizer) for p in group]
        in_model = [p for p in self.module.parameters() if p.requires_grad] if self.module else []
        trained = {id(p): p for p in (*in_model, *self.trained_parameters())}
        if self._all_reduce is None or self._all_reduce.first_group.keys() != trained.keys():
            self._all_reduce = QuantizedAllReduce(self._config, [*trained.values()])
            if self._advises:
                warn_if_mostly_vectors([*trained.values()])
        # Residuals need the same bucket in every step, so unused parameters then send zeros, as they do under DDP.
        all_reduce, sent = self._all_reduce, self.trained_parameters() if self._config.error_feedback else used
        if self._members != [*map(id, sent)]:
            self._members = [*map(id, sent)]
            all_reduce._drop_residuals()
        for dtype, device in dict.fromkeys((p.dtype, p.device) for p in sent):
            parameters = [p for p in sent if (p.dtype, p.device) == (dtype, device)]
            gradients = [_in_memory_order(p) for p in parameters]
            bucket = torch.cat([gradient.flatten() for gradient in gradients])
            words = all_reduce.draw(self.steps * PASSES_PER_STEP, self.workers.rank, device)
            all_reduce.average(bucket, all_reduce.spans(parameters), words, self._node, self._peers)
            means = bucket.split([gradient.numel() for gradient in gradients])
            torch._foreach_copy_(gradients, [mean.view_as(g) for mean, g in zip(means, gradients, strict=True)])


def _in_memory_order(p: Tensor) -> Tensor:
    """Return a view of a parameter's gradient with its elements in the order of DDP's bucket, such as channels-last.

    An unused parameter gets zeros, which it does not keep.
    """
    gradient = torch.zeros_like(p) if p.grad is None else p.grad
    return local_tensor(gradient.permute(sorted(range(p.dim()), key=p.stride, reverse=True)))
