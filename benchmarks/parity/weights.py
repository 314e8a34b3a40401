"""Records the weights before each update in a file per rank, and compares such files.

The files hold float64 values, one model after another. They are read in chunks, since a model can take gigabytes.
"""

from collections.abc import Iterable
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

CHUNK = 2**22
"""The number of weights that are compared at once."""


class Recorder:
    """Appends a rank's weights to its file in a folder, before the first update and then before every n-th."""

    def __init__(self, folder: Path, rank: int, every: int) -> None:
        self.path, self.every = folder / f"{rank}.weights", every
        self.updates = 0

    def before_update(self, parameters: Iterable[Tensor]) -> None:
        """Count an update, and record the weights if they are due.

        Raises:
            TypeError: if a weight is not float64.
        """
        if self.updates % self.every == 0:
            with self.path.open("ab") as file:
                for parameter in parameters:
                    if parameter.dtype != torch.float64:
                        raise TypeError(f"The comparison needs float64 weights, got {parameter.dtype}.")
                    parameter.detach().numpy().tofile(file)
        self.updates += 1


def largest_difference(ours: Path, theirs: Path, processes: int) -> float:
    """Return the largest difference of a weight between two runs' folders, over all ranks and recorded updates."""
    ranks = range(processes)
    return float(np.max([_largest(_read(ours, rank), _read(theirs, rank)) for rank in ranks]))


def largest_move(folder: Path, parameters: int) -> float:
    """Return the largest change of a weight on rank 0, from its first recorded value to its last."""
    weights = _read(folder, 0)
    return _largest(weights[:parameters], weights[-parameters:])


def _read(folder: Path, rank: int) -> np.ndarray:
    return np.memmap(folder / f"{rank}.weights", dtype=np.float64, mode="r")


def _largest(first: np.ndarray, second: np.ndarray) -> float:
    """Return the largest absolute difference, which is NaN if either run has diverged."""
    if len(first) != len(second):
        raise ValueError(f"The runs recorded {len(first):,} and {len(second):,} weights: their models or steps differ.")
    chunks = (slice(start, start + CHUNK) for start in range(0, len(first), CHUNK))
    return float(np.max([np.abs(first[chunk] - second[chunk]).max() for chunk in chunks]))
