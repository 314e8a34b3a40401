"""Names the package's phases for ``torch.profiler``."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch.profiler import record_function

_UNLABELLED = nullcontext()


def labelled(phase: str) -> AbstractContextManager[Any]:
    """Return a context that a profile shows as ``slowmo::phase``. It costs next to nothing while no profiler runs."""
    is_running = torch.autograd.profiler._is_profiler_enabled  # for all threads, unlike _profiler_enabled()
    return record_function(f"slowmo::{phase}") if is_running else _UNLABELLED
