"""Keeps in the averaged model what holds on all workers: the zeros of a mask, the bounds of a clamp, equal tensors.

An algorithm's average need not keep them. A compressed one rounds the difference from global parameters that the user's
code has never masked, that of gossip includes messages in flight, and even an exact mean of three is rounded.
"""

from collections.abc import Container, Mapping, Sequence
from functools import reduce
from math import inf
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_slowmo.communication.buckets import LARGEST, local_tensor, wait_for
from lightning_slowmo.communication.checksums import launch_numbers
from lightning_slowmo.communication.layout import consecutive
from lightning_slowmo.communication.sharding import is_sharded
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.compression.packing import pack, unpack


class Values(NamedTuple):
    """A parameter's memory, which holds the average, and this worker's own values, which may be offloaded."""

    average: Tensor
    own: Tensor

    def lost_zeros(self) -> Tensor:
        """Return where this worker has a zero and the average has none."""
        return self.own.to(self.average.device).eq(0).logical_and_(self.average.ne(0))


class Summary(NamedTuple):
    """What one worker tells the others of its own values of a parameter."""

    lowest: float
    highest: float
    has_lost_zeros: bool


def keep_common_values(workers: Workers, own_values: Mapping[Tensor, Tensor], differing: Container[Tensor]) -> None:
    """Collective: correct the average that some parameters hold. It stays identical on all workers.

    1. A parameter that was equal on all workers keeps its values.
    2. Any other is clamped to the range of the workers' values in it, over all its shards.
    3. An element that was zero on all workers is zero. That takes a bit for each element, but only of the parameters in
       which every worker has lost a zero.

    Args:
        workers: the workers that have averaged.
        own_values: for each parameter, this worker's values from before the average.
        differing: the parameters that were not equal on all workers.
    """
    has_shards = is_sharded(own_values)
    parameters = {}
    for p, own in own_values.items():
        values = Values(local_tensor(p), local_tensor(own))
        if p not in differing:
            values.average.copy_(values.own)  # 1
        if p in differing or has_shards:  # a parameter may be equal in one shard, and differ in another
            parameters[p] = values
    summaries = _summaries([*parameters.values()])
    of_peers = workers.gather_from_peers(summaries)
    of_all_shards = workers.gather_objects(summaries) if has_shards else of_peers
    masked = []
    for index, (p, values) in enumerate(parameters.items()):
        if p not in differing:
            continue
        lowest = min(row[index].lowest for row in of_all_shards)
        highest = max(row[index].highest for row in of_all_shards)
        values.average.clamp_(lowest, highest)  # 2
        if all(row[index].has_lost_zeros for row in of_peers):
            masked.append(values)
    for run in consecutive([values.own.numel() for values in masked], LARGEST):
        _restore_zeros(workers, masked[run.start : run.stop])  # 3


def _summaries(parameters: Sequence[Values]) -> list[Summary]:
    """Return the summary of each parameter, and wait for a GPU only once."""
    filled = [values for values in parameters if values.own.numel()]  # a shard may be empty
    ranges = [values.own.aminmax() for values in filled]
    lowest = launch_numbers([each.min for each in ranges])
    highest = launch_numbers([each.max for each in ranges])
    has_lost_zeros = launch_numbers([values.lost_zeros().any() for values in filled])
    found = map(Summary, lowest(), highest(), has_lost_zeros(), strict=True)
    return [next(found) if values.own.numel() else Summary(inf, -inf, False) for values in parameters]


def _restore_zeros(workers: Workers, parameters: Sequence[Values]) -> None:
    """Collective: set the elements to zero that all workers have lost."""
    device = parameters[0].average.device
    lost = torch.cat([values.lost_zeros().flatten().to(device) for values in parameters])
    pieces = _on_all_workers(workers, lost).split([values.own.numel() for values in parameters])
    for values, piece in zip(parameters, pieces, strict=True):
        values.average.masked_fill_(piece.view_as(values.average).to(values.average.device), 0)


def _on_all_workers(workers: Workers, flags: Tensor) -> Tensor:
    """Collective: return the logical and of the workers' vectors, by a reduce-scatter and an all-gather of bits."""
    chunks = pad(flags.view(torch.uint8), (0, -len(flags) % workers.size)).view(workers.size, -1)
    own_chunk = reduce(torch.bitwise_and, wait_for(workers.all_to_all(pack(chunks, 1))))
    common = unpack(wait_for(workers.all_gather(own_chunk)), chunks.shape[1], 1)
    return common.flatten()[: len(flags)].bool()
