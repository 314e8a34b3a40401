"""Lets ``torch.distributed.checkpoint`` save the optimizer state of one worker.

It takes every plain tensor for replicated, and has it written by whichever rank has the least to write. Adam's two
moments would then come from different workers.

Patches ``DefaultSavePlanner.set_up_planner`` for good: a save may be asynchronous, or follow the end of training.
"""

from functools import cache, wraps
from typing import Any

from torch.distributed.checkpoint import DefaultSavePlanner


@cache
def save_replicas_from_lowest_rank() -> None:
    """Let the lowest rank that has a tensor or a shard write it, in all further saves of this process."""
    set_up = DefaultSavePlanner.set_up_planner

    @wraps(set_up)
    def set_up_planner(planner: DefaultSavePlanner, *args: Any, **kwargs: Any) -> None:
        planner.dedup_save_to_lowest_rank = True
        set_up(planner, *args, **kwargs)

    DefaultSavePlanner.set_up_planner = set_up_planner  # type: ignore[method-assign,assignment]
