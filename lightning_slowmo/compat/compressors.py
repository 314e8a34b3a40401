"""Deprecated classes of the compression module: error feedback, count sketch and compressed sensing."""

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
    """Error feedback: the compression error of each message is added to the next message.

    Args:
        compressor: the compressor of the messages.
        segments: lengths of the tensors in the flat vector.
        dtype: data type of the vector.
        device: device of the vector.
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
        """Return the compressed message for a vector, and its decompressed value."""
        corrected = self.residual + flat.detach()
        message = self.compressor.compress(corrected, self.segments, generator)
        decoded = self.compressor.decompress(message, self.segments, corrected.dtype)
        self.residual = corrected - decoded
        return message, decoded

    def state_dict(self) -> dict[str, Tensor]:
        """Return the error-feedback residual."""
        return {"residual": self.residual.clone()}

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        """Restore the error-feedback residual."""
        self.residual = state["residual"].clone()


class CountSketch:
    """A count sketch: a small linear summary of a vector, from which its large elements can be estimated.

    Args:
        rows: number of rows of the table; must be odd.
        columns: number of cells in a row.
        seed: seed of the hash offsets and signs.
    """

    def __init__(self, rows: int = 5, columns: int = 100_000, seed: int = 0) -> None:
        self.rows, self.columns, self.seed = rows, columns, seed

    def _for_length(self, length: int) -> sketched.CountSketch:
        return sketched.CountSketch(self.rows, self.columns, length, seeded_generator(self.seed))

    def sketch(self, flat: Tensor) -> Tensor:
        """Return the sketch of a vector."""
        return self._for_length(len(flat)).of(flat)

    def estimate(self, table: Tensor, length: int) -> Tensor:
        """Estimate all elements of a vector."""
        return self._for_length(length).estimate(table)

    def heavy_hitters(self, table: Tensor, length: int, k: int) -> tuple[Tensor, Tensor]:
        """Return the indices of the k largest elements, and their estimates."""
        values = self.estimate(table, length)
        indices = top_indices(values, k).sort().values
        return indices, values[indices]


class Recovery(NamedTuple):
    """The recovered elements of each block, their indices in it, and the residual of the measurements."""

    positions: Tensor
    values: Tensor
    rest: Tensor


@dataclass(frozen=True)
class Sensing:
    """Compressed sensing: random linear measurements from which a sparse vector can be recovered.

    Args:
        measurements: number of measurements, as a fraction of the vector's length.
        block: length of the blocks that are measured, a power of two.
        seed: seed of the measurement matrix.
    """

    measurements: float = 0.1
    block: int = 4096
    seed: int = 0

    def __post_init__(self) -> None:
        sensed.SensedSGD(measurements=self.measurements, block=self.block)  # validates the arguments

    def height(self, length: int) -> int:
        """Return the block length for a vector."""
        return min(self.block, 1 << max(0, length - 1).bit_length())

    def shape(self, length: int) -> tuple[int, int]:
        """Return the number of measurements per block, and the number of blocks."""
        return ceil(self.measurements * self.height(length)), -(-length // self.height(length))

    def _for_length(self, length: int, like: Tensor) -> sensed.Sensing:
        return sensed.Sensing(self.height(length), self.shape(length)[0], seeded_generator(self.seed), like)

    def _as_blocks(self, flat: Tensor) -> Tensor:
        height, blocks = self.height(len(flat)), self.shape(len(flat))[1]
        return torch.nn.functional.pad(flat, (0, height * blocks - len(flat))).view(height, blocks)

    def measure(self, flat: Tensor) -> Tensor:
        """Measure a vector: a column for each block."""
        return self._for_length(len(flat), flat).measure(self._as_blocks(flat))

    def adjoint(self, table: Tensor, length: int) -> Tensor:
        """Return the minimum-norm vector with these measurements."""
        return self._for_length(length, table).adjoint(table).view(-1)[:length]

    def recover(self, table: Tensor, length: int, sparsity: int, iterations: int = 5) -> Recovery:
        """Recover ``sparsity`` elements of each block."""
        phi, inside = self._for_length(length, table), self._as_blocks(table.new_ones(length))
        blocks = phi.recover(table, sparsity, iterations, inside)
        positions = blocks.abs().topk(sparsity, dim=0).indices
        return Recovery(positions, blocks.gather(0, positions), table - phi.measure(blocks))
