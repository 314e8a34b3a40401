"""Names the package's phases for ``torch.profiler``."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch.profiler import record_function

_UNLABELLED = nullcontext()


def labelled(phase: str) -> AbstractContextManager[Any]:
    """Return a context that a profile shows as ``slowmo::phase``. It costs next to nothing while no profiler runs."""
    return record_function(f"slowmo::{phase}") if torch.autograd._profiler_enabled() else _UNLABELLED
