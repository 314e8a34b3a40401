"""The inner optimizers' state in a per-worker file, which omits what the main file has."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from lightning_slowmo.checkpoints.node_files import identities, is_plain_tensor, leaves_by_path, with_leaves
from lightning_slowmo.communication.sharding import bind_to_live_meshes, from_plain_shards
from lightning_slowmo.engine.tensors.edits import fingerprints, with_edits
from lightning_slowmo.runtime.packed_state import copied, is_packed

IN_MAIN_FILE = "<in the main file>"
"""What a per-worker file has instead of such a tensor."""


def without_main_file(states: Any, swapped: Iterable[Tensor], worker: int, gather: Callable[[Any], list[Any]]) -> Any:
    """Collective: return optimizer states without the tensors of the main file, which has rank 0's.

    Other workers than the first omit only what is identical on all ranks: each node may write its own main file.

    Args:
        states: this process's optimizer states, with local values.
        swapped: the local values among them, of which the main file has the average.
        worker: the index of this process's worker.
        gather: gathers an object from each process.
    """
    local = set(map(id, swapped))
    tensors = {path: t for path, t in leaves_by_path(states).items() if isinstance(t, Tensor)}
    own = identities({path: t for path, t in tensors.items() if t.dim() and id(t) not in local})
    gathered = gather(own)
    omitted = own.intersection(*(gathered if worker else gathered[:1]))
    return with_leaves(states, {path: IN_MAIN_FILE for path, *_ in omitted})


@torch.no_grad()
def load_optimizer(optimizer: Optimizer, local: Any, saved_prints: Any) -> None:
    """Load per-worker state into an optimizer that has the main file's, reusing that memory.

    Args:
        optimizer: the optimizer. Edits to its state take precedence.
        local: its state in the per-worker file, whose tensors are copied.
        saved_prints: the fingerprints of the main file's state when it was saved; None if it has none.
    """
    bind_to_live_meshes(local, optimizer)  # up to format 7, the files have pickled meshes
    local = from_plain_shards(local, optimizer)
    given = optimizer.state_dict()
    if saved_prints is not None:
        local = with_edits(local, given, fingerprints(given), saved_prints)
    loaded, tensors = leaves_by_path(given), {}
    for path, leaf in leaves_by_path(local).items():
        if isinstance(leaf, str) and leaf == IN_MAIN_FILE:
            tensors[path] = loaded[path]
        elif _same_layout(leaf, loaded.get(path)):
            tensors[path] = loaded[path].copy_(leaf)
        elif isinstance(leaf, Tensor):
            tensors[path] = copied(leaf)
    optimizer.load_state_dict(with_leaves(local, tensors))


def has_packed_state(optimizers: Iterable[Optimizer]) -> bool:
    """Return whether any optimizer keeps state in a tensor subclass, such as an 8-bit moment."""
    return any(map(is_packed, tree_leaves([list(optimizer.state.values()) for optimizer in optimizers])))


def _same_layout(a: Any, b: Any) -> bool:
    if not (is_plain_tensor(a) and is_plain_tensor(b) and a.dim()):  # parameters may share one step count
        return False
    return (a.shape, a.stride(), a.dtype) == (b.shape, b.stride(), b.dtype)
