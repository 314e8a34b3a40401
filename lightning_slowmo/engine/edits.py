"""What somebody has changed in a checkpoint since it was saved: that counts more than what a worker has of its own.

Every worker finds the common file in its model and optimizers, as hooks left it, or somebody who edited the file.
Marks that were saved with it tell which entries are still the same; only these are replaced by the worker's own.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from lightning_slowmo.communication.buckets import checksums


def fingerprints(state: Any) -> Any:
    """Return nested state with a short text in the place of each entry, which is another one if the entry changes.

    Numbers of double precision count as float32, in which Lightning loads them before it makes a model double.
    """
    tensors = [leaf for leaf in tree_leaves(state) if isinstance(leaf, Tensor)]
    tensors = [leaf.float() if leaf.dtype == torch.float64 else leaf for leaf in tensors]
    sums = iter(checksums(tensors).tolist())
    return tree_map(lambda leaf: f"{leaf.dtype} {next(sums)}" if isinstance(leaf, Tensor) else repr(leaf), state)


def changed(now: Any, saved: Any) -> bool:
    """Whether two marks differ. Those of tensors tell nothing if one was converted to another type on its way."""
    kinds = [mark.split()[0] for mark in (now, saved) if isinstance(mark, str) and mark.startswith("torch.")]
    return now != saved and len(set(kinds)) < 2


def with_edits(own: Any, common: Any, now: Any, saved: Any) -> Any:
    """Return a worker's own state, with the entries of the common one that somebody has changed, added or removed.

    Args:
        own: the worker's own state.
        common: the common state as it is now.
        now: its marks.
        saved: its marks when it was saved.
    """
    if not changed(now, saved):
        return own
    if all(isinstance(each, dict) for each in (own, common, saved)):
        merged = {}
        for key in {**own, **common}:
            if key in own and key in common and key in saved:
                merged[key] = with_edits(own[key], common[key], now[key], saved[key])
            elif key in common and (key not in saved or changed(now[key], saved[key])):
                merged[key] = common[key]
            elif key not in saved:  # of this worker alone
                merged[key] = own[key]
        return merged
    if all(isinstance(each, list) for each in (own, common, saved)) and len(own) == len(common) == len(saved):
        return [with_edits(*entries) for entries in zip(own, common, now, saved, strict=True)]
    return common
