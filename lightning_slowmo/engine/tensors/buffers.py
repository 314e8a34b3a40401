"""Buffers at a sync: batch-norm statistics are averaged, and every other buffer takes worker 0's values, as with DDP.

Workers first compare short descriptions of their buffers, so a constant buffer is never sent, however large it is.
The parameters that no runtime syncs are described with them, and are averaged if they differ.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any
from zlib import crc32

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from lightning_slowmo.communication.buckets import Bucket, buckets, local_tensor, wait_for
from lightning_slowmo.communication.checksums import launch_checksums, launch_numbers
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.tensors.state import batch_norm_statistics
from lightning_slowmo.runtime.model_tensors import shared_buffers
from lightning_slowmo.runtime.tensor_names import by_name

Description = Mapping[str, Sequence[Any]]
"""For each buffer's name, its shape and dtype as a string, and its checksum; None for batch-norm statistics."""

Updates = Mapping[str, Sequence[Tensor]]
"""For each synced buffer's name, flat tensors: its average and the local values that were sent, on top of which later
changes are kept; or worker 0's values; or none on worker 0 itself, which may have newer values by then."""


def launch_description(module: Module, buffers: Mapping[str, Tensor]) -> Callable[[], Description]:
    """Launch the description of some of a module's tensors, and return a function that waits for it."""
    if not buffers:
        return dict
    statistics = batch_norm_statistics(module)
    scalars = {name: local_tensor(t) for name, t in buffers.items() if not local_tensor(t).dim()}  # mostly counters
    others = {name: t for name, t in buffers.items() if t not in statistics and name not in scalars}
    values, checksums = launch_numbers([*scalars.values()]), launch_checksums(others.values())

    def result() -> Description:
        sums = dict(zip(scalars, map(digest, values()), strict=True))
        sums |= zip(others, checksums().tolist(), strict=True)
        return {name: [f"{list(t.shape)} {t.dtype}", sums.get(name)] for name, t in buffers.items()}

    return result


def describe_statistics(module: Module) -> Description:
    """Return the description of the batch-norm statistics alone, for which the host does not wait for a GPU."""
    statistics = batch_norm_statistics(module)
    return {name: ["", None] for name, t in shared_buffers(module).items() if t in statistics}


def digest(value: Any) -> int:
    """Return a number that stands for a small plain value, such as a description, in a control message."""
    return crc32(repr(value).encode())


def launch_buffer_sync(
    workers: Workers, module: Module, descriptions: Sequence[Description], average_statistics: bool = True
) -> Callable[[], Updates]:
    """Collective: start to sync the buffers that have the same shape on all workers.

    Args:
        workers: the workers that take part.
        module: the model.
        descriptions: the workers' descriptions; a single one if all are equal.
        average_statistics: whether to average batch-norm statistics, too.

    Returns:
        A function that waits for the transfers, and returns the input of :func:`write_buffers`.
    """
    statistics, differing = list[str](), list[str]()
    for name, (shape, checksum) in descriptions[0].items():
        shapes, sums = zip(*(description.get(name, ("", None)) for description in descriptions), strict=True)
        if set(shapes) == {shape} and (average_statistics if checksum is None else len(set(sums)) > 1):
            (statistics if checksum is None else differing).append(name)
    buffers = shared_buffers(module) if statistics or differing else {}
    if unowned := [name for name in differing if name not in buffers]:
        buffers |= by_name(module.named_parameters())
        statistics, differing = statistics + unowned, [name for name in differing if name not in unowned]
    name_of, updates, waits = {t: name for name, t in buffers.items()}, dict[str, list[Tensor]](), []

    def expect(bucket: Bucket, *vectors: Tensor) -> None:
        for t, *pieces in zip(bucket.parameters, *(x.split(bucket.sizes) for x in vectors), strict=True):
            updates[name_of[t]] = pieces

    with workers.overhead():
        for bucket in buckets([[buffers[name] for name in statistics]]):
            sent = bucket.read()
            mean = sent.clone()
            waits.append(workers.mean(mean))
            expect(bucket, mean, sent)
        for bucket in buckets([[buffers[name] for name in differing]]):
            x = torch.cat([t.reshape(-1) for t in bucket.tensors])
            waits.append(workers.broadcast(x.view(torch.uint8)))  # as bytes: backends lack bool and int16
            expect(bucket, *([x] if workers.rank else []))

    def wait() -> Updates:
        while waits:
            wait_for(waits.pop(0))
        return updates

    return wait


def write_buffers(module: Module, updates: Updates) -> list[Tensor]:
    """Write the results of a buffer sync, possibly some steps after its launch, and return the buffers concerned."""
    buffers = shared_buffers(module) if updates else {}  # a forward pass may have assigned other tensors meanwhile
    if updates.keys() - buffers.keys():
        buffers |= by_name(module.named_parameters())
    # .data leaves the version counter alone: another optimizer's backward pass may still need the buffer.
    live = {name: local_tensor(buffers[name].data) for name, vectors in updates.items() if name in buffers and vectors}
    names = {x: name for name, x in live.items() if x.numel() == len(updates[name][0])}
    for x in (x for x, name in names.items() if len(updates[name]) == 1):
        x.copy_(updates[names[x]][0].view(x.shape))
    for variances in (False, True):
        chosen = [x for x, name in names.items() if updates[name][1:] and name.endswith("running_var") == variances]
        for bucket in buckets([chosen]):
            now, columns = bucket.read(), zip(*(updates[names[x]] for x in bucket.parameters), strict=True)
            mean, sent = (torch.cat(column).to(now.device) for column in columns)
            result = mean + (now - sent)  # an outlier in ``sent`` may have decayed since: keep a variance positive
            if any(isinstance(buffers[names[x]], Parameter) for x in bucket.parameters):
                result = result.where(now.isfinite(), now)  # some weights are infinite by design
            bucket.write(result.maximum(mean.minimum(now) / 2) if variances else result)
    return [buffers[name] for name in updates if name in buffers]
