"""The quantized all-reduce as a communication hook of DistributedDataParallel."""

from __future__ import annotations

import os
import socket
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from hashlib import sha256
from math import gcd
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo.algorithms.quantized import Quantized, QuantizedAllReduce, Span
from lightning_slowmo.communication.hook_transport import ThreadedTransport, Transport
from lightning_slowmo.communication.process_groups import SyncError, ranks_by_worker
from lightning_slowmo.runtime.kernels.groups import GROUP

PIECES = 16
"""The pieces in which a model is all-reduced. The plain kernels need temporary memory of three times a piece."""

PIECE_LIMITS = {"cpu": (2**17, 2**21), "cuda": (2**21, 2**23)}
"""The fewest and the most elements of a piece, each of which has a fixed cost."""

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
        parameters = reduced_parameters(model.module)
        self._group, self._device = model.process_group, _device_of(parameters)
        self._all_reduce = QuantizedAllReduce(config, parameters)
        kind = ThreadedTransport if self._device.type == "cpu" else Transport
        self._transport = kind(self._group, _find_workers(self._group, self._device, config, node), self._device)
        self._piece = piece_numel(parameters)
        self._pieces: dict[int, tuple[list[int], list[list[Span]]]] = {}
        self._words: Tensor | None = None
        self._previous_bucket = self._sparse_bytes = self.passes = 0

    def __getstate__(self) -> dict[str, Any]:
        """Keep only the count: DDP copies and pickles the state of its hook, and does not register it again."""
        return {"passes": self.passes}

    @property
    def bytes_sent(self) -> int:
        """The bytes of gradients that this worker has sent. On several nodes, a worker is a node."""
        return self._transport.sent + self._sparse_bytes

    def _launch(self, bucket: dist.GradBucket) -> Future[Tensor]:
        if self._words is None or bucket.index() <= self._previous_bucket:
            self._words = self._all_reduce.draw(self.passes, self._transport.worker, self._device)
            self.passes += 1
        self._previous_bucket, gradients = bucket.index(), bucket.buffer()
        if gradients.is_sparse or self._group.size() == 1:
            return self._launch_exactly(gradients)
        vector = gradients.detach()
        vector = torch.view_as_real(vector).view(-1) if vector.is_complex() else vector
        jobs = [partial(self._all_reduce.average, vector, spans, self._words) for spans in self._pieces_of(bucket)]
        return self._transport.launch(jobs, gradients)

    def _launch_exactly(self, gradients: Tensor) -> Future[Tensor]:
        """Launch DDP's own all-reduce. gloo gathers the rows of a sparse gradient."""
        size = self._group.size()
        if gradients.is_sparse:
            self._sparse_bytes += (size - 1) * (gradients._values().nbytes + gradients._indices().nbytes)
        work = dist.all_reduce(gradients.div_(size), group=self._group, async_op=True)
        return work.get_future().then(lambda done: done.value()[0])

    def _pieces_of(self, bucket: dist.GradBucket) -> list[list[Span]]:
        """Return the pieces of a bucket. They change only when DDP rebuilds its buckets."""
        parameters, (members, pieces) = bucket.parameters(), self._pieces.get(bucket.index(), ([], []))
        if members != [*map(id, parameters)]:
            pieces = [*cut(self._all_reduce.spans(parameters), self._piece)]
            self._pieces[bucket.index()] = [*map(id, parameters)], pieces
        return pieces


def reduced_parameters(module: Module) -> list[Tensor]:
    """Return the parameters whose gradients DDP all-reduces. Those that it ignores may differ between the ranks."""
    ignored = set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
    found = {}
    for prefix, owner in module.named_modules():
        for name, p in owner.named_parameters(recurse=False):
            if p.requires_grad and f"{prefix}.{name}" not in ignored:  # as DDP's reducer names it, also at the top
                found[id(p)] = p
    return [*found.values()]


def piece_numel(parameters: Sequence[Tensor]) -> int:
    """Return the most elements that are all-reduced with one message to each owner."""
    fewest, most = PIECE_LIMITS[_device_of(parameters).type]
    return min(max(sum(p.numel() for p in parameters) // PIECES, fewest), most)


def bucket_cap_mb(module: Module) -> float | None:
    """Return DDP's bucket size for a model: half a piece, since DDP closes a bucket only when it has exceeded that."""
    trained = reduced_parameters(module)
    if not trained:  # DDP has its own error
        return None
    numel = min(sum(p.numel() for p in trained) // PIECES, piece_numel(trained)) // 2
    return max(numel, SMALLEST_BUCKET[_device_of(trained).type]) * trained[0].itemsize / 2**20


def cut(spans: Sequence[Span], most: int) -> Iterator[list[Span]]:
    """Cut a bucket between groups, into the fewest pieces of nearly equal sizes up to about ``most`` elements.

    DDP does not cut a large tensor, and puts the whole model into one bucket in the first step.

    Example:
        >>> [[tuple(span) for span in piece] for piece in cut([Span(0, 4, None), Span(4, 512, 7)], 300)]
        [[(0, 4, None), (4, 256, 7)], [(260, 256, 11)]]
    """
    total = sum(span.length for span in spans)
    size = room = total / max(1, -(-total // most))
    piece: list[Span] = []
    for start, length, group in spans:
        while length:
            taken = min(length, GROUP * int(-(-room // GROUP)))
            piece.append(Span(start, taken, group))
            start, length, room = start + taken, length - taken, room - taken
            group = None if group is None else group + taken // GROUP
            if room <= 0:
                yield piece
                piece, room = [], size
    if piece:
        yield piece


def _device_of(parameters: Sequence[Tensor]) -> torch.device:
    """Return the device of all parameters.

    Raises:
        ValueError: unless that is a CPU or one CUDA GPU.
    """
    device, *others = {p.device for p in parameters}
    if others or device.type not in PIECE_LIMITS:
        found = ", ".join(sorted(map(str, [device, *others])))
        raise ValueError(f"The quantized all-reduce needs the model on a CPU or on one CUDA GPU, not on {found}.")
    return device


def _find_workers(group: Any, device: torch.device, config: Quantized, node: Hashable) -> list[list[int]]:
    """Collective: return the ranks of each worker: of each node if there are several, and otherwise single ranks.

    Nodes of unequal sizes are divided into the largest workers of equal size.

    Raises:
        SyncError: if the ranks have different configurations.
        ValueError: if DDP's group spans nodes with several processes, and lacks some processes of the job.
    """
    if node is None:
        node = socket.gethostname(), os.environ.get("GROUP_RANK", os.environ.get("NODE_RANK"))
    table = torch.zeros(group.size(), 2, dtype=torch.int64, device="cpu")
    table[group.rank(), 0], table[group.rank(), 1] = _digest(node), _digest(config)
    table = table.to(device)
    dist.all_reduce(table, group=group)
    nodes, configs = table.T.tolist()
    if differing := [str(rank) for rank, other in enumerate(configs) if other != configs[0]]:
        raise SyncError(
            f"Rank {', '.join(differing)} has other bits or another seed than rank 0; this rank has {config}. Give all "
            "ranks the same: their rounding is independent nevertheless."
        )
    sizes = Counter(nodes).values()
    per_worker = gcd(*sizes) if len(sizes) > 1 else 1
    if per_worker > 1 and group.size() < dist.get_world_size():
        raise ValueError(
            "To reduce within each node, the hook creates process groups, which all processes of the job must do "
            "together: let DDP use the default group, or pass node=rank to make each process a worker."
        )
    return sorted(ranks_by_worker(nodes, per_worker))


def _digest(value: Any) -> int:
    return int.from_bytes(sha256(repr(value).encode()).digest()[:7], "big")
