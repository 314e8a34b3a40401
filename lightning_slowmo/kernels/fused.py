"""The kernels for float32 on a CPU, which pass over memory once. Importing this module loads numba and compiles."""

from collections.abc import Sequence
from functools import lru_cache
from typing import TypeGuard

import numpy as np
import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.compression import Compressor
from lightning_slowmo.compression.owner_messages import OwnerMessages, UniformMessages
from lightning_slowmo.kernels import codec_loops, lean_loops
from lightning_slowmo.kernels.addresses import addresses_of, are_plain_arrays, is_in_host_memory
from lightning_slowmo.kernels.codec import Codec
from lightning_slowmo.kernels.fused_codecs import fused_codec
from lightning_slowmo.kernels.orthogonalize import in_blocks, orthogonal_factor, orthogonalized
from lightning_slowmo.kernels.owned_blocks import OwnedBlocks
from lightning_slowmo.kernels.plain import AdamSettings, Kernels, Reduction, RowRule
from lightning_slowmo.kernels.row_rules import DENSE


class FusedKernels(Kernels):
    """The kernels as compiled loops, which release the GIL. See :class:`Kernels` for the methods.

    Buckets of another dtype or device take the plain kernels, as do blocks with another compressor than ``Uniform``.
    """

    name = "fused"

    def decodes_in_place(self, wire: OwnerMessages, messages: Tensor) -> bool:
        return _is_fused(wire, messages)

    def encode(
        self,
        wire: OwnerMessages,
        values: Tensor,
        anchor: Bucket | None,
        share: float,
        residual: Bucket,
        out: Tensor,
        scratch: Tensor | None = None,
        generator: torch.Generator | None = None,
    ) -> None:
        if not (_is_fused(wire, out) and are_plain_arrays(residual.tensors)):
            super().encode(wire, values, anchor, share, residual, out, scratch, generator)
            return
        anchors = anchor.tensors if anchor else None
        if anchor and not are_plain_arrays(anchor.tensors):
            anchors = [anchor.read()]  # a contiguous float32 copy
        _quantize(wire, [values], anchors, np.full(len(wire.lengths), share), residual.tensors, out)

    def reduce(self, owned: OwnedBlocks, messages: Tensor, rule: RowRule, previous: Tensor | None) -> Reduction:
        wire = owned.wire
        if not _is_fused(wire, messages):
            return super().reduce(owned, messages, rule, previous)
        received, longest = _checked_messages(wire, messages), max(wire.lengths)
        shares = np.array(rule.shares or [1] * len(received), np.float32)
        # Each block's mean starts at the same alignment, on which the rounding of matrix products depends.
        means, steps = _empty(longest), _empty(wire.starts[-1])
        mean, step, previous_mean = means.numpy(), steps.numpy(), _NONE if previous is None else previous.numpy()
        room, targets = (_scratch(wire), np.empty(2 * longest, np.float32)), np.empty(longest, np.float32)
        statistics = np.zeros((len(wire.lengths), 4 + len(received)))
        layout, quantizer = wire.block_table, _quantizer(wire)
        for index, (length, width) in enumerate(zip(wire.lengths, owned.widths, strict=True)):
            rows, elements = length // width if width > 1 else 1, slice(*wire.starts[index : index + 2])
            block, target, column = mean[:length], targets[:rows], statistics[index]
            contributors = lean_loops.average(received, layout[index], quantizer, shares, *room, block, target, column)
            direction = block
            if width > 1 and (contributors > DENSE * len(received) or not rule.match_norms):
                direction = _orthogonalize(means.as_strided([rows, width], [width, 1]), rule.match_norms)
            rescale = width > 1 and rule.match_norms
            lean_loops.finish(direction, block, target, rescale, previous_mean[elements], step[elements], column)
        return Reduction([steps], None if previous is None else torch.from_numpy(statistics.T))

    def encode_steps(
        self,
        owned: OwnedBlocks,
        steps: Sequence[Tensor],
        gains: np.ndarray | None,
        residual: Tensor,
        out: Tensor,
        generator: torch.Generator | None = None,
    ) -> None:
        if _is_fused(owned.wire, out):
            _quantize(owned.wire, steps, None, np.ones(len(owned.widths)) if gains is None else gains, [residual], out)
        else:
            super().encode_steps(owned, steps, gains, residual, out, generator)

    def add_decoded(self, wire: OwnerMessages, messages: Tensor, target: Bucket) -> None:
        if not _is_fused(wire, messages):
            super().add_decoded(wire, messages, target)
        elif are_plain_arrays(target.tensors):
            _add_decoded(wire, messages, target.tensors)
        else:
            values = target.read()
            _add_decoded(wire, messages, [values])
            target.write(values)

    def merge_progress(
        self, parameters: Bucket, sent: Tensor, anchor: Bucket, keep: float, residual: Bucket, share: float
    ) -> None:
        if (addresses := addresses_of(parameters.sizes, parameters, anchor, residual, sent)) is None:
            super().merge_progress(parameters, sent, anchor, keep, residual, share)
            return
        lean_loops.merge_progress(addresses, _lengths(parameters), keep, (1 - keep) * share)
        torch.autograd.graph.increment_version(parameters.tensors)  # as an in-place operator would

    def codec(self, compressor: Compressor, segments: Sequence[int], dtype: torch.dtype) -> Codec:
        return fused_codec(compressor, segments, dtype)

    def difference(self, a: Bucket, b: Bucket, out: Tensor) -> Tensor:
        if (addresses := addresses_of(a.sizes, out, a, b)) is None:
            return super().difference(a, b, out)
        codec_loops.add_difference(addresses, _lengths(a), 1, True)
        return out

    def add_difference(self, parameters: Bucket, a: Bucket, b: Bucket, alpha: float) -> None:
        if (addresses := addresses_of(parameters.sizes, parameters, a, b)) is None:
            super().add_difference(parameters, a, b, alpha)
            return
        codec_loops.add_difference(addresses, _lengths(parameters), alpha, False)
        torch.autograd.graph.increment_version(parameters.tensors)

    def preconditioned_step(self, parameters: Bucket, x: Tensor, m: Tensor, v: Bucket, adam: AdamSettings) -> None:
        if (addresses := addresses_of(parameters.sizes, parameters, x, m, v)) is None:
            super().preconditioned_step(parameters, x, m, v, adam)
            return
        factors = adam.eps, adam.lr / adam.correction, adam.lr * adam.decay
        codec_loops.preconditioned_step(addresses, _lengths(parameters), *factors)
        torch.autograd.graph.increment_version(parameters.tensors)

    def _decode(self, wire: OwnerMessages, messages: Tensor) -> Tensor:
        if not _is_fused(wire, messages):
            return super()._decode(wire, messages)
        deltas = _empty(len(messages), wire.starts[-1]).zero_()
        for message, row in zip(messages, deltas, strict=True):
            _add_decoded(wire, message, [row])
        return deltas


_NONE = np.empty(0, np.float32)


def _empty(*shape: int) -> Tensor:
    return torch.empty(shape, dtype=torch.float32, device="cpu")


def _lengths(bucket: Bucket) -> np.ndarray:
    return np.array(bucket.sizes, np.int64)


def _is_fused(wire: OwnerMessages, messages: Tensor) -> TypeGuard[UniformMessages]:
    return isinstance(wire, UniformMessages) and wire.dtype == torch.float32 and is_in_host_memory(messages)


def _quantizer(wire: UniformMessages) -> tuple[int, int, int]:
    """Return what the loops need to decode: bits per code, elements per step size, and bytes per step size."""
    return wire.compressor.bits, wire.compressor.bucket, wire.header.itemsize


def _checked_messages(wire: UniformMessages, messages: Tensor) -> np.ndarray:
    if messages.shape[-1] != wire.nbytes:
        raise ValueError(f"Expected messages of {wire.nbytes} bytes, got {messages.shape[-1]}.")
    return np.ascontiguousarray(messages.numpy())


def _addresses(wire: UniformMessages, tensors: Sequence[Tensor]) -> np.ndarray:
    """Return where each block starts in some tensors. Addresses are read at every call, so none can be stale."""
    if not are_plain_arrays(tensors):
        raise ValueError("The fused kernels need contiguous float32 tensors on the CPU.")
    indices, offsets = _places(wire, tuple(x.numel() for x in tensors))
    return np.array([x.data_ptr() for x in tensors], np.int64)[indices] + offsets


@lru_cache(maxsize=4096)
def _places(wire: UniformMessages, sizes: tuple[int, ...]) -> tuple[np.ndarray, np.ndarray]:
    """Return each block's tensor, and its offset there in bytes."""
    bounds, starts = np.cumsum([0, *sizes]), np.array(wire.starts, np.int64)
    if bounds[-1] != starts[-1] or not np.isin(bounds, starts).all():
        raise ValueError(f"Tensors of the sizes {sizes} do not consist of blocks of the lengths {wire.lengths}.")
    indices = np.searchsorted(bounds, starts[:-1], "right") - 1
    return indices, 4 * (starts[:-1] - bounds[indices])


def _quantize(
    wire: UniformMessages,
    values: Sequence[Tensor],
    anchors: Sequence[Tensor] | None,
    factors: np.ndarray,
    residuals: Sequence[Tensor],
    out: Tensor,
) -> None:
    """Add each block's ``factor * (values - anchors)`` to the residuals, and quantize these into ``out``."""
    if out.shape != (wire.nbytes,) or len(factors) != len(wire.lengths):
        raise ValueError("The buffer or the factors do not fit the blocks.")
    subtracted = np.zeros(len(factors), np.int64) if anchors is None else _addresses(wire, anchors)
    addresses = np.stack([_addresses(wire, values), subtracted, _addresses(wire, residuals)])
    step, fit_range = wire.compressor._width, wire.compressor.fit_range
    factors, layout = factors.astype(np.float32), wire.block_table
    lean_loops.quantize(addresses, factors, layout, _quantizer(wire), step, fit_range, _scratch(wire), out.numpy())


def _add_decoded(wire: UniformMessages, messages: Tensor, tensors: Sequence[Tensor]) -> None:
    received, addresses = _checked_messages(wire, messages), _addresses(wire, tensors)
    lean_loops.add_decoded(received, wire.block_table, _quantizer(wire), _scratch(wire), addresses)


def _scratch(wire: UniformMessages) -> np.ndarray:
    return np.empty(max(wire.lengths) + 2 * lean_loops.GROUP, np.uint8)


def _orthogonalize(matrix: Tensor, only_direction: bool) -> np.ndarray:
    """Return the orthogonalized block as a vector. LAPACK and BLAS do this faster than a loop could."""
    return in_blocks(orthogonal_factor if only_direction else orthogonalized, matrix).numpy().ravel()
