"""Shards an outer loop over the processes of a node: each syncs its own parameters, and keeps only their slow state."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import permutations
from typing import Any

from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket, bucket_numel, buckets, pipeline, precise
from lightning_slowmo.communication.layout import Slices
from lightning_slowmo.communication.node_split import NodeSplit
from lightning_slowmo.communication.node_state import request_state, serve_state
from lightning_slowmo.communication.workers import Workers


class NodeShards:
    """Assigns each parameter to one process of a node, as ZeRO does. A tensor is not cut, and keeps its owner.

    Attributes:
        node: the collectives within the node.
        owners: each parameter's rank in the node. None without sharding: then every process owns everything.
    """

    def __init__(self, workers: Workers, allowed: bool) -> None:
        self._workers, self.node = workers, workers.within_node if isinstance(workers, NodeSplit) else Workers()
        self._shardable = allowed and self.node.size > 1
        sharded = self._shardable and isinstance(workers, NodeSplit) and workers.shard_syncs
        self.owners: dict[Tensor, int] | None = {} if sharded else None

    def assign(self, parameters: Iterable[Tensor]) -> None:
        """Give each new parameter, largest first, to the process that has the fewest elements."""
        if self.owners is not None and (new := [p for p in parameters if p not in self.owners]):
            sizes = [sum(p.numel() for p in shard) for shard in self.split([*self.owners])]
            for p in sorted(new, key=lambda p: -p.numel()):
                self.owners[p] = sizes.index(min(sizes))
                sizes[self.owners[p]] += p.numel()

    def owns(self, p: Tensor) -> bool:
        """Return whether this process syncs a parameter."""
        return self.owners is None or self.owners.get(p, 0) == self.node.rank

    def owned(self, slices: Slices) -> Slices:
        """Return the part of a fragment that this process syncs."""
        return slices if self.owners is None else {p: rows for p, rows in slices.items() if self.owns(p)}

    def split(self, parameters: Sequence[Tensor]) -> list[Sequence[Tensor]]:
        """Return the parameters of each owner."""
        if self.owners is None:
            return [parameters]
        return [[p for p in parameters if self.owners.get(p, 0) == rank] for rank in range(self.node.size)]

    def counting(self, slices: Slices, volume: Callable[[Slices], int]) -> AbstractContextManager[None]:
        """Return a context that counts the bytes of the whole node for some rows, given a function for one shard's."""
        if self.owners is None:
            return nullcontext()
        return self._workers.counted_as(sum(volume({p: slices[p] for p in shard}) for shard in self.split([*slices])))

    def broadcast(self, slices: Slices, tensors: Mapping[Tensor, Tensor] | None = None) -> None:
        """Collective in the node: copy these rows from their owners, of the parameters or of one tensor for each."""
        if self.owners is None:
            return
        for rank, shard in enumerate(self.split([*slices])):
            rows = {tensors[p] if tensors else p: slices[p] for p in shard}
            pipeline(self._launch(bucket, rank) for bucket in buckets([[*rows]], bucket_numel([shard]), rows))

    def _launch(self, bucket: Bucket, owner: int) -> Callable[[], Any]:
        if owner == self.node.rank:
            return self.node.broadcast(bucket.read(), owner)
        like = bucket.tensors[0]
        received = self.node.broadcast(like.new_empty(sum(bucket.sizes), dtype=precise(like.dtype)), owner)
        return lambda: bucket.write(received())

    def gather(self, states: Mapping[Tensor, Any], wanted: bool) -> dict[Tensor, Any]:
        """Collective in the node: if ``wanted``, return the states of other processes' parameters, on the CPU."""
        gathered: dict[Tensor, Any] = {}
        if self.owners is None or self._workers.node is None:  # after training, whose end has gathered them
            return gathered
        shards = self.split([p for p in states if p in self.owners])
        own = [states[p] for p in shards[self.node.rank]]
        for target, source in permutations(range(self.node.size), 2):
            if source == self.node.rank:
                serve_state(self._workers, target, lambda wanted_there: own if wanted_there else [])
            elif target == self.node.rank:
                gathered |= zip(shards[source], request_state(self._workers, source, wanted), strict=wanted)
        return gathered

    def state_dict(self, names: Mapping[Tensor, str]) -> dict[str, Any]:
        """Return the size of the node, and the owners by name."""
        owners = None if self.owners is None else {names[p]: rank for p, rank in self.owners.items() if p in names}
        return {"size": self.node.size, "owners": owners}

    def load_state_dict(self, names: Mapping[Tensor, str], saved: Mapping[str, Any]) -> None:
        """Continue with the saved owners, or unsharded if the run was, unless the node has another size now."""
        if self._shardable and saved.get("size", self.node.size) == self.node.size:
            owners = saved.get("owners")
            self.owners = None if owners is None else {p: owners[name] for p, name in names.items() if name in owners}
