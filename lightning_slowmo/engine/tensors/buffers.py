"""Buffers at a sync: batch-norm statistics are averaged, and every other buffer takes worker 0's values, as with DDP.

Workers first compare short descriptions of their buffers, so a constant buffer is never sent, however large it is.
Unowned parameters are described with them, and are averaged if they differ.

Only an average may arrive some steps late, because later changes are kept on top of it. Worker 0's values are written
at once, or they would undo what the loop has done in the meantime.
"""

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

Named = Mapping[str, Tensor]
"""Tensors by their names in the module."""

Updates = Mapping[str, Sequence[Tensor]]
"""For each synced buffer's name, flat tensors: its average and the local values that were sent, on top of which later
changes are kept; or worker 0's values; or none on worker 0 itself."""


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


def to_sync(module: Module, descriptions: Sequence[Description], statistics: bool = True) -> tuple[Named, Named]:
    """Return the tensors to average, and the buffers to broadcast. All have the same shape on all workers.

    Args:
        module: the model.
        descriptions: the workers' descriptions; a single one if all are equal.
        statistics: whether to average batch-norm statistics, too.
    """
    averaged, differing = list[str](), list[str]()
    for name, (shape, checksum) in descriptions[0].items():
        shapes, sums = zip(*(description.get(name, ("", None)) for description in descriptions), strict=True)
        if set(shapes) == {shape} and (statistics if checksum is None else len(set(sums)) > 1):
            (averaged if checksum is None else differing).append(name)
    buffers = shared_buffers(module) if averaged or differing else {}
    averaged += [name for name in differing if name not in buffers]
    tensors = buffers | by_name(module.named_parameters()) if averaged - buffers.keys() else buffers
    return {name: tensors[name] for name in averaged}, {name: buffers[name] for name in differing if name in buffers}


def launch_buffer_sync(workers: Workers, averaged: Named, copied: Named, source: int = 0) -> Callable[[], Updates]:
    """Collective: start to average some tensors, and to broadcast others from the worker ``source``.

    Returns:
        A function that waits for the transfers, and returns the input of :func:`write_buffers`.
    """
    name_of, updates, waits = {t: name for name, t in {**averaged, **copied}.items()}, dict[str, list[Tensor]](), []

    def expect(bucket: Bucket, *vectors: Tensor) -> None:
        for t, *pieces in zip(bucket.parameters, *(x.split(bucket.sizes) for x in vectors), strict=True):
            updates[name_of[t]] = pieces

    with workers.overhead():
        for bucket in buckets([[*averaged.values()]]):
            sent = bucket.read()
            mean = sent.clone()
            waits.append(workers.mean(mean))
            expect(bucket, mean, sent)
        for bucket in buckets([[*copied.values()]]):
            x = torch.cat([t.reshape(-1) for t in bucket.tensors])
            waits.append(workers.broadcast(x.view(torch.uint8), source))  # as bytes: backends lack bool and int16
            expect(bucket, *([x] if workers.rank != source else []))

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
