"""The collectives of one piece of a bucket: a quantized reduce-scatter and all-gather, within and between nodes."""

from collections.abc import Callable, Collection, Container, Hashable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Protocol

import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.compression.base import seeded_generator
from lightning_slowmo.profiling import labelled
from lightning_slowmo.quantized.kernels import cpu_kernels
from lightning_slowmo.quantized.kernels.groups import GROUP, GroupQuantizer, padded, scatter
from lightning_slowmo.quantized.kernels.piece import Piece, Placement, Residuals, Rounding, Span
from lightning_slowmo.quantized.kernels.piece_check import checked_kernels
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS
from lightning_slowmo.quantized.precision import choose_precision
from lightning_slowmo.quantized.settings import BitsAlone, QuantizedSettings
from lightning_slowmo.quantized.spans import groups_of, spans_of

PASSES_PER_STEP = 2**20
"""The backward passes of one optimizer step that get noise of their own. Step t starts at pass ``t * 2**20``."""


class Peers(Protocol):
    """Processes that exchange messages."""

    rank: int
    size: int

    def all_to_all(self, rows: Tensor) -> Tensor:
        """Collective: send row i to peer i; row j of the result is from peer j."""

    def _uneven_all_to_all(self, rows: Tensor, senders: int) -> Tensor:
        """Collective: send rows to the first peers, and receive from the first ``senders``; for unequal nodes only."""


Job = Callable[[Peers, Peers], Iterator[int]]
"""Exchanges in the stages of :func:`piece_stages`, given the processes of this node and one process per worker."""


class ResidualStore:
    """The error-feedback residuals of a model's buckets on one process.

    Checkpoints do not have them. Instead, a save calls :meth:`restart`, after which the run continues as a resumed one
    does. A bucket's parameters determine which process has a residual, and DDP rebuilds its buckets early in each run.
    So the errors of the passes before that rebuild are not kept, whether or not one follows.
    """

    def __init__(self) -> None:
        self.restart()

    def restart(self) -> None:
        """Free the residuals, and count the passes from zero."""
        self._passes, self._keeps = 0, False
        self._buckets: dict[Hashable, tuple[list[int], dict[Hashable, Residuals]]] = {}

    def begin_pass(self, passes_before_rebuild: int = 1) -> None:
        """Count a backward pass."""
        self._passes += 1
        self._keeps = self._passes > passes_before_rebuild

    def of(self, bucket: Hashable, parameters: Iterable[Tensor]) -> dict[Hashable, Residuals] | None:
        """Return a bucket's residuals, or None if this pass keeps none. They are dropped if its parameters change."""
        if not self._keeps:
            return None
        members = [*map(id, parameters)]
        if bucket not in self._buckets or self._buckets[bucket][0] != members:
            self._buckets[bucket] = members, {}
        return self._buckets[bucket][1]


class QuantizedAllReduce:
    """The all-reduce of a model's gradients on one process.

    A group's noise depends on its place in the model, and all sums are taken in float64. So the result does not depend
    on how DDP fills its buckets, which it changes after the first step of each run, also of a resumed one.

    Args:
        config: the bits and the kind of rounding.
        parameters: the trained parameters, in the same order on all ranks.
        tables: the embedding tables that no dense layer shares.
        elementwise: whether all optimizers are known to be elementwise.
        masked: the matrices whose single zeros must stay zero, and which are therefore not sent in tiles.
    """

    def __init__(
        self,
        config: QuantizedSettings | BitsAlone,
        parameters: Sequence[Tensor],
        tables: Collection[Tensor] = frozenset(),
        elementwise: bool = True,
        masked: Collection[Tensor] = frozenset(),
    ) -> None:
        self._masked = {*map(id, masked)}
        self.seed, self.precision = config.seed, choose_precision(config, elementwise)
        self._group_bits = max(self.precision.bits, 4)  # beside tiles, of the edges and the thin matrices
        widths = {self.precision.bits, self._group_bits, self.precision.table_bits}
        self._quantizers, self._fused = cpu_kernels(parameters, widths)
        self.quantizer = self._quantizers[self.precision.bits]
        self.groups, self.first_group = 0, dict[int, int]()
        for p in parameters:
            self.first_group[id(p)] = self.groups
            self.groups += groups_of(p)
        apart = [p for p in parameters if p in tables and self.precision.table_bits != self.precision.bits]
        self.table_groups = [range(self.first_group[id(p)], self.first_group[id(p)] + groups_of(p)) for p in apart]
        self._worker_sizes: tuple[int, ...] = ()
        self._pieces: dict[Hashable, Piece] = {}

    def _prepare(self, place: Placement, device: torch.device, dtypes: Iterable[torch.dtype]) -> None:
        """Set the sizes of the workers, which otherwise count as equal, and compile and check a GPU's kernels."""
        self._worker_sizes = place.worker_sizes
        bits, table_bits, error_feedback = self.precision
        fused = {}
        for each in dict.fromkeys([bits, self._group_bits, table_bits if self.table_groups else bits]):
            if not (fused := checked_kernels(device, dtypes, each, place, error_feedback)):
                break
        self._fused |= fused

    def spans(self, parameters: Iterable[Tensor], apart: Container[int] = ()) -> list[Span]:
        """Return the spans of a bucket of these parameters, without the whole groups of those that are ``apart``."""
        spans, start = list[Span](), 0
        for p in parameters:
            group, length = self.first_group[id(p)], local_tensor(p).numel()
            if id(p) in apart:
                rest = length % GROUP
                spans.append(Span(start + length - rest, rest, None))
            else:
                tiled = self.precision.bits == TILE_BITS and not self._in_table(group) and id(p) not in self._masked
                spans += spans_of(p, start, group, tiled)
            start += length
        return [span for span in spans if span.length]

    def bits_of(self, parameters: Iterable[Tensor]) -> float:
        """Return the bits in which some gradients are sent whole, with their scales."""
        return sum(self._bits_of(span) * span.length for span in self.spans(parameters))

    def by_bits(self, spans: Sequence[Span]) -> list[list[Span]]:
        """Divide spans into those of tiles, of groups and of tables. A piece has one number of bits.

        The exact elements join the tiles if there are any, and otherwise the groups.
        """
        parts: dict[int, list[Span]] = {bits: [] for bits in sorted(self._quantizers)}
        of_exact = TILE_BITS if any(span.is_tiled for span in spans) else self._group_bits
        for span in spans:
            parts[of_exact if span.group is None else self._quantizer_of(span).bits].append(span)
        return [part for part in parts.values() if part]

    def _bits_of(self, span: Span) -> float:
        return 32 if span.group is None else 8 * self._quantizer_of(span).record_bytes / GROUP

    def _quantizer_of(self, span: Span) -> GroupQuantizer:
        bits = self.precision.table_bits if self._in_table(span.group) else self._group_bits
        return self._quantizers[TILE_BITS if span.is_tiled else bits]

    def _in_table(self, group: int | None) -> bool:
        return group is not None and any(group in groups for groups in self.table_groups)

    def draw(self, backward_pass: int, worker: int, device: torch.device) -> Tensor:
        """Return the words of :class:`Noise` for a pass: a row for this worker's gradient, and one for the mean.

        With error feedback, which has no noise, the rows are empty.
        """
        if self.precision.error_feedback:
            return torch.empty(2, 0, dtype=torch.int32, device=device)
        words = torch.empty(2, self.groups + GROUP, dtype=torch.int32, device=device)
        for row, rank in zip(words, (worker, -1), strict=True):
            _fill_with_words(row, seeded_generator(self.seed, rank, backward_pass, device))
        words[:, self.groups :].bitwise_or_(1)
        return words

    def average(
        self,
        bucket: Tensor,
        spans: Sequence[Span],
        words: Tensor,
        node: Peers,
        workers: Peers,
        residuals: dict[Hashable, Residuals] | None = None,
    ) -> int:
        """Collective: overwrite spans of a bucket with their mean over all processes, as :func:`piece_stages` does.

        Args:
            bucket: the gradients as one vector.
            spans: the part of the bucket to average.
            words: the result of :meth:`draw`.
            node: the processes that form one worker, or this one alone.
            workers: one process of each worker, all with the same rank in their node.
            residuals: the result of :meth:`ResidualStore.of`. With None, error feedback neither adds nor keeps errors.

        Returns:
            The bytes that this worker has sent to the others, with all its processes.
        """
        return sum(sum(self._stages(bucket, part, words, node, workers, residuals)) for part in self.by_bits(spans))

    def _stages(
        self,
        bucket: Tensor,
        spans: Sequence[Span],
        words: Tensor,
        node: Peers,
        workers: Peers,
        residuals: dict[Hashable, Residuals] | None = None,
    ) -> Iterator[int]:
        """Collective: average the spans of one piece, in the stages of :func:`piece_stages`."""
        if any(0 < span.width < GROUP for span in spans):  # the groups of an edge are consecutive only in a copy
            views = [span.of(bucket) for span in spans]
            *starts, length = accumulate((span.length for span in spans), initial=0)
            copy = padded(views, length)
            packed = [Span(start, span.length, span.group) for start, span in zip(starts, spans, strict=True)]
            yield from self._stages(copy, packed, words, node, workers, residuals)
            scatter(copy, views)
            return
        piece = self._piece(spans, bucket.dtype, node, workers)
        rounding: Rounding = words
        if self.precision.error_feedback and node.rank < piece.shards:
            residuals = {} if residuals is None else residuals
            if piece not in residuals:
                residuals[piece] = piece.new_residuals(bucket.device)
            rounding = residuals[piece]
        yield from piece_stages(piece, bucket, rounding, node, workers)

    def _piece(self, spans: Sequence[Span], dtype: torch.dtype, node: Peers, workers: Peers) -> Piece:
        place = self._place(node, workers)
        key = tuple(spans), dtype, place
        if (piece := self._pieces.get(key)) is None:
            quantizer = self._quantizer_of(next((span for span in spans if span.group is not None), spans[0]))
            piece = self._pieces[key] = self._fused.get(dtype, Piece)(spans, dtype, place, quantizer)
        return piece

    def piece_of_table(self, span: Span, dtype: torch.dtype, node: Peers, workers: Peers) -> Piece:
        """Return a piece with the bits of tables, for a copy of some of their groups. It serves one pass."""
        quantizer = self._quantizers[self.precision.table_bits]
        return self._fused.get(dtype, Piece)([span], dtype, self._place(node, workers), quantizer)

    def _place(self, node: Peers, workers: Peers) -> Placement:
        return Placement(self._worker_sizes or (node.size,) * workers.size, node.size, node.rank, workers.rank)


def piece_stages(piece: Piece, bucket: Tensor, rounding: Rounding, node: Peers, workers: Peers) -> Iterator[int]:
    """Collective: average a piece, and yield the bytes sent before and after the exchanges between workers.

    1. The processes of a node reduce-scatter exactly. Each then stands for its node in one shard.
       The smallest node sets the number of shards, and the further processes of a larger one skip steps 2 and 3.
    2. Each worker quantizes its shard, and sends one part to each owner.
    3. Each owner averages its part over the workers, and quantizes the mean.
    4. The owners all-gather their means, and then the processes of a node all-gather their shards.
    5. Each process decodes the same bytes, also those of its own part.

    On a GPU, the exchanges between workers have a stream of their own, so ``sent`` and ``means`` live until the end.
    """
    with labelled("encode"):
        gradients = scatter_shards(piece.split(bucket), node) if piece.hierarchical else bucket  # 1.
        sent = piece.encode(gradients, rounding) if node.rank < piece.shards else None  # 2.
    del gradients
    yield 0
    if sent is not None:
        with labelled("reduce_scatter"):
            mean = piece.average(workers.all_to_all(sent), rounding)  # 3.
        with labelled("all_gather"):
            means = workers.all_to_all(mean)  # 4. Unlike a ring, this takes one round trip.
    else:
        means = bucket.new_empty(piece.workers, piece.message_bytes, dtype=torch.uint8)
    yield 2 * piece.shards * (piece.workers - 1) * piece.message_bytes
    with labelled("decode"):
        piece.decode(gather_shards(means, node, piece.shards), bucket)  # 5.


def mean_bits(parameters: Mapping[QuantizedAllReduce, Sequence[Tensor]]) -> float:
    """Return the bits per element of some all-reduces' parameters, with the scales, and 32 for an exact element."""
    elements = sum(local_tensor(p).numel() for own in parameters.values() for p in own)
    return sum(each.bits_of(own) for each, own in parameters.items()) / max(1, elements)


def _fill_with_words(row: Tensor, generator: torch.Generator) -> None:
    """Draw uniform int32. For a range, a CPU divides 64 random bits by its size; their lower half is the same word."""
    if row.is_cpu:
        row.copy_(torch.empty_like(row, dtype=torch.int64).random_(-(2**63), None, generator=generator))
        row.bitwise_xor_(-(2**31))
    else:
        row.random_(-(2**31), 2**31, generator=generator)


def scatter_shards(rows: Tensor, node: Peers) -> Tensor:
    """Collective: return this process's shard from each process of the node, or no rows if it has no shard."""
    if len(rows) < node.size:
        return node._uneven_all_to_all(rows, node.size if node.rank < len(rows) else 0)
    return node.all_to_all(rows) if node.size > 1 else rows


def gather_shards(means: Tensor, node: Peers, shards: int) -> Tensor:
    """Collective: return the means of all shards. A process without a shard gives only the shape."""
    if node.size == 1:
        return means
    copies = means.view(1, -1).expand(node.size if node.rank < shards else 0, -1)
    return node._uneven_all_to_all(copies, shards) if shards < node.size else node.all_to_all(copies)
