"""The per-worker files of a node: its first process writes the tensors that DDP keeps identical on all of them."""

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
    """
    own = identities(leaves_by_path(state))
    first = gather(workers.rank).index(workers.rank)
    is_first = first == dist.get_rank()
    of_first = gather(own if is_first else None)[first]
    return state if is_first else with_leaves(state, {path: OMITTED for path, *_ in own & of_first})


def restore_duplicates(state: Any, workers: Workers, map_file_of: Callable[[int], Any] | None = None) -> Any:
    """Collective in the node: return a loaded state with the omitted tensors.

    Args:
        state: the content of this process's file.
        workers: the workers that train together.
        map_file_of: returns a rank's file as mapped memory, which the node's processes share, or an empty state. The
            first process sends the tensors that cannot be mapped.
    """
    if workers.node is None:
        return state
    leaves = leaves_by_path(state)
    if dist.get_rank(workers.node) == 0:
        for target in range(1, dist.get_world_size(workers.node)):
            serve_state(workers, target, lambda paths: {path: leaves[path] for path in paths})
        return state
    omitted = [path for path, leaf in leaves.items() if isinstance(leaf, str) and leaf == OMITTED]
    of_first = leaves_by_path(map_file_of(dist.get_global_rank(workers.node, 0))) if omitted and map_file_of else {}
    found = of_first | request_state(workers, 0, [path for path in omitted if path not in of_first])
    return with_leaves(state, {path: found[path] for path in omitted})


def identities(leaves: dict[str, Any]) -> set[tuple[Any, ...]]:
    """Return the path, shape, dtype and checksum of each plain tensor, by which processes find their duplicates."""
    tensors = {path: leaf for path, leaf in leaves.items() if is_plain_tensor(leaf)}
    sums = checksums(tensors.values()).tolist()
    return {(path, t.shape, t.dtype, checksum) for (path, t), checksum in zip(tensors.items(), sums, strict=True)}


def is_plain_tensor(leaf: Any) -> bool:
    """Return whether a value is a dense tensor, and no subclass such as a quantized moment."""
    if not isinstance(leaf, Tensor) or hasattr(leaf, "__tensor_flatten__"):
        return False
    return leaf.layout is torch.strided and not leaf.is_quantized and leaf.numel() > 0


def leaves_by_path(state: Any) -> dict[str, Any]:
    """Return the values in a nested state, by their path."""
    return {keystr(path): leaf for path, leaf in tree_leaves_with_path(state)}


def with_leaves(state: Any, leaves: dict[str, Any]) -> Any:
    """Return a nested state in which the values at some paths are replaced."""
    return tree_map_with_path(lambda path, leaf: leaves.get(keystr(path), leaf), state)
