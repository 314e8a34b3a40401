"""QSDP: quantized weights and gradients in the collectives of FSDP2.

Markov, Vladu, Guo, Alistarh, "Quantized Distributed Training of Large Models with Convergence Guarantees", ICML 2023,
https://arxiv.org/abs/2302.02390.

Before its forward and its backward pass, a ``fully_shard`` module gathers the shards of its weights from their owners,
and afterwards it sends them the gradients. Owners keep and step their shards in full precision.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress
from operator import not_
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import Module
from typing_extensions import override

from lightning_slowmo.checks import check_integer
from lightning_slowmo.communication.buckets import precise
from lightning_slowmo.communication.workers import all_gather
from lightning_slowmo.compression import QSGD, Compressor, Layout, seeded_generator
from lightning_slowmo.compression.base import compute_dtype
from lightning_slowmo.compression.packing import pack, packed_bytes, unpack
from lightning_slowmo.compression.segments import from_rows, row_counts, to_rows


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
        low = to_rows(x, segments, self.bucket, fill=torch.inf).amin(1, keepdim=True)
        high = to_rows(x, segments, self.bucket, fill=-torch.inf).amax(1, keepdim=True)
        d = (high - low) / last
        r = (w.view(torch.int32).sum(1, keepdim=True) * 2654435761 % 2**24) / 2**24 - 0.5
        codes = ((w - low) / d.clamp(min=torch.finfo(x.dtype).tiny) - r).round().clamp(0, last)
        return (low + d * r)[:, 0], d[:, 0], pack(from_rows(codes, segments).int(), self.bits)

    @override
    def _decode(self, parts: Sequence[Tensor], segments: Sequence[int]) -> Tensor:
        first, d, packed = parts
        codes = to_rows(unpack(packed, sum(segments), self.bits), segments, self.bucket)
        return from_rows(codes * d[:, None] + first[:, None], segments)


@dataclass(frozen=True)
class QSDP:
    """Quantizes the all-gathers and reduce-scatters of modules sharded by ``torch.distributed.fsdp.fully_shard``.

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
        """Collective: quantize the communication of all ``fully_shard`` modules in a model.

        Returns:
            The generator of the stochastic rounding. Save its state for an exact resume.

        Raises:
            ValueError: if there is no such module.
        """
        modules: list[Any] = [module for module in model.modules() if hasattr(module, "set_custom_all_gather")]
        groups = {module: module._get_fsdp_state()._fsdp_param_group for module in modules}
        groups = {module: group for module, group in groups.items() if group}  # others have no parameters of their own
        if not groups:
            raise ValueError(f"{type(model).__name__} has no fully_shard module, so QSDP has nothing to quantize.")
        generator = seeded_generator(self.seed, next(iter(groups.values())).mesh_info.shard_mesh_rank)
        for module, group in groups.items():
            shards = [(p.padded_sharded_param_size.numel(), p.sharded_param.dim() > 1) for p in group.fsdp_params]
            if self.weight_bits:
                module.set_custom_all_gather(AllGather(ShiftedGrid(self.weight_bits, self.bucket), shards))
            if self.gradient_bits:
                compressor = QSGD(self.gradient_bits, bucket=self.bucket, norm="max")
                module.set_custom_reduce_scatter(ReduceScatter(compressor, shards, generator))
        return generator


class Message:
    """Encodes and decodes the parameter shards that a ``fully_shard`` module sends.

    Args:
        compressor: the quantizer.
        shards: length of each shard, and whether it is quantized. As in the paper, norms and biases are not.
        generator: source of the compressor's randomness.
    """

    def __init__(
        self, compressor: Compressor, shards: Sequence[tuple[int, bool]], generator: torch.Generator | None = None
    ) -> None:
        self.compressor, self.shards, self.generator = compressor, shards, generator

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Allocate a communication buffer; FSDP2 requires this method."""
        return torch.empty(*size, dtype=dtype, device=device)

    def encode(self, x: Tensor) -> Tensor:
        """Return the message for one rank's shards."""
        quantized, exact = self._parts(x)
        payload = self.compressor.compress(torch.cat(quantized), [len(part) for part in quantized], self.generator)
        return torch.cat([payload, torch.cat(exact).view(torch.uint8)])

    def decode(self, message: Tensor, out: Tensor) -> Tensor:
        """Decode a message into ``out``, and return ``out``."""
        quantized, exact = self._parts(out)
        lengths = [len(part) for part in quantized]
        size = self.compressor.payload_bytes(lengths, out.dtype)
        values = self.compressor.decompress(message[:size], lengths, out.dtype)
        torch._foreach_copy_(quantized, values.split(lengths))
        torch._foreach_copy_(exact, message[size:].clone().view(out.dtype).split([len(part) for part in exact]))
        return out

    def _parts(self, x: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        """Split a flat vector into the shards that are quantized and the shards that are sent exactly."""
        lengths, quantized = zip(*self.shards, strict=True)
        if sum(lengths) != len(x):  # some parameters have no gradient, and FSDP2 does not say which
            return [x], [x[:0]]
        parts = x.split(lengths)
        return [x[:0], *compress(parts, quantized)], [x[:0], *compress(parts, map(not_, quantized))]


class AllGather(Message):
    """A quantized all-gather of weights."""

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> None:
        """Fill the output with the quantized shards of all ranks. With one rank, it is already filled."""
        if group.size() == 1:
            return
        sent = self.encode(input_tensor)
        received = sent.new_empty(group.size() * len(sent))
        all_gather(received, sent, group=group)
        for message, shard in zip(received.split(len(sent)), output_tensor.chunk(group.size()), strict=True):
            self.decode(message, shard)


class ReduceScatter(Message):
    """A quantized reduce-scatter of gradients."""

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, **_: Any) -> None:
        """Fill the output with the sum or mean of all ranks' gradients for this rank's shards; its own is exact."""
        if op not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
            raise ValueError(f"QSDP supports only SUM and AVG, not {op}: remove set_gradient_divide_factor.")
        shards, rank = input_tensor.chunk(group.size()), group.rank()
        sent = torch.stack([self.encode(shard) for shard in shards])
        received = torch.empty_like(sent)
        dist.all_to_all_single(received, sent, group=group)
        total = shards[rank].to(precise(input_tensor.dtype), copy=True)
        for message in (*received[:rank], *received[rank + 1 :]):
            total += self.decode(message, torch.empty_like(output_tensor))
        output_tensor.copy_(total / group.size() if op == dist.ReduceOp.AVG else total)
