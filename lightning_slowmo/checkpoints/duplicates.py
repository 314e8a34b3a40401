"""Keeps the vectors of the syncs in flight from being saved twice.

* The values that a sync has sent are left out if they are still the worker's local parameters.
* The results are in the main file if all processes have the same.
"""

import re
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from lightning_slowmo.checkpoints.node_files import leaves_by_path
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.runtime.outer_loop import OuterLoop

_RESULT = re.compile(r"\['in_flight'\]\[\d+\]\[3\]$")  # its place in PendingSync.state_dict()


def without_sent_values(engine: Engine, state: Any, restored: Mapping[Tensor, Tensor]) -> Any:
    """Return a per-worker state with None for the sent values that a resume can read from the parameters.

    Args:
        engine: the engine whose state it is.
        state: the result of its ``local_state()``.
        restored: the values that each of the module's parameters will have in a resume.
    """
    derived = set()
    for loop in (runtime for runtime in engine.runtimes if isinstance(runtime, OuterLoop)):
        for bucket, sent, _ in loop.in_flight:
            if all(p in restored for p in bucket.parameters):
                local = bucket.of(restored[p] for p in bucket.parameters).read().to(sent.device)
                if local.view(torch.uint8).equal(sent.view(torch.uint8)):
                    derived.add(id(sent))
    return tree_map_only(Tensor, lambda t: None if id(t) in derived else t, state) if derived else state


def results_in(state: Any) -> dict[str, Tensor]:
    """Return the results of the syncs in flight in a per-worker state, by their path."""
    return {path: leaf for path, leaf in leaves_by_path(state).items() if _RESULT.search(path)}
