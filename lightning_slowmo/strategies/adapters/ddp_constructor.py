"""Notes what ``init_sync=False`` has let DDP's constructor skip. This module is imported while torch is.

Patches that constructor for good, without changing what it does. A wrapper stores neither ``init_sync`` nor whether it
got ``forward_sync_buffers=False``, which still copies the buffers once, or ``broadcast_buffers=False``, which does not.
"""

from collections.abc import Callable
from typing import Any, Literal
from weakref import WeakKeyDictionary

from lightning_slowmo.runtime.signatures import signature

SKIPPED: WeakKeyDictionary[Any, Literal["nothing", "parameters", "parameters and buffers"]] = WeakKeyDictionary()
"""What is left to compare and copy, for each wrapper that was built after this package's import."""


def noting_what_is_skipped(construct: Callable[..., None], wrapper: Any, args: Any, kwargs: Any) -> None:
    """Run DDP's constructor, and enter its wrapper in :data:`SKIPPED`."""
    construct(*args, **kwargs)
    given = signature(construct).bind(*args, **kwargs).arguments | kwargs
    if given.get("init_sync", True):
        SKIPPED[wrapper] = "nothing"
    else:
        SKIPPED[wrapper] = "parameters" if given.get("forward_sync_buffers") is None else "parameters and buffers"
