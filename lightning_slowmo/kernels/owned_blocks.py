"""The blocks that a worker reduces, and the batches in which the plain kernels take them."""

from collections.abc import Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from torch import Tensor

from lightning_slowmo.communication.layout import consecutive
from lightning_slowmo.compression.owner_messages import OwnerMessages
from lightning_slowmo.kernels.orthogonalize import BLOCK_ROWS

BATCH, GPU_BATCH = 1, 2**31
"""How many elements are reduced at a time. A CPU takes a single block, which stays in its cache. A GPU takes all,
because it pays for each launch."""

FREE_PADDING = 2**21
"""The padding that a GPU is estimated to orthogonalize in the time that the launches for another stack would take."""


class Run(NamedTuple):
    """Consecutive blocks of one width: their place in the batch, that width, and the number of rows of each."""

    elements: slice
    width: int
    heights: list[int]


class Batch(NamedTuple):
    """Consecutive blocks that are decoded together.

    Attributes:
        blocks: their indices.
        elements: their place in the vector of all blocks.
        lengths: the number of elements of each.
        heights: the number of rows of each.
        stacks: their runs, in groups that are padded to one shape and orthogonalized together.
    """

    blocks: range
    elements: slice
    lengths: tuple[int, ...]
    heights: tuple[int, ...]
    stacks: list[list[Run]]


class OwnedBlocks:
    """The blocks that one worker reduces.

    Args:
        wire: the format of a message with only these blocks.
        widths: the row length of each block; 1 for a vector.
    """

    def __init__(self, wire: OwnerMessages, widths: Sequence[int]) -> None:
        self.wire, self.widths = wire, widths
        self._batches: dict[int, list[Batch]] = {}

    def batches(self, x: Tensor) -> list[Batch]:
        """Return the batches for the device of a tensor."""
        most = BATCH if x.is_cpu else GPU_BATCH
        if most not in self._batches:
            self._batches[most] = [*map(self._batch, consecutive(self.wire.lengths, most))]
        return self._batches[most]

    def _batch(self, blocks: range) -> Batch:
        lengths, starts = self.wire.lengths, self.wire.starts
        runs, start = [], 0
        for width, indices in groupby(blocks, key=self.widths.__getitem__):
            heights = [lengths[index] // width for index in indices]
            runs.append(Run(slice(start, start := start + width * sum(heights)), width, heights))
        elements, all_heights = slice(starts[blocks.start], starts[blocks.stop]), (h for r in runs for h in r.heights)
        return Batch(blocks, elements, lengths[blocks.start : blocks.stop], tuple(all_heights), _stacks(runs))


def _stacks(runs: Sequence[Run]) -> list[list[Run]]:
    """Merge neighbouring runs of matrices, the cheapest first, as long as a merge adds little padding."""
    stacks = [[run] for run in runs]
    while merges := [
        (_padded_size([*left, *right]) - _padded_size(left) - _padded_size(right), index)
        for index, (left, right) in enumerate(pairwise(stacks))
        if left[0].width > 1 and right[0].width > 1
    ]:
        padding, index = min(merges)
        if padding > FREE_PADDING:
            break
        stacks[index] += stacks.pop(index + 1)
    return stacks


def _padded_size(runs: Sequence[Run]) -> int:
    heights = [height for run in runs for height in run.heights]
    count = sum(-(-height // BLOCK_ROWS) for height in heights)
    return count * min(max(heights), BLOCK_ROWS) * max(run.width for run in runs)
