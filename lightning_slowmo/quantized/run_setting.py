"""Describes a run for its advice, with the bytes in which ``quantized`` and ``lean`` would send its own model."""

from collections.abc import Collection, Mapping, Sequence
from typing import Literal

import torch
from torch import Tensor

from lightning_slowmo.communication.sharding import is_sharded
from lightning_slowmo.compression.owner_messages import ROW_HEADER, RowUniform, owner_messages
from lightning_slowmo.compression.quantizers import THREE_BITS
from lightning_slowmo.costs.advice import Setting
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from lightning_slowmo.quantized.kernels.groups import GROUP
from lightning_slowmo.quantized.kernels.tiles import TILE_BITS
from lightning_slowmo.quantized.precision import is_elementwise
from lightning_slowmo.quantized.settings import BitsAlone
from lightning_slowmo.quantized.tables import WORTHWHILE


def setting_of(
    name: str,
    parameters: Sequence[Tensor],
    workers: int,
    optimizers: Mapping[str, bool],
    touched: Mapping[Tensor, float],
    masked: Collection[Tensor] = frozenset(),
    steps: int = 0,
) -> Setting:
    """Return the setting of a run.

    Args:
        name: its preset.
        parameters: the trained parameters.
        workers: the number of workers.
        optimizers: by name whether each optimizer is known to be elementwise.
        touched: for each embedding table that no dense layer shares, the share of its groups that a step touches.
        masked: the matrices that have a gradient hook.
        steps: the optimizer steps for which its preset's schedule has run.
    """
    shapes = {p: torch.empty_strided(p.shape, p.stride(), device="meta") for p in parameters}  # these load no kernels
    tables = {shapes[p]: share for p, share in touched.items() if p in shapes}
    of_masks = {shapes[p] for p in masked if p in shapes}
    model, elementwise = [*shapes.values()], is_elementwise(optimizers)
    payloads = {"lean": float(sum(_bytes_of_lean(p, p in tables) for p in model))}
    for preset, bits in ("quantized", None), ("quantized_2bit", TILE_BITS):
        all_reduce = QuantizedAllReduce(BitsAlone(bits), model, tables, elementwise, of_masks)
        payloads[preset] = _bytes_of_quantized(all_reduce, model, tables, workers)
    device: Literal["cpu", "gpu"] = "gpu" if any(p.is_cuda for p in parameters) else "cpu"
    numel = sum(p.numel() for p in parameters)
    return Setting(name, numel, workers, device, elementwise, is_sharded(parameters), steps, payloads)


def _bytes_of_quantized(
    all_reduce: QuantizedAllReduce, model: Sequence[Tensor], touched: Mapping[Tensor, float], workers: int
) -> float:
    """Return the bytes of one phase. Each worker sends its mask to all others, which counts as half that per phase."""
    bits = all_reduce.bits_of(model)
    if all_reduce.bits_of(touched) < WORTHWHILE * bits:
        return bits / 8
    for table, share in touched.items():
        mask = table.numel() / GROUP * workers / 2
        bits -= max(all_reduce.bits_of([table]) * (1 - share) - mask, 0.0)
    return bits / 8


def _bytes_of_lean(p: Tensor, is_table: bool) -> float:
    """Return the mean bytes of the two phases. The first has a second moment for each row of a table."""
    compressor = RowUniform(THREE_BITS.bits, p.shape[1], THREE_BITS.fit_range) if is_table else THREE_BITS
    message = owner_messages(compressor, (p.numel(),), (0,), 1, torch.float32).nbytes if p.numel() else 0
    return message + len(p) * ROW_HEADER.itemsize / 2 if is_table else message
