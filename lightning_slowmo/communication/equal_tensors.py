"""Finds the tensors that differ between the workers, and makes them equal."""

from collections.abc import Iterable, Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor
from tqdm import tqdm

from lightning_slowmo.communication.buckets import buckets, wait_for
from lightning_slowmo.communication.checksums import checksums
from lightning_slowmo.communication.packed_weights import readable_parts, resolved, stored_parts
from lightning_slowmo.communication.workers import Workers

LARGE_BYTES, QUIET_SECONDS = 2**25, 3.0
"""Work on more bytes gets a progress bar, once it has taken that long."""


def differing_tensors(workers: Workers, tensors: Sequence[Tensor]) -> list[Tensor]:
    """Collective: compare checksums, and return the tensors that are not identical on all workers."""
    if workers.size == 1 or not tensors:
        return []
    sums = checksums(_with_progress(workers, "Comparing the weights", [(t, _nbytes([t])) for t in tensors]))
    rows = wait_for(workers.all_gather(sums.to(tensors[0].device)))
    return [t for t, differs in zip(tensors, (rows != rows[0]).any(0).tolist(), strict=True) if differs]


@torch.no_grad()
def broadcast(workers: Workers, tensors: Sequence[Tensor], source: int = 0) -> None:
    """Collective: overwrite tensors with one worker's values."""
    plain = [*map(resolved, tensors)]
    sized = [(each, _nbytes(each.tensors)) for each in buckets([[x for t in plain for x in stored_parts(t)]])]
    for bucket in _with_progress(workers, "Sending the weights that differ", sized):
        x = torch.cat([t.reshape(-1) for t in bucket.tensors])
        wait_for(workers.broadcast(x.view(torch.uint8), source))  # as bytes: backends lack bool and int16
        bucket.write(x)
    for t, values in zip(tensors, plain, strict=True):
        if values is not t:
            t.copy_(values)


def broadcast_if_different(workers: Workers, tensors: Sequence[Tensor], source: int = 0) -> None:
    """Collective: overwrite tensors with one worker's values, sending only the tensors that differ."""
    with workers.overhead():
        broadcast(workers, differing_tensors(workers, tensors), source)


def _nbytes(tensors: Iterable[Tensor]) -> int:
    return sum(x.nbytes for t in tensors for x in readable_parts(t))


def _with_progress[T](workers: Workers, description: str, sized: Sequence[tuple[T, int]]) -> Iterator[T]:
    """Yield some items, which are given with their bytes. The first process shows the progress if it is slow."""
    total = sum(size for _, size in sized)
    if total < LARGE_BYTES or workers.rank or (dist.is_initialized() and dist.get_rank()):
        yield from (item for item, _ in sized)
        return
    with tqdm(desc=description, total=total, unit="B", unit_scale=True, delay=QUIET_SECONDS) as bar:
        for item, size in sized:
            yield item
            bar.update(size)


class DivergenceWarning(UserWarning):
    """Workers differ in a tensor that DDP would keep equal, or drift ever further apart."""
