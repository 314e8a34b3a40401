"""Which tensors the compiled loops may access through their addresses, and those addresses."""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from lightning_slowmo.communication.buckets import Bucket


def is_in_host_memory(x: Tensor) -> bool:
    """Return whether a tensor is on the CPU, and no subclass, which may keep its values anywhere."""
    return type(x) is Tensor and x.is_cpu


def are_plain_arrays(tensors: Sequence[Tensor]) -> bool:
    """Return whether all tensors are contiguous float32 in host memory."""
    return all(is_in_host_memory(x) and x.dtype is torch.float32 and x.is_contiguous() for x in tensors)


def addresses_of(lengths: Sequence[int], *operands: Tensor | Bucket) -> np.ndarray | None:
    """Return where each segment starts in each vector or bucket; None unless all are plain arrays.

    Raises:
        ValueError: if an operand does not consist of segments of these lengths.
    """
    rows = []
    for operand in operands:
        if isinstance(operand, Bucket):
            tensors, fits = operand.tensors, operand.sizes == list(lengths)
        else:
            tensors, fits = [operand], operand.shape == (sum(lengths),)
        if not fits:
            raise ValueError(f"Tensors of the sizes {[x.numel() for x in tensors]} are not segments of {lengths}.")
        if not are_plain_arrays(tensors):
            return None
        if isinstance(operand, Bucket):
            rows.append(np.array([x.data_ptr() for x in tensors], np.int64))
        else:
            rows.append(operand.data_ptr() + 4 * np.cumsum([0, *lengths], dtype=np.int64)[:-1])
    return np.stack(rows)
