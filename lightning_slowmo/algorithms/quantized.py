"""A quantized all-reduce at every step, which in 4 bits sends about a seventh of DDP's bytes for a dense model."""

from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, override

import torch
from lightning_utilities.core.rank_zero import rank_zero_info
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.algorithms.all_reduce import AveragedGradients, dense_gradients
from lightning_slowmo.communication.buckets import Bucket, wait_for
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.costs.bucket_sizes import PIECE
from lightning_slowmo.costs.model import EXCHANGES, HIDDEN
from lightning_slowmo.quantized.advice import warn_if_mostly_vectors, warn_of_four_bits
from lightning_slowmo.quantized.all_reduce import PASSES_PER_STEP, Job, QuantizedAllReduce, ResidualStore, mean_bits
from lightning_slowmo.quantized.kernels.piece import Placement, Span
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS
from lightning_slowmo.quantized.masks import gradient_hooks
from lightning_slowmo.quantized.precision import check_optimizers, classify, describe, is_elementwise
from lightning_slowmo.quantized.settings import QuantizedSettings
from lightning_slowmo.quantized.tables import TableAllReduce
from lightning_slowmo.runtime.base import Runtime
from lightning_slowmo.runtime.model_tensors import embedding_tables


@dataclass(frozen=True)
class Quantized(QuantizedSettings):
    """Average the gradients at every step with a reduce-scatter and an all-gather of 2, 4 or 8 bits.

    With the gradient ``g_i`` of each of n workers, all ranks get the same bits of ``Q(mean_i Q(g_i))``. ``Q`` rounds
    each group of 64 elements of a matrix stochastically, to levels that reach the group's largest magnitude. It is
    unbiased, so it needs no error-feedback residual. Vectors, such as biases and the scales of norms, are sent exactly.

    With ``error_feedback``, ``Q`` rounds to the nearest level, and both phases add their previous error::

        u_i = g_i + C(e_i);    q_i = Q(u_i);    e_i = u_i - q_i       each worker, then the reduce-scatter
        v = mean_i q_i + C(e);    q = Q(v);    e = v - q              each group's owner, then the all-gather

    ``C`` clamps a residual to the gap between the two highest levels of the group to which it is added. It drops one
    that is over twice that gap, as after a spike, and one whose gradient is exactly zero, as for a pruned weight.

    With 2 bits, ``Q`` scales the rows and columns of each whole tile of 64 × 64 elements, rotates its columns at
    random, and rounds them to four levels. Rows and columns of zeros stay zero, but single zeros do not. So matrices
    with a gradient hook on all ranks keep 4 bits, as do edges and thin matrices. Embedding tables that no dense layer
    shares keep 8. There is no error feedback, so an optimizer that is not known to be elementwise is refused, unless
    ``error_feedback`` is False.

    Processes run this as a communication hook of DDP: see :class:`~lightning_slowmo.QuantizedStrategy`. This
    configuration is for simulated workers, which compute the same bits.

    Args:
        bits: the bits per element: 2, 4 or 8. None is 4 under SGD, Adam and the other optimizers that are known to be
            elementwise, with 8 for embedding tables that no dense layer shares, and 8 under any other optimizer.
        seed: the seed of the rounding, which is independent between workers, steps and the two phases.
        error_feedback: whether to use error feedback instead of stochastic rounding. None uses it unless the optimizer
            is known to be elementwise. The residuals take up to 3 bytes per parameter. A save sets them to zero, so
            that a resume is bit-exact.

    References:
        Alistarh et al. 2017 (arXiv 1610.02132) for stochastic rounding, Tang et al. 2019 (arXiv 1905.05957) for error
        feedback in both phases, and Vargaftik et al. 2022 (arXiv 2108.08842) for the rounding after a rotation.
    """

    _of_other_presets = (("bits", 2),)  # quantized_2bit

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

    _tables: TableAllReduce

    def __init__(self, optimizer: Optimizer, workers: Workers, config: Quantized) -> None:
        super().__init__(optimizer, workers)
        self._config, self._node, self._peers = config, _SimulatedPeers(Workers()), _SimulatedPeers(workers)
        self._all_reduce: QuantizedAllReduce | None = None
        self._residuals = ResidualStore()
        self._chosen_for: list[Optimizer] = []
        self._masked: set[Tensor] = set()
        self._spans: dict[tuple[torch.dtype, torch.device], tuple[Hashable, list[Span]]] = {}  # with their members

    def after_backward(self) -> None:
        """All-reduce the gradients."""
        if self.workers.size == 1:
            return
        used = [p for group in dense_gradients(self.workers, self.optimizer) for p in group]
        held, in_model = self.own_parameters(), [*self.module.parameters()] if self.module else []
        every, has_gradient = {id(p): p for p in (*in_model, *held, *used)}, set(map(id, used))
        rows = self.workers.gather_objects(bytes(p.requires_grad or id(p) in has_gradient for p in every.values()))
        trained = {id(p): p for p, *flags in zip(every.values(), *set(rows), strict=True) if any(flags)}
        all_reduce, optimizers = self._all_reduce, [*self.given_optimizers, self.optimizer]
        is_due = self._find_masks([*trained.values()]) or self._chosen_for != optimizers
        if not all_reduce or is_due or all_reduce.first_group.keys() != trained.keys():
            all_reduce = self._all_reduce = self._new_all_reduce([*trained.values()], optimizers)
        # Residuals need the same bucket in every step, so unused parameters then send zeros, as they do under DDP.
        sent = [p for p in held if id(p) in trained] if all_reduce.precision.error_feedback else used
        self._residuals.begin_pass()
        self._tables.begin_pass()
        for dtype, device in dict.fromkeys((p.dtype, p.device) for p in sent):
            parameters = [p for p in sent if (p.dtype, p.device) == (dtype, device)]
            gradients = Bucket(parameters, tensors=map(_in_memory_order, parameters))
            bucket = torch.cat([gradient.flatten() for gradient in gradients.tensors])
            words = all_reduce.draw(self.steps * PASSES_PER_STEP, self.workers.rank, device)
            residuals = self._residuals.of((dtype, device), parameters)
            spans = self._spans_of(all_reduce, parameters)
            all_reduce.average(bucket, spans, words, self._node, self._peers, residuals)
            if self._tables.apart:
                self._tables.set_aside(parameters, bucket)
                self._tables.average(words, self._residuals, self._run)
            gradients.write(bucket)

    def _run(self, jobs: Iterable[Job]) -> None:
        for job in jobs:
            sum(job(self._node, self._peers))

    def _find_masks(self, parameters: list[Tensor]) -> bool:
        """Collective: with 2 bits, note the matrices with a gradient hook on all workers, and return if any is new."""
        if self._config.bits != TILE_BITS:
            return False
        rows = self.workers.gather_objects(bytes(bool(gradient_hooks(p)) for p in parameters))
        masked = {p for p, *flags in zip(parameters, *set(rows), strict=True) if all(flags)} - self._masked
        self._masked |= masked
        return bool(masked)

    def _spans_of(self, all_reduce: QuantizedAllReduce, parameters: list[Tensor]) -> list[Span]:
        """Return the spans of a bucket, which are kept for as long as it has the same parameters."""
        kind = parameters[0].dtype, parameters[0].device
        members = *map(id, parameters), self._tables.apart
        if kind not in self._spans or self._spans[kind][0] != members:
            self._spans[kind] = members, all_reduce.spans(parameters, self._tables.apart)
        return self._spans[kind][1]

    def _new_all_reduce(self, parameters: list[Tensor], optimizers: list[Optimizer]) -> QuantizedAllReduce:
        """Return an all-reduce with the precision for all of the model's optimizers, and log that."""
        check_optimizers(self._config, kinds := classify(optimizers))
        self._chosen_for = optimizers
        tables = embedding_tables(self.module) if self.module else set()
        all_reduce = QuantizedAllReduce(self._config, parameters, tables, is_elementwise(kinds), self._masked)
        worker_sizes = (1,) * self.workers.size
        piece = PIECE["cpu" if parameters[0].is_cpu else "cuda"].most if parameters else 0
        self._tables = TableAllReduce(all_reduce, parameters, tables, worker_sizes, piece)
        if len(devices := {p.device for p in parameters}) == 1:
            # The check of a GPU's kernels covers all ranks, so the workers share the first one's.
            all_reduce._prepare(Placement(worker_sizes, 1), devices.pop(), {p.dtype for p in parameters})
        self._spans.clear()
        self._residuals.restart()
        if self.workers.rank == 0 and self.optimizer is optimizers[0]:
            bits = mean_bits({all_reduce: parameters})
            what, why = describe(self._config, kinds, bool(all_reduce.table_groups), bits)
            rank_zero_info(f"Quantized all-reduce in {what} on {self.workers.size} simulated workers, {why}")
            warn_if_mostly_vectors(parameters)
            warn_of_four_bits(self._config.bits, kinds)
        return all_reduce

    @override
    def state_dict(self, names: Mapping[Tensor, str], replicated: bool) -> dict[str, Any]:
        """Return the state for a checkpoint, and continue as a run does that resumes from it."""
        self._residuals.restart()
        return super().state_dict(names, replicated)

    @override
    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Restore the result of :meth:`state_dict`."""
        self._residuals.restart()
        super().load_state_dict(names, saved)


def _in_memory_order(p: Tensor) -> Tensor:
    """Return a view of a parameter's gradient with its elements in the order of DDP's bucket, such as channels-last.

    An unused parameter gets zeros, which it does not keep.
    """
    gradient = torch.zeros_like(p) if p.grad is None else p.grad
    return gradient if p.dim() < 2 else gradient.permute(sorted(range(p.dim()), key=p.stride, reverse=True))
