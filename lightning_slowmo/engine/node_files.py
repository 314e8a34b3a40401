"""The per-worker files of a node: its first process writes the tensors that DDP keeps identical on all of them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import keystr, tree_leaves_with_path, tree_map_with_path

from lightning_slowmo.communication.checksums import checksums
from lightning_slowmo.communication.node_state import request_state, serve_state
from lightning_slowmo.communication.workers import Workers

OMITTED = "<in the file of the node's first process>"
"""What the other processes save instead of such a tensor."""


def omit_duplicates(state: Any, workers: Workers, gather: Callable[[Any], list[Any]]) -> Any:
    """Collective: return a process's state without the tensors that the first process of its node has as well.

    Checksums decide, because buffers, sharded residuals and tensors that DDP ignores differ within a node.

    Args:
        state: the content of this process's file.
        workers: the workers that train together.
        gather: gathers an object from each process.
    """
    tensors = {path: leaf for path, leaf in _leaves(state).items() if _is_plain_tensor(leaf)}
    sums = checksums(tensors.values()).tolist()
    own = {(path, t.shape, t.dtype, checksum) for (path, t), checksum in zip(tensors.items(), sums, strict=True)}
    first = gather(workers.rank).index(workers.rank)
    is_first = first == dist.get_rank()
    of_first = gather(own if is_first else None)[first]
    return state if is_first else _replaced(state, {path: OMITTED for path, *_ in own & of_first})


def restore_duplicates(state: Any, workers: Workers) -> Any:
    """Collective in the node: return a loaded state with the omitted tensors, which the first process sends."""
    if workers.node is None:
        return state
    leaves = _leaves(state)
    if dist.get_rank(workers.node) == 0:
        for target in range(1, dist.get_world_size(workers.node)):
            serve_state(workers, target, lambda paths: {path: leaves[path] for path in paths})
        return state
    omitted = [path for path, leaf in leaves.items() if isinstance(leaf, str) and leaf == OMITTED]
    return _replaced(state, request_state(workers, 0, omitted))


def _is_plain_tensor(leaf: Any) -> bool:
    """Return whether a value is a dense tensor, and no subclass such as a quantized moment."""
    return type(leaf) is Tensor and leaf.layout is torch.strided and not leaf.is_quantized and leaf.numel() > 0


def _leaves(state: Any) -> dict[str, Any]:
    return {keystr(path): leaf for path, leaf in tree_leaves_with_path(state)}


def _replaced(state: Any, leaves: dict[str, Any]) -> Any:
    return tree_map_with_path(lambda path, leaf: leaves.get(keystr(path), leaf), state)
