"""QSDP: quantized weights and gradients in the collectives of FSDP2.

Markov, Vladu, Guo, Alistarh, "Quantized Distributed Training of Large Models with Convergence Guarantees", ICML 2023,
https://arxiv.org/abs/2302.02390.

Before its forward and its backward pass, a ``fully_shard`` module gathers the shards of its weights from their owners,
and afterwards it sends them the gradients. Owners keep and step their shards in full precision.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, override

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import Module

from lightning_slowmo.checks import check_integer
from lightning_slowmo.communication.buckets import on_device
from lightning_slowmo.communication.process_groups import _backend_of, _new_all_to_all_subgroup
from lightning_slowmo.compression import QSGD, Compressor, Identity, seeded_generator
from lightning_slowmo.compression.base import Layout, compute_dtype, draw_seed
from lightning_slowmo.compression.packing import pack, packed_bytes, unpack
from lightning_slowmo.compression.segments import from_rows, joined, row_counts, to_rows
from lightning_slowmo.quantized.hook_transport import _timeout_of
from lightning_slowmo.strategies.adapters.qsdp_layout import (
    Shard,
    parameter_groups,
    report_gradient_shards,
    shard_groups,
    weight_shards,
)

_EXACT = torch.uint8
"""The dtype of the section of a message that is not quantized."""

_LARGEST_BATCH = 2**26
"""The number of elements that are encoded or decoded at once, which bounds the memory of the temporaries."""


@dataclass(frozen=True)
class ShiftedGrid(Compressor):
    """Rounds to the nearest point of a grid with a random shift: Q(w) = d round(w / d - r) + d r.

    The grid has ``2**bits`` points at a distance of d, from the smallest element of a bucket on. r is uniform in
    [-1/2, 1/2), and follows from the bits of the elements: it changes whenever a weight does, and is the same in the
    backward pass as in the forward pass.

    Args:
        bits: bits for an element, 1 to 16.
        bucket: elements of a tensor that share a grid.
    """

    bits: int = 8
    bucket: int = 1024

    @override
    def _layout(self, segments: Sequence[int], dtype: torch.dtype) -> Layout:
        scales = (compute_dtype(dtype), sum(row_counts(segments, self.bucket)))
        return [scales, scales, (torch.uint8, packed_bytes(sum(segments), self.bits))]

    @override
    def _encode(self, x: Tensor, segments: Sequence[int], seed: int | None) -> Sequence[Tensor]:
        w, last = to_rows(x, segments, self.bucket), 2**self.bits - 1
        low = to_rows(x, segments, self.bucket, fill=torch.inf).amin(-1, keepdim=True)
        high = to_rows(x, segments, self.bucket, fill=-torch.inf).amax(-1, keepdim=True)
        d = (high - low) / last
        r = (w.view(torch.int32).sum(-1, keepdim=True) * 2654435761 % 2**24) / 2**24 - 0.5
        codes = ((w - low) / d.clamp(min=torch.finfo(x.dtype).tiny) - r).round().clamp(0, last)
        return (low + d * r)[..., 0], d[..., 0], pack(from_rows(codes, segments).int(), self.bits)

    @override
    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        first, d, packed = parts
        codes = to_rows(unpack(packed, sum(segments), self.bits), segments, self.bucket)
        return from_rows((codes * d[..., None]).add_(first[..., None]), segments)


@dataclass(frozen=True)
class QSDP:
    """Quantizes the all-gathers and reduce-scatters of modules sharded by ``torch.distributed.fsdp.fully_shard``.

    Norms, biases and other vectors are sent exactly. So are weights that may be quantized already: integers, 8-bit
    floats, tensor subclasses with their own all-gather, and the frozen weights of custom layers, such as QLoRA's. With
    an integer ``reshard_after_forward``, the backward pass gathers the forward pass's weights without quantization.

    Args:
        weight_bits: bits for a weight, 1 to 16, see :class:`ShiftedGrid`; None sends weights as they are.
        gradient_bits: bits for an element of a gradient, 2 to 16, rounded at random without bias, see
            :class:`~lightning_slowmo.compression.QSGD`; None sends gradients as they are.
        bucket: elements of a parameter that share a scale.
        seed: seed of the stochastic rounding of gradients.

    Raises:
        ValueError: if an argument is out of its range.

    Example::

        for block in model.blocks:
            fully_shard(block)
        fully_shard(model)
        QSDP(weight_bits=8, gradient_bits=8).apply(model)
    """

    weight_bits: int | None = 8
    gradient_bits: int | None = 8
    bucket: int = 1024
    seed: int = 0

    def __post_init__(self) -> None:
        for name, least in {"weight_bits": 1, "gradient_bits": 2}.items():
            if getattr(self, name) not in (None, *range(least, 17)):
                allowed = f"an integer from {least} to 16, or None for full precision"
                raise ValueError(f"{name} must be {allowed}, got {getattr(self, name)!r}.")
        check_integer("bucket", self.bucket)

    def apply(self, model: Module) -> torch.Generator:
        """Quantize the communication of all ``fully_shard`` modules in a model.

        Returns:
            The generator of the stochastic rounding. Save its state for an exact resume.

        Raises:
            ValueError: if there is no such module, or if one shards its parameters over several meshes.
        """
        sizes = {group.size() for group in shard_groups(parameter_groups(model).values())}
        return self._apply(model, on_all_ranks=bool(sizes) and sizes == {dist.get_world_size()})

    def _apply(self, model: Module, on_all_ranks: bool = True) -> torch.Generator:
        """Do as :meth:`apply`. Groups with few of NCCL's channels can be created only if all ranks call this."""
        groups = parameter_groups(model)
        if not groups:
            raise ValueError(f"{type(model).__name__} has no fully_shard module, so QSDP has nothing to quantize.")
        self._apply_to_weights(model)
        generator = seeded_generator(self.seed, next(iter(groups.values())).mesh_info.shard_mesh_rank)
        if self.gradient_bits:
            report_gradient_shards(ReduceScatter)
            compressor = QSGD(self.gradient_bits, bucket=self.bucket, norm="max")
            twins = _all_to_all_twins(shard_groups(groups.values())) if on_all_ranks else {}
            for module in groups:
                module.set_custom_reduce_scatter(ReduceScatter(compressor, generator, twins))
        return generator

    def _apply_to_weights(self, model: Module) -> None:
        """Collective: quantize the all-gathers, which is all that evaluation needs."""
        if self.weight_bits:
            compressor = ShiftedGrid(self.weight_bits, self.bucket)
            for module, group in parameter_groups(model).items():
                module.set_custom_all_gather(AllGather(compressor, group.fsdp_params))


class Message:
    """Encodes and decodes the parameter shards that a ``fully_shard`` module sends.

    A message has one section for the quantized shards of each dtype, and one for the bytes of all other shards. The
    methods take one rank's vector, or a matrix with a row for each of several ranks.

    Attributes:
        shards: length of each shard, and whether it is quantized. As in the paper, norms and biases are not.
    """

    def __init__(self, compressor: Compressor, generator: torch.Generator | None = None) -> None:
        self.compressor, self.generator = compressor, generator
        self.shards: Sequence[Shard] = ()

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Allocate a communication buffer; FSDP2 requires this method."""
        return torch.empty(*size, dtype=dtype, device=device)

    def encode(self, x: Tensor) -> Tensor:
        """Return the message for a rank's shards."""
        return self._encode(x, draw_seed(self.generator))

    def _encode(self, x: Tensor, seed: int | None) -> Tensor:
        payloads = []
        for dtype, parts in self._sections(x).items():
            values = torch.cat(parts, -1).view(dtype)
            if dtype != _EXACT:
                lengths = _lengths(parts, dtype)
                fields = self.compressor._encode(values.to(compute_dtype(dtype)), lengths, seed)
                values = self.compressor._joined(fields, lengths, dtype)
            payloads.append(values)
        return torch.cat(payloads, -1)

    def decode(self, message: Tensor, out: Tensor) -> Tensor:
        """Decode a message into ``out``, and return ``out``."""
        for dtype, parts in self._sections(out).items():
            compressor, lengths = Identity() if dtype == _EXACT else self.compressor, _lengths(parts, dtype)
            payload, message = message.tensor_split([compressor.payload_bytes(lengths, dtype)], -1)
            values = compressor.decompress(payload, lengths, dtype).view(out.dtype)
            torch._foreach_copy_(parts, values.split(_lengths(parts, out.dtype), -1))
        return out

    def _sections(self, x: Tensor) -> dict[torch.dtype, list[Tensor]]:
        """Return views of the shards in a buffer, grouped by the dtype in which they are encoded."""
        lengths = [shard.length for shard in self.shards]
        if sum(lengths) != x.shape[-1]:
            raise RuntimeError(
                f"QSDP expects {sum(lengths)} elements per rank, but the FSDP2 of torch {torch.__version__} sends "
                f"{x.shape[-1]}: train without QSDP, and report this as a bug."
            )
        sections = defaultdict(list)
        for shard, part in zip(self.shards, x.split(lengths, -1), strict=True):
            if shard.length:
                sections[(shard.dtype or x.dtype) if shard.quantized else _EXACT].append(part)
        return sections

    @property
    def _is_exact(self) -> bool:
        return not any(shard.length and shard.quantized for shard in self.shards)


def _lengths(parts: Sequence[Tensor], dtype: torch.dtype) -> list[int]:
    """Return the lengths that shards have if they are viewed as another dtype."""
    return [part.shape[-1] * part.itemsize // dtype.itemsize for part in parts]


def _batches(ranks: int, length: int) -> list[slice]:
    """Return the ranks whose shards, of this total length each, are processed together: all, except in huge modules."""
    step = max(1, _LARGEST_BATCH // length)
    return [slice(first, first + step) for first in range(0, ranks, step)]


class AllGather(Message):
    """A quantized all-gather of weights, whose layout depends on the current state of the module's parameters."""

    def __init__(self, compressor: Compressor, parameters: Sequence[Any]) -> None:
        super().__init__(compressor)
        self._parameters = parameters

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> None:
        """Fill the output with the quantized shards of all ranks. With one rank, it is already filled."""
        self.shards = weight_shards(self._parameters, input_tensor)
        if group.size() == 1:
            return
        if self._is_exact:
            dist.all_gather_single(output_tensor, input_tensor, group=group)
            return
        sent, shards = self.encode(input_tensor), output_tensor.view(group.size(), -1)
        received = sent.new_empty(group.size(), len(sent))
        dist.all_gather_single(received.view(-1), sent, group=group)
        for batch in _batches(*shards.shape):
            self.decode(received[batch], shards[batch])


class ReduceScatter(Message):
    """A quantized reduce-scatter of gradients, whose layout :func:`report_gradient_shards` keeps current."""

    def __init__(self, compressor: Compressor, generator: torch.Generator, twins: Mapping[Any, Any]) -> None:
        super().__init__(compressor, generator)
        self._twins = twins

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, **_: Any) -> None:
        """Fill the output with the sum or mean of all ranks' gradients for this rank's shards; its own is exact."""
        if op not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
            raise ValueError(f"QSDP supports only SUM and AVG, not {op}: remove set_gradient_divide_factor.")
        size, rank = group.size(), group.rank()
        if size == 1:
            output_tensor.copy_(input_tensor)
            return
        shards, peers = input_tensor.view(size, -1), (*range(rank), *range(rank + 1, size))
        rows, batches = on_device(peers, shards.device), _batches(len(peers), len(output_tensor))
        seeds = self._seeds(size)
        sent = joined([self._encode(shards.index_select(0, rows[b]), seeds[peers[b.start]]) for b in batches])
        sent = sent.new_empty(size, sent.shape[1]).index_copy_(0, rows, sent)  # this rank's row is never read
        received = torch.empty_like(sent)
        dist.all_to_all_single(received, sent, group=self._twins.get(group, group))
        total = shards[rank].to(torch.promote_types(shards.dtype, torch.float32), copy=True)
        for batch in batches:
            messages = received.index_select(0, rows[batch])
            total += self.decode(messages, shards.new_empty(len(messages), len(total))).sum(0, dtype=total.dtype)
        output_tensor.copy_(total / size if op == dist.ReduceOp.AVG else total)

    def _seeds(self, size: int) -> Sequence[int | None]:
        """Draw a seed for each rank. The noise of a batch of messages is one stream, from its first receiver's seed."""
        if self.generator is None or self._is_exact:
            return [None] * size
        return torch.randint(2**62, (size,), generator=self.generator, device=self.generator.device).tolist()


def _all_to_all_twins(devices: Mapping[Any, torch.device]) -> dict[Any, Any]:
    """Collective: return, for each NCCL group, one of the same ranks whose all-to-all needs less GPU memory.

    Args:
        devices: this process's shard groups, and the device of each.
    """
    own = {g: tuple(dist.get_process_group_ranks(g)) for g in devices if _backend_of(g, devices[g]) == "nccl"}
    if not own:
        return {}
    timeout = max(_timeout_of(group, devices[group]) for group in own)
    gathered: list[Any] = [None] * dist.get_world_size()
    # A new group sorts its ranks, so it cannot stand for one with another order.
    dist.all_gather_object(gathered, {ranks for ranks in own.values() if [*ranks] == sorted(ranks)})
    twins = {ranks: _new_all_to_all_subgroup([ranks], "nccl", timeout) for ranks in sorted(set().union(*gathered))}
    return {group: twins[ranks] for group, ranks in own.items() if ranks in twins}
