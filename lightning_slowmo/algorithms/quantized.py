"""A quantized all-reduce of the gradients at every step: DDP's result for a seventh of its bytes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.algorithms.all_reduce import AveragedGradients, dense_gradients
from lightning_slowmo.checks import check, check_integer
from lightning_slowmo.communication.buckets import local_tensor, precise, wait_for
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression.base import seeded_generator
from lightning_slowmo.cost_model import EXCHANGES, HIDDEN
from lightning_slowmo.runtime.base import Algorithm, Runtime
from lightning_slowmo.runtime.kernels import kernels_for
from lightning_slowmo.runtime.kernels.groups import GROUP, Noise, mean_of_rows, padded, scatter

PASSES_PER_STEP = 2**20
"""The backward passes of one optimizer step that get noise of their own. Step t starts at pass ``t * 2**20``."""


@dataclass(frozen=True)
class Quantized(Algorithm):
    """Average the gradients at every step with a reduce-scatter and an all-gather of 4 or 8 bits.

    With the gradient ``g_i`` of each of n workers, all ranks get the same bits of ``Q(mean_i Q(g_i))``. ``Q`` rounds
    each group of 64 elements of a matrix stochastically, to levels that reach the group's largest magnitude. It is
    unbiased, so there is no error-feedback residual. Vectors, such as biases and the scales of norms, are sent exactly.

    Processes run this as a communication hook of DDP: see :class:`~lightning_slowmo.QuantizedStrategy`. This
    configuration is for simulated workers, which compute the same bits.

    Args:
        bits: the bits per element, 4 or 8.
        seed: the seed of the rounding, which is independent between workers, steps and the two phases.

    References:
        Alistarh et al. 2017 (arXiv 1610.02132) for stochastic rounding.
    """

    bits: int = 4
    seed: int = 0

    def __post_init__(self) -> None:
        check("bits", self.bits, isinstance(self.bits, int) and self.bits in (4, 8), "4 or 8")
        check_integer("seed", self.seed, 0)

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


class Peers(Protocol):
    """Processes that exchange messages."""

    rank: int
    size: int

    def all_to_all(self, rows: Tensor) -> Tensor:
        """Collective: send row i to peer i; row j of the result is from peer j."""


class Span(NamedTuple):
    """Consecutive elements of one gradient in a bucket.

    Attributes:
        start: the position of the first element in the bucket.
        length: the number of elements.
        group: the index of the first group among all groups of the model; None if the elements are sent exactly.
    """

    start: int
    length: int
    group: int | None


class QuantizedAllReduce:
    """The all-reduce of a model's gradients on one process.

    A group's noise depends on its place in the model, and all sums are taken in float64. So the result does not depend
    on how DDP fills its buckets, which it changes after the first step of each run, also of a resumed one.

    Args:
        config: the bits and the seed.
        parameters: the trained parameters, in the same order on all ranks.
    """

    def __init__(self, config: Quantized, parameters: Sequence[Tensor]) -> None:
        self.seed, self.quantizer = config.seed, kernels_for(parameters).group_quantizer(config.bits)
        self.groups, self.first_group = 0, dict[int, int]()
        for p in parameters:
            self.first_group[id(p)] = self.groups
            self.groups += _groups_of(p)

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
        """Return the words of :class:`Noise` for a pass: a row for this worker's gradient, and one for the mean."""
        words = torch.empty(2, self.groups + GROUP, dtype=torch.int32, device=device)
        for row, rank in zip(words, (worker, -1), strict=True):
            row.random_(-(2**31), 2**31, generator=seeded_generator(self.seed, rank, backward_pass, device))
        words[:, self.groups :].bitwise_or_(1)
        return words

    def average(self, bucket: Tensor, spans: Sequence[Span], words: Tensor, node: Peers, workers: Peers) -> None:
        """Collective: overwrite spans of a bucket with their mean over all processes.

        1. The processes of a node reduce-scatter exactly. Each then stands for its node in one shard.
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
        """
        matrices = [bucket[start : start + length] for start, length, group in spans if group is not None]
        vectors = [bucket[start : start + length] for start, length, group in spans if group is None]
        owners = node.size * workers.size
        groups = -(-sum(map(len, matrices)) // (GROUP * owners))  # of each owner
        elements = -(-sum(map(len, vectors)) // owners)
        messages = _Messages(groups, self.quantizer.record_bytes, elements, precise(bucket.dtype), bucket.device)

        # 1.
        shard = _reduce_scatter(matrices, groups * GROUP * owners, node)
        exact_shard = _reduce_scatter(vectors, elements * owners, node)
        # 2.
        sent = messages.new(workers.size)
        if matrices:
            of_gradient, of_mean = self._words_of(spans, words, groups * owners).view(2, node.size, -1)[:, node.rank]
            self.quantizer.encode(shard, Noise(of_gradient, words[0, self.groups :]), messages.records(sent))
        if vectors:
            messages.exact(sent).copy_(padded(exact_shard, elements * workers.size).view(workers.size, -1))
        del shard, exact_shard
        received = workers.all_to_all(sent)
        # 3.
        mean = messages.new(1)
        if matrices:
            noise = Noise(of_mean.view(workers.size, -1)[workers.rank], words[1, self.groups :])
            self.quantizer.average(messages.records(received), noise, messages.records(mean))
        if vectors:
            messages.exact(mean).copy_(mean_of_rows(messages.exact(received)))
        # 4.
        means = _all_gather(_all_gather(mean, workers), node).view(owners, -1)
        # 5.
        if matrices:
            self.quantizer.decode(messages.records(means), matrices)
        if vectors:
            scatter(messages.exact(means).flatten(), vectors)

    @staticmethod
    def _words_of(spans: Sequence[Span], words: Tensor, count: int) -> Tensor:
        """Return the words of the spans' groups, padded to a count."""
        parts = [words[:, group : group + length // GROUP] for _, length, group in spans if group is not None]
        return torch.cat([*parts, words.new_zeros(2, count - sum(part.shape[1] for part in parts))], 1)


def _groups_of(p: Tensor) -> int:
    """Return the whole groups of a matrix, or 0 for a vector, whatever dimensions of size 1 it has."""
    return local_tensor(p).numel() // GROUP if sum(size > 1 for size in p.shape) > 1 else 0


def _reduce_scatter(tensors: list[Tensor], length: int, node: Peers) -> list[Tensor]:
    """Collective: return this process's equal shard of the exact mean of some vectors, which are padded to a length."""
    if node.size == 1 or not tensors:
        return tensors
    rows = node.all_to_all(padded(tensors, length).view(node.size, -1))
    return [mean_of_rows(rows).to(precise(rows.dtype))]


def _all_gather(message: Tensor, peers: Peers) -> Tensor:
    """Collective: return each peer's message as a row. Unlike a ring, this takes one round trip."""
    return message if peers.size == 1 else peers.all_to_all(message.view(1, -1).expand(peers.size, -1))


class _Messages(NamedTuple):
    """The format of the messages to and from owners. Each is a row of bytes: the exact elements, then the records."""

    groups: int
    record_bytes: int
    elements: int
    dtype: torch.dtype
    device: torch.device

    def new(self, count: int) -> Tensor:
        size = self.elements * self.dtype.itemsize + self.groups * self.record_bytes
        return torch.zeros(count, size + -size % self.dtype.itemsize, dtype=torch.uint8, device=self.device)

    def exact(self, rows: Tensor) -> Tensor:
        return rows.view(self.dtype)[:, : self.elements]

    def records(self, rows: Tensor) -> Tensor:
        records = rows.narrow(1, self.elements * self.dtype.itemsize, self.groups * self.record_bytes)
        return records.unflatten(1, (self.groups, self.record_bytes))


class _SimulatedPeers:
    """Simulated workers as :class:`Peers`."""

    def __init__(self, workers: Workers) -> None:
        self._workers, self.rank, self.size = workers, workers.rank, workers.size

    def all_to_all(self, rows: Tensor) -> Tensor:
        return wait_for(self._workers.all_to_all(rows))


class _SimulatedHook(AveragedGradients):
    """Does for a simulated worker what DDP and the hook do for a process, with one bucket per dtype."""

    def __init__(self, optimizer: Optimizer, workers: Workers, config: Quantized) -> None:
        super().__init__(optimizer, workers)
        self._config, self._node, self._peers = config, _SimulatedPeers(Workers()), _SimulatedPeers(workers)
        self._all_reduce: QuantizedAllReduce | None = None

    def after_backward(self) -> None:
        """All-reduce the gradients."""
        if self.workers.size == 1:
            return
        used = [p for group in dense_gradients(self.workers, self.optimizer) for p in group]
        in_model = [p for p in self.module.parameters() if p.requires_grad] if self.module else []
        trained = {id(p): p for p in (*in_model, *self.trained_parameters())}
        if self._all_reduce is None or self._all_reduce.first_group.keys() != trained.keys():
            self._all_reduce = QuantizedAllReduce(self._config, [*trained.values()])
        all_reduce = self._all_reduce
        for dtype, device in dict.fromkeys((p.dtype, p.device) for p in used):
            parameters = [p for p in used if (p.dtype, p.device) == (dtype, device)]
            gradients = [_in_memory_order(p) for p in parameters]
            bucket = torch.cat([gradient.flatten() for gradient in gradients])
            words = all_reduce.draw(self.steps * PASSES_PER_STEP, self.workers.rank, device)
            all_reduce.average(bucket, all_reduce.spans(parameters), words, self._node, self._peers)
            means = bucket.split([gradient.numel() for gradient in gradients])
            torch._foreach_copy_(gradients, [mean.view_as(g) for mean, g in zip(means, gradients, strict=True)])


def _in_memory_order(p: Tensor) -> Tensor:
    """Return a view of a parameter's gradient with its elements in the order of DDP's bucket, such as channels-last."""
    assert p.grad is not None
    return local_tensor(p.grad.permute(sorted(range(p.dim()), key=p.stride, reverse=True)))
