"""The quantized all-reduce as a communication hook of DistributedDataParallel."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.strategies._bucket_all_reduce import (  # noqa: F401  # some only for earlier imports
    PIECE_LIMITS,
    PIECES,
    BucketAllReduce,
    _device_of,
    cut,
    piece_numel,
)

SMALLEST_BUCKET = {"cpu": 2**15, "cuda": 2**20}
"""The fewest elements at which DDP closes a bucket. Nothing hides the last bucket's all-reduce, so it must be short."""


def register_quantized_hook(
    model: DistributedDataParallel, bits: int = 4, seed: int = 0, *, node: Hashable = None
) -> QuantizedHook:
    """Collective: let DDP all-reduce its gradients in 4 or 8 bits, and return the hook's state.

    Args:
        model: the DDP model, on a CPU or a CUDA GPU. Small buckets let more of the all-reduce overlap with the backward
            pass: give it a ``bucket_cap_mb`` of about a thirtieth of the gradients, and at most 16.
        bits: the bits per element, 4 or 8.
        seed: the seed of the rounding.
        node: a name or number that the processes of one node share. By default it is the hostname, together with the
            node's rank if torchrun or ``NODE_RANK`` gives one.

    Raises:
        ValueError: if an argument or the device is not supported.
        SyncError: if the ranks have different bits or seeds.

    Example::

        model = DistributedDataParallel(model)
        lightning_slowmo.register_quantized_hook(model)
    """
    if not isinstance(model, DistributedDataParallel):
        raise ValueError(f"A communication hook needs DDP: pass DistributedDataParallel({type(model).__name__}(...)).")
    hook = QuantizedHook(model, Quantized(bits, seed), node)
    model.register_comm_hook(hook, quantized_all_reduce)
    # torch.compile splits its graph by this attribute, and fails below 1 MB. DDP's reducer keeps the size that it has.
    model.bucket_bytes_cap = max(model.bucket_bytes_cap, 2**20)
    return hook


def quantized_all_reduce(hook, bucket):  # type: ignore[no-untyped-def]  # DDP refuses annotations that are strings
    """Launch the all-reduce of a bucket, and return its future."""
    return hook._launch(bucket)


class QuantizedHook:
    """The state of the hook, which :func:`register_quantized_hook` creates.

    Attributes:
        passes: the number of backward passes with an all-reduce, which seeds the next one's rounding. For a bit-exact
            resume in plain PyTorch, save and restore it.
    """

    def __init__(self, model: DistributedDataParallel, config: Quantized, node: Hashable) -> None:
        self._group = model.process_group
        self._all_reduce = BucketAllReduce(config, reduced_parameters(model.module), self._group, node)
        self._previous_bucket: int | None = None
        self._sparse_bytes = self.passes = 0

    def __getstate__(self) -> dict[str, Any]:
        """Keep only the count: DDP copies and pickles the state of its hook, and does not register it again."""
        return {"passes": self.passes}

    @property
    def bytes_sent(self) -> int:
        """The bytes of gradients that this worker has sent. On several nodes, a worker is a node."""
        return self._all_reduce.bytes_sent + self._sparse_bytes

    def _launch(self, bucket: dist.GradBucket) -> Future[Tensor]:
        if self._previous_bucket is None or bucket.index() <= self._previous_bucket:
            self._all_reduce.begin_pass(self.passes)
            self.passes += 1
        self._previous_bucket, gradients = bucket.index(), bucket.buffer()
        if gradients.is_sparse or self._group.size() == 1:
            return self._launch_exactly(gradients)
        return self._all_reduce.launch(bucket.index(), bucket.parameters(), gradients)

    def _launch_exactly(self, gradients: Tensor) -> Future[Tensor]:
        """Launch DDP's own all-reduce. gloo gathers the rows of a sparse gradient."""
        size = self._group.size()
        if gradients.is_sparse:
            self._sparse_bytes += (size - 1) * (gradients._values().nbytes + gradients._indices().nbytes)
        work = dist.all_reduce(gradients.div_(size), group=self._group, async_op=True)
        return work.get_future().then(lambda done: done.value()[0])


def reduced_parameters(module: Module) -> list[Tensor]:
    """Return the parameters whose gradients DDP all-reduces. Those that it ignores may differ between the ranks."""
    ignored = set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
    found = {}
    for prefix, owner in module.named_modules():
        for name, p in owner.named_parameters(recurse=False):
            if p.requires_grad and f"{prefix}.{name}" not in ignored:  # as DDP's reducer names it, also at the top
                found[id(p)] = p
    return [*found.values()]


def bucket_cap_mb(module: Module) -> float | None:
    """Return DDP's bucket size for a model: half a piece, since DDP closes a bucket only when it has exceeded that."""
    trained = reduced_parameters(module)
    if not trained:  # DDP has its own error
        return None
    numel = min(sum(p.numel() for p in trained) // PIECES, piece_numel(trained)) // 2
    return max(numel, SMALLEST_BUCKET[_device_of(trained).type]) * trained[0].itemsize / 2**20
