"""All-reduces only those groups of a model's untied embedding tables in which some rank has a gradient.

The tables are set aside until the end of a backward pass. The ranks then exchange one bit per group, copy the touched
groups into pieces, and all-reduce those. A group keeps its noise and its error-feedback residuals, and a group of zeros
would have had a mean of zeros and no residual. So the result has the same bits as if the whole tables were sent.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import local_tensor
from lightning_slowmo.profiling import labelled
from lightning_slowmo.quantized.advice import is_matrix
from lightning_slowmo.quantized.all_reduce import Peers, QuantizedAllReduce, ResidualStore, piece_stages
from lightning_slowmo.quantized.kernels.groups import GROUP
from lightning_slowmo.quantized.kernels.piece import Piece, Residuals, Span
from lightning_slowmo.quantized.touched_groups import Block, Layout, Run, Selection, lay_out, touched_anywhere

WORTHWHILE = 0.1
"""The share of a model's bytes from which tables are worth an exchange, and on a GPU a wait of the host."""

DENSE, DENSE_PASSES, RETRY_PASSES = 0.75, 3, 200
"""A table of which so large a share is touched in so many passes in a row is sent whole, and tried again that often."""


class TableAllReduce:
    """The all-reduce of a model's tables on one process. Its decisions rest only on what all ranks have exchanged.

    Args:
        all_reduce: the all-reduce of the model, which has the precision and the kernels.
        parameters: the trained parameters.
        tables: the embedding tables that no dense layer shares.
        worker_sizes: the number of processes of each worker.
        piece_numel: the most elements of a piece.

    Attributes:
        touched: by the ``id`` of each table, a moving average of the share of its groups that a pass touches.
        apart: the ``id`` of each table whose whole groups this pass leaves out of its bucket's pieces.
    """

    def __init__(
        self,
        all_reduce: QuantizedAllReduce,
        parameters: Sequence[Tensor],
        tables: Collection[Tensor],
        worker_sizes: Sequence[int],
        piece_numel: int,
    ) -> None:
        self._all_reduce = all_reduce
        self._worker_sizes = worker_sizes
        self._has_residuals = all_reduce.precision.error_feedback
        self._lanes = min(worker_sizes) * len(worker_sizes) if self._has_residuals else 1
        self._most = max(piece_numel // GROUP, 1)
        own = [p for p in parameters if p in tables and local_tensor(p).numel() >= GROUP]
        total = all_reduce.bits_of(parameters)
        is_worthwhile = len(worker_sizes) > 1 and all_reduce.bits_of(own) >= WORTHWHILE * total
        self._shares = {id(p): all_reduce.bits_of([p]) / total for p in own if is_worthwhile}
        self._blocks = {id(p): [*self._blocks_of(p)] for p in own if is_worthwhile}
        self.touched = {id(p): 1.0 for p in parameters if p in tables}
        self._searches = Counter[int]()
        self._passes = 0
        self._dense_passes = Counter[int]()
        self._gradients: dict[Block, Tensor] = {}
        self._layouts_of_whole: dict[tuple[Block, ...], list[Layout]] = {}
        self._searched: frozenset[int] = frozenset()
        self.apart: frozenset[int] = frozenset()

    def _blocks_of(self, p: Tensor) -> Iterator[Block]:
        groups = local_tensor(p).numel() // GROUP
        for first in range(0, groups, self._most):
            in_model = self._all_reduce.first_group[id(p)] + first if is_matrix(p) else None
            yield Block(id(p), first, min(self._most, groups - first), in_model)

    def begin_pass(self) -> None:
        """Choose the tables that are searched for zeros in this pass, and forget any of an interrupted pass."""
        self._gradients = {}
        self._passes += 1
        retries = self._passes % RETRY_PASSES == 0
        sparse = [table for table in self._shares if retries or self._dense_passes[table] < DENSE_PASSES]
        self._searched = frozenset(sparse if sum(self._shares[table] for table in sparse) >= WORTHWHILE else ())
        # A bucket's pieces would give the residuals of a dense table to other owners.
        self.apart = frozenset(self._shares) if self._has_residuals else self._searched

    def close(self) -> None:
        """Release the memory."""
        self._gradients.clear()
        self._layouts_of_whole.clear()

    def set_aside(self, parameters: Iterable[Tensor], bucket: Tensor) -> None:
        """Keep the gradients of a bucket's tables that are :attr:`apart`, for :meth:`average`."""
        start = 0
        for p in parameters:
            if id(p) in self.apart:
                for block in self._blocks[id(p)]:
                    elements = bucket.narrow(0, start + block.first * GROUP, block.groups * GROUP)
                    self._gradients[block] = elements.view(-1, GROUP)
            start += local_tensor(p).numel()

    def average(self, words: Tensor, residuals: ResidualStore, run: Run) -> int:
        """Collective: overwrite the gradients that were set aside with their means, and return the elements sent."""
        gradients, self._gradients = self._gradients, {}
        with labelled("find_touched_rows"):
            touched = self._find_touched(gradients, run)
        kinds = defaultdict[Hashable, list[Block]](list)
        for block, gradient in gradients.items():
            kinds[gradient.dtype, block.in_model is None].append(block)
        layouts = [each for blocks in kinds.values() for each in self._lay_out(blocks, touched, words.device)]
        kept = residuals.of("tables", ())
        run([partial(self._stages, layout, gradients, words, {} if kept is None else kept) for layout in layouts])
        return sum(self._lanes * layout.depth * GROUP for layout in layouts)

    def _find_touched(self, gradients: Mapping[Block, Tensor], run: Run) -> dict[Block, np.ndarray]:
        """Collective: return the touched groups of the blocks that are searched, and note which tables are dense."""
        blocks = [block for block in gradients if block.table in self._searched]
        if not blocks:
            return {}
        flags = touched_anywhere([gradients[block] for block in blocks], self._worker_sizes, run)
        touched = dict(zip(blocks, flags, strict=True))
        for table in {block.table for block in blocks}:
            count = sum(np.count_nonzero(touched[block]) for block in self._blocks[table])
            share = count / sum(block.groups for block in self._blocks[table])
            self._dense_passes[table] = self._dense_passes[table] + 1 if share > DENSE else 0
            self._searches[table] += 1
            self.touched[table] += (share - self.touched[table]) / min(self._searches[table], RETRY_PASSES)
        return touched

    def _lay_out(self, blocks: list[Block], touched: Mapping[Block, np.ndarray], device: torch.device) -> list[Layout]:
        """Return the pieces for some blocks. Those that were not searched are sent whole, alike in every pass."""
        if not touched and tuple(blocks) in self._layouts_of_whole:
            return self._layouts_of_whole[tuple(blocks)]
        flags = {block: touched[block] if block in touched else np.ones(block.groups, bool) for block in blocks}
        layouts = lay_out(flags, self._lanes, self._most, device)
        if not touched:
            self._layouts_of_whole[tuple(blocks)] = layouts
        return layouts

    def _stages(
        self,
        layout: Layout,
        gradients: Mapping[Block, Tensor],
        words: Tensor,
        kept: dict[Hashable, Residuals],
        node: Peers,
        workers: Peers,
    ) -> Iterator[int]:
        """Collective: copy a layout's groups into a piece, average it, and copy the means back."""
        if not layout.depth:
            for selection in layout.selections:
                kept.pop(selection.block, None)
            yield from (0, 0)
            return
        first = layout.selections[0].block
        copy = gradients[first].new_zeros(self._lanes * layout.depth, GROUP)
        selections = [each for each in layout.selections if each.lane_starts[-1]]
        for block, groups, slots, *_ in selections:
            copy.index_copy_(0, slots, gradients[block].index_select(0, groups))
        span = Span(0, copy.numel(), None if first.in_model is None else 0)
        piece = self._all_reduce.piece_of_table(span, copy.dtype, node, workers)
        if self._has_residuals:
            residuals = piece.new_residuals(copy.device)
            pairs = [pair for each in layout.selections for pair in _residual_pairs(piece, residuals, each, kept)]
            for pair in pairs:
                pair.of_piece.index_copy_(0, pair.slots, pair.of_block.index_select(0, pair.places))
            yield from piece_stages(piece, copy.view(-1), residuals, node, workers)
            for pair in pairs:
                pair.of_block.zero_().index_copy_(0, pair.places, pair.of_piece.index_select(0, pair.slots))
        else:
            noise = words if first.in_model is None else _noise_of(selections, words, len(copy))
            yield from piece_stages(piece, copy.view(-1), noise, node, workers)
        for block, groups, slots, *_ in selections:
            gradients[block].index_copy_(0, groups, copy.index_select(0, slots))


def _noise_of(selections: Iterable[Selection], words: Tensor, count: int) -> Tensor:
    """Return the words of a piece with ``count`` slots: each group's own, and then those of the columns."""
    noise = torch.cat([words.new_zeros(2, count), words[:, -GROUP:]], 1)
    for block, groups, slots, *_ in selections:
        noise.index_copy_(1, slots, words.narrow(1, block.in_model or 0, block.groups).index_select(1, groups))
    return noise


class _ResidualPair(NamedTuple):
    """The residuals of one phase for a piece and for a block, and the indices of the touched groups in each."""

    of_piece: Tensor
    slots: Tensor
    of_block: Tensor
    places: Tensor


def _residual_pairs(
    piece: Piece, residuals: Residuals, selection: Selection, kept: dict[Hashable, Residuals]
) -> Iterator[_ResidualPair]:
    """Yield the worker's residuals, which a process has for the lanes of its shard, and the owner's for its lane."""
    block, place = selection.block, piece.place
    if block.in_model is None or place.rank >= piece.shards:
        return
    depth = -(-block.groups // piece.owners)
    if block not in kept:
        zeros = residuals.owner.new_zeros
        kept[block] = Residuals(zeros(piece.workers * depth, GROUP), zeros(depth, GROUP))
    of_shard = range(place.rank * piece.workers, (place.rank + 1) * piece.workers)
    own = of_shard[place.worker : place.worker + 1]
    for of_piece, of_block, lanes in zip(residuals, kept[block], (of_shard, own), strict=True):
        part = slice(selection.lane_starts[lanes.start], selection.lane_starts[lanes.stop])
        slots = selection.slots[part] - lanes.start * piece.groups
        yield _ResidualPair(of_piece, slots, of_block, selection.places[part] - lanes.start * depth)
