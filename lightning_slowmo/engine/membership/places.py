"""The places at which a worker waits for all others, and the error if they wait in different ones."""

import inspect
import linecache
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from traceback import walk_stack

from lightning_slowmo.communication.connections import SKIP_IDIOM
from lightning_slowmo.communication.process_groups import SyncError
from lightning_slowmo.communication.waits import MOST_NAMED

AVERAGE = "loading the averaged model"
VALIDATION = "a validation"
CHECKPOINT = "a checkpoint"
NEW_DATA = "reloading the training data"
NEXT_BATCH = "the next batch of a longer stream"
END = "the end of training"
FIRST_STEP = "the first step"
BY_STEP = "a checkpoint or stop at a step"
BATCH_END = "the end of the batch"

_LIBRARIES = {
    *("lightning_slowmo", "lightning", "pytorch_lightning", "lightning_fabric", "lightning_utilities"),
    *("torch", "torchmetrics", "accelerate", "transformers", "contextlib", "functools"),
}
"""The packages whose frames lie between a line of the user's and a wait."""


def describe_wait(place: str, steps: int, global_step: int) -> str:
    """Return where the calling thread waits, with the line of the user's that has led there, and its count of steps."""
    counts = f"at global_step {global_step}" if global_step else f"after {steps} optimizer steps"
    for frame, number in walk_stack(inspect.currentframe()):
        if frame.f_globals.get("__name__", "").partition(".")[0] not in _LIBRARIES:
            file = frame.f_code.co_filename
            return f"before {place} ({Path(file).name}:{number}: {linecache.getline(file, number).strip()}) {counts}"
    return f"before {place} {counts}"


def mismatch_error(waits: Sequence[str]) -> SyncError:
    """Return the error for ranks that wait in different places, given each one's :func:`describe_wait`."""
    ranks = defaultdict[str, list[str]](list)
    for rank, wait in enumerate(waits):
        ranks[wait].append(str(rank))
    sentences = []
    for wait, named in [*ranks.items()][:MOST_NAMED]:
        more = f" and {len(named) - MOST_NAMED} more" if len(named) > MOST_NAMED else ""
        subject = f"Rank {named[0]} waits" if len(named) == 1 else f"Ranks {', '.join(named[:MOST_NAMED])}{more} wait"
        sentences.append(f"{subject} {wait}.")
    return SyncError(
        f"The ranks wait for each other in different places. {' '.join(sentences)} All ranks must run the same "
        "collectives. A condition on weights or buffers can prevent that, because they differ between two syncs, and "
        f"so can a step that one rank has skipped at any earlier time. {SKIP_IDIOM}"
    )
