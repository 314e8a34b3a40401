"""Reads the second moments of a model's embedding tables from the inner optimizer.

The embedding step applies to the weights of ``nn.Embedding`` and ``nn.EmbeddingBag`` of any width, if the compressor is
``Uniform``. A weight that is tied to another kind of layer has dense gradients, and counts as a matrix. An ``Engine``
needs its ``module`` argument to find the tables.

The second moments come from Adam and its variants, SparseAdam, Adagrad or RMSprop. With other optimizers they count as
equal. Each worker owns equally many rows, which share one gain. Each row has its own quantization scale. That and its
second moment add 4 bytes per row to the reduce-scatter and 2 to the all-gather, which is half as many bytes again at a
width of 16.
"""

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.runtime.optimizer_probes import is_per_element_state
from lightning_slowmo.runtime.packed_state import unpacked

SECOND_MOMENTS = "exp_avg_sq", "sum", "square_avg"
"""State keys of the second moment: of Adam and its variants, including SparseAdam; of Adagrad; of RMSprop."""


def undo_elementwise_scaling(optimizer: Optimizer, bucket: Bucket, update: Tensor) -> Tensor:
    """Rescale a table's update in place, as if the optimizer had one second moment per row, and return its root.

    Without a second moment, as with SGD, the update stays unchanged and the result is a constant.

    Args:
        optimizer: the inner optimizer, whose state is only read.
        bucket: a bucket that contains only rows of the table.
        update: the update, as [rows, columns].
    """
    table, eps = bucket.parameters[0], optimizer.param_groups[bucket.group].get("eps")
    eps = max(eps, 1e-12) if isinstance(eps, float) else 1e-8
    state = optimizer.state.get(table, {})
    v = next((state[key] for key in SECOND_MOMENTS if is_per_element_state(state.get(key), table)), None)
    if v is None or "acc_delta" in state:  # Adadelta's step is not divided by the root alone
        return update.new_full((len(update),), eps)
    v = bucket.of([unpacked(v)]).tensors[0].to(update.dtype)
    rms = v.mean(1).sqrt_().add_(eps)
    update.mul_(torch.sqrt(v).add_(eps)).div_(rms[:, None])
    return rms
