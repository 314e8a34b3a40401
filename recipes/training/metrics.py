"""Exact epoch means of metrics when the ranks evaluate different numbers of samples."""

import lightning as L


def batch_weight(module: L.LightningModule, samples: int) -> int:
    """Return the ``batch_size`` with which to log a batch's mean under ``sync_dist=True``.

    Lightning divides by the ranks' mean number of samples, which it truncates to an integer: 359 samples on four ranks
    count as 356, and every metric is 0.8 % too high. Weights that are multiples of the world size divide exactly.
    """
    return samples * module.trainer.world_size
