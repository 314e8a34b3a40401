"""Detect edits to a checkpoint, which take precedence over the per-worker state.

On resume, every worker's model and optimizers hold the main file's content, possibly changed by hooks or by editing the
file. Fingerprints saved with it show which entries are unchanged; only those keep their slow state, and are replaced by
the per-worker values. A :class:`WeightSnapshot` finds the edits that precede a save.
"""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from lightning_slowmo.communication.checksums import checksums, stored_checksums


def fingerprints(state: Any) -> Any:
    """Return the nested state with each leaf replaced by a short string that changes when the leaf does.

    Float64 tensors are hashed as float32, because Lightning loads weights before it converts the model to double.
    """
    tensors = [leaf for leaf in tree_leaves(state) if isinstance(leaf, Tensor)]
    sums = iter(stored_checksums(t.float() if t.dtype == torch.float64 else t for t in tensors).tolist())
    return tree_map(lambda leaf: f"{leaf.dtype} {next(sums)}" if isinstance(leaf, Tensor) else repr(leaf), state)


@torch.no_grad()
def whole_fingerprint(p: Any) -> str:
    """Return a parameter's fingerprint, which is the same on any device mesh. For a sharded one it is a collective."""
    return fingerprints(p.to(p.device_mesh.device_type).full_tensor() if hasattr(p, "full_tensor") else p)


class WeightSnapshot:
    """The checksums of some parameters at one moment."""

    def __init__(self, parameters: Iterable[Tensor] = ()) -> None:
        self._parameters = [*parameters]
        self._checksums = checksums(self._parameters)

    def edited(self) -> set[Tensor]:
        """Return the parameters that have changed since."""
        differs = (checksums(self._parameters) != self._checksums).tolist()
        return {p for p, is_edited in zip(self._parameters, differs, strict=True) if is_edited}


def changed(now: Any, saved: Any) -> bool:
    """Return whether two fingerprints differ. A tensor that was converted to another dtype counts as unchanged."""
    dtypes = [value.split()[0] for value in (now, saved) if isinstance(value, str) and value.startswith("torch.")]
    return now != saved and len(set(dtypes)) < 2


def with_edits(local: Any, shared: Any, now: Any, saved: Any) -> Any:
    """Return the per-worker state with the edits to the shared state applied: changed, added and removed entries.

    Args:
        local: the per-worker state.
        shared: the current shared state.
        now: fingerprints of the current shared state.
        saved: fingerprints of the shared state when it was saved.
    """
    if not changed(now, saved):
        return local
    if all(isinstance(each, dict) for each in (local, shared, saved)):
        merged = {}
        for key in {**local, **shared}:
            if key in local and key in shared and key in saved:
                merged[key] = with_edits(local[key], shared[key], now[key], saved[key])
            elif key in shared and (key not in saved or changed(now[key], saved[key])):
                merged[key] = shared[key]
            elif key not in saved:  # exists only on this worker
                merged[key] = local[key]
        return merged
    if all(isinstance(each, list) for each in (local, shared, saved)) and len(local) == len(shared) == len(saved):
        return [with_edits(*entries) for entries in zip(local, shared, now, saved, strict=True)]
    return shared
