"""Finds the groups of embedding tables in which any rank has a gradient, and lays them out as the slots of pieces."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from lightning_slowmo.compression.packing import pack, unpack
from lightning_slowmo.quantized.all_reduce import Job, Peers, gather_shards, scatter_shards
from lightning_slowmo.quantized.kernels.groups import padded
from lightning_slowmo.quantized.kernels.piece import ALIGNMENT

Run = Callable[[Sequence[Job]], None]
"""Collective: run jobs, and let the caller's later work follow them."""


class Block(NamedTuple):
    """Consecutive groups of a table that fit into one piece.

    Attributes:
        table: the ``id`` of the table.
        first: the index of the first group in the table.
        groups: the number of groups.
        in_model: the index of the first group in the model, which selects its noise; None if it is sent exactly.
    """

    table: int
    first: int
    groups: int
    in_model: int | None


class Selection(NamedTuple):
    """The touched groups of a block, lane by lane.

    Attributes:
        block: the block.
        groups: their indices in the block.
        slots: their indices in the piece.
        places: their indices in the block if it were stored lane by lane.
        lane_starts: where each lane begins in these tensors, and where the last one ends.
    """

    block: Block
    groups: Tensor
    slots: Tensor
    places: Tensor
    lane_starts: list[int]


class Layout(NamedTuple):
    """The selections that share a piece, and the slots of each of its lanes."""

    selections: list[Selection]
    depth: int


class _Lanes(NamedTuple):
    """The places of a block's touched groups, and their number in each lane."""

    block: Block
    places: np.ndarray
    counts: np.ndarray


def touched_anywhere(gradients: Sequence[Tensor], worker_sizes: Sequence[int], run: Run) -> list[np.ndarray]:
    """Collective: return for each row of some matrices whether any rank has a bit set in it. The host waits for it."""
    lengths = [len(each) for each in gradients]
    shards = min(worker_sizes)
    count = sum(lengths) + -sum(lengths) % (8 * ALIGNMENT * shards)
    flags = padded([each.view(torch.uint8).amax(1) for each in gradients], count).clamp_(max=1)
    mask = pack(flags, 1)
    run([partial(_unite, mask.view(shards, -1), len(worker_sizes))])
    united = unpack(mask.cpu(), count, 1).numpy().view(bool)
    return np.split(united, np.cumsum(lengths))[:-1]


def _unite(mask: Tensor, worker_count: int, node: Peers, workers: Peers) -> Iterator[int]:
    """Collective: overwrite a mask, which has a row for each shard, with its union over all processes."""
    shards, length = mask.shape
    of_node = _union(scatter_shards(mask, node))
    yield 0
    has_shard = node.rank < shards
    of_all = _union(workers.all_to_all(of_node.expand(worker_count, -1))) if has_shard else mask.new_empty(1, length)
    yield shards * (worker_count - 1) * length
    mask.copy_(gather_shards(of_all, node, shards))


def _union(rows: Tensor) -> Tensor:
    while len(rows) > 1:
        half = (len(rows) + 1) // 2
        rows = rows[:half] | rows[-half:]
    return rows


def lay_out(touched: Mapping[Block, np.ndarray], lanes: int, most: int, device: torch.device) -> list[Layout]:
    """Assign the touched groups of some blocks to pieces of about ``most`` slots at most.

    A piece is cut into ``lanes`` parts of equal depth, and group i of a block always lies in lane ``i % lanes``. With a
    lane for each owner, a group therefore keeps its owner, and that owner's error-feedback residual, from step to step.

    Example:
        >>> touched = {Block(0, 0, 6, 0): np.array([1, 0, 1, 1, 1, 0], bool)}
        >>> [([selection], depth)] = lay_out(touched, lanes=2, most=8, device=torch.device("cpu"))
        >>> selection.groups.tolist(), selection.slots.tolist(), depth
        ([0, 2, 4, 3], [0, 1, 2, 3], 3)
    """
    pieces: list[list[_Lanes]] = [[]]
    filled = np.zeros(lanes, np.int64)
    for block, flags in touched.items():
        by_lane = np.pad(flags, (0, -block.groups % lanes)).reshape(-1, lanes).T
        places = np.flatnonzero(by_lane)
        counts = np.diff(np.searchsorted(places, np.arange(lanes + 1) * by_lane.shape[1]))
        if pieces[-1] and lanes * (filled + counts).max() > most:
            pieces.append([])
            filled[:] = 0
        pieces[-1].append(_Lanes(block, places, counts))
        filled += counts
    return [_layout(blocks, lanes, device) for blocks in pieces]


def _layout(blocks: Sequence[_Lanes], lanes: int, device: torch.device) -> Layout:
    depth = int(np.sum([each.counts for each in blocks], 0).max())
    next_slots = np.arange(lanes) * depth
    selections = []
    for block, places, counts in blocks:
        lane, within = np.divmod(places, -(-block.groups // lanes))
        starts = np.concatenate([[0], counts.cumsum()])
        slots = np.arange(len(places)) + (next_slots - starts[:-1])[lane]
        indices = torch.from_numpy(np.stack([within * lanes + lane, slots, places])).to(device, non_blocking=True)
        selections.append(Selection(block, indices[0], indices[1], indices[2], starts.tolist()))
        next_slots += counts
    return Layout(selections, depth)
