"""What earlier versions had among the compressors: error feedback, and the sketches of two algorithms by themselves."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_slowmo.algorithms import sensed_sgd as sensed
from lightning_slowmo.algorithms import sketched_sgd as sketched
from lightning_slowmo.communication.buckets import precise
from lightning_slowmo.compression import Compressor, seeded_generator, top_indices


class ErrorFeedback:
    """What a compressor leaves out of one message is added to the next.

    Args:
        compressor: of the messages.
        segments: lengths of the tensors in the vector.
        dtype: of the vectors.
        device: of the vectors.
    """

    def __init__(
        self,
        compressor: Compressor,
        segments: Sequence[int],
        dtype: torch.dtype = torch.float32,
        device: torch.device | str = "cpu",
    ) -> None:
        self.compressor, self.segments = compressor, tuple(segments)
        self.residual = torch.zeros(sum(segments), dtype=precise(dtype), device=device)

    def compress(self, flat: Tensor, generator: torch.Generator | None = None) -> tuple[Tensor, Tensor]:
        """Return the message for a vector, and what its receivers decode."""
        wanted = self.residual + flat.detach()
        message = self.compressor.compress(wanted, self.segments, generator)
        decoded = self.compressor.decompress(message, self.segments, wanted.dtype)
        self.residual = wanted - decoded
        return message, decoded

    def state_dict(self) -> dict[str, Tensor]:
        """Return what the next message adds."""
        return {"residual": self.residual.clone()}

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        """Go on from a saved state."""
        self.residual = state["residual"].clone()


class CountSketch:
    """Small tables that add up as vectors do, and from which large elements can be read.

    Args:
        rows: of the table, odd.
        columns: cells in a row.
        seed: of offsets and signs.
    """

    def __init__(self, rows: int = 5, columns: int = 100_000, seed: int = 0) -> None:
        self.rows, self.columns, self.seed = rows, columns, seed

    def _of(self, length: int) -> sketched.CountSketch:
        return sketched.CountSketch(self.rows, self.columns, length, seeded_generator(self.seed))

    def sketch(self, flat: Tensor) -> Tensor:
        """Make the table of a vector."""
        return self._of(len(flat)).of(flat)

    def estimate(self, table: Tensor, length: int) -> Tensor:
        """Estimate all elements of a vector."""
        return self._of(length).estimate(table)

    def heavy_hitters(self, table: Tensor, length: int, k: int) -> tuple[Tensor, Tensor]:
        """Return the places of the k largest elements, and their estimates."""
        values = self.estimate(table, length)
        places = top_indices(values, k).sort().values
        return places, values[places]


class Recovery(NamedTuple):
    """Some elements of each block, by their places in it, and the measurements that they do not explain."""

    positions: Tensor
    values: Tensor
    rest: Tensor


@dataclass(frozen=True)
class Sensing:
    """Random measurements that add up as vectors do, and from which sparse vectors can be recovered.

    Args:
        measurements: share of the vector's length that is measured.
        block: length of the blocks that are measured, a power of two.
        seed: of the matrix.
    """

    measurements: float = 0.1
    block: int = 4096
    seed: int = 0

    def __post_init__(self) -> None:
        sensed.SensedSGD(measurements=self.measurements, block=self.block)  # checks them

    def height(self, length: int) -> int:
        """Return the elements in each block of a vector."""
        return min(self.block, 1 << max(0, length - 1).bit_length())

    def shape(self, length: int) -> tuple[int, int]:
        """Return the measurements of each block of a vector, and the number of its blocks."""
        return ceil(self.measurements * self.height(length)), -(-length // self.height(length))

    def _of(self, length: int, like: Tensor) -> sensed.Sensing:
        return sensed.Sensing(self.height(length), self.shape(length)[0], seeded_generator(self.seed), like)

    def _dealt(self, flat: Tensor) -> Tensor:
        height, blocks = self.height(len(flat)), self.shape(len(flat))[1]
        return torch.nn.functional.pad(flat, (0, height * blocks - len(flat))).view(height, blocks)

    def measure(self, flat: Tensor) -> Tensor:
        """Measure a vector: a column for each block."""
        return self._of(len(flat), flat).measure(self._dealt(flat))

    def adjoint(self, table: Tensor, length: int) -> Tensor:
        """Return the shortest vector with these measurements."""
        return self._of(length, table).adjoint(table).view(-1)[:length]

    def recover(self, table: Tensor, length: int, sparsity: int, iterations: int = 5) -> Recovery:
        """Recover ``sparsity`` elements of each block."""
        phi, inside = self._of(length, table), self._dealt(table.new_ones(length))
        blocks = phi.recover(table, sparsity, iterations, inside)
        positions = blocks.abs().topk(sparsity, dim=0).indices
        return Recovery(positions, blocks.gather(0, positions), table - phi.measure(blocks))
