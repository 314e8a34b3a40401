"""What each process of a run is given."""

from dataclasses import dataclass
from pathlib import Path

from benchmarks.parity.conventions import Convention
from benchmarks.parity.tasks import Images, Translation
from benchmarks.parity.weights import Recorder


@dataclass(frozen=True)
class Run[T: (Images, Translation)]:
    """One run of either side of a comparison.

    Args:
        task: what is trained.
        data: the folder of the task's data.
        folder: the folder for this run's weights and logs.
        ours: the folder of our run, which comes first.
        aligned: the conventions in which the other program follows ours.
    """

    task: T
    data: Path
    folder: Path
    ours: Path
    aligned: frozenset[Convention] = frozenset()

    def recorder(self, rank: int) -> Recorder:
        """Return the recorder of a rank's weights."""
        return Recorder(self.folder, rank, every=self.task.steps - 1 if self.task.full_size else 1)

    def batches(self, rank: int) -> Path:
        """Return the file of the augmented images that a rank of our run has trained on."""
        return self.ours / f"{rank}.batches"
