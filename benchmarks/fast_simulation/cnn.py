"""The gradients of ``strided_cnn`` for all workers at once, with one batched matrix product per layer."""

from collections.abc import Mapping
from copy import copy
from functools import cache
from math import isqrt

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

from benchmarks.fast_simulation.checks import require
from recipes.images import ImageClassifier
from recipes.images.batches import Batch, Batches

LAYERS = (nn.Conv2d, nn.BatchNorm2d, nn.ReLU, nn.Flatten, nn.Linear)


class CnnGradients:
    """Computes each worker's loss and gradient, and tracks the mean of their batch-norm statistics in the module."""

    def __init__(self, module: ImageClassifier, workers: int) -> None:
        layers = [type(layer) for layer in module.network.children()]
        require(layers[:1] == [nn.Conv2d] and set(layers) <= set(LAYERS), "model=strided_cnn")
        self.module, self.workers = module, workers

    def loader(self, loader: DataLoader) -> DataLoader:
        """Return a loader that joins the workers' batches, so that they are augmented together."""
        return DataLoader(loader.dataset, batch_size=None, sampler=joined_sampler(loader, self.workers))

    def __call__(self, weights: Tensor, gradients: Tensor, batch: Batch) -> Tensor:
        """Write the gradients at ``weights``, both with a row per worker, and return the mean loss."""
        parameters = list(self.module.parameters())
        columns = weights.split([p.numel() for p in parameters], 1)
        stacked = {p: x.unflatten(1, (len(p), -1)).requires_grad_() for p, x in zip(parameters, columns, strict=True)}
        images, labels = (each.unflatten(0, (self.workers, -1)) for each in batch)
        x = images.flatten(3).permute(0, 2, 3, 1).contiguous()
        for layer in self.module.network:
            x = _forward(layer, stacked, x)
        loss = self.module.loss(x, labels)
        found = torch.autograd.grad(self.workers * loss, list(stacked.values()))
        torch.cat([gradient.flatten(1) for gradient in found], 1, out=gradients)
        return loss.detach()


def joined_sampler(loader: DataLoader, workers: int) -> Batches:
    """Return a sampler that yields the batches of all workers as one."""
    sampler = copy(loader.sampler)
    require(sampler.shares is None, "data.dirichlet=null")
    sampler.batch_size *= workers
    return sampler


def _forward(layer: nn.Module, stacked: Mapping[Tensor, Tensor], x: Tensor) -> Tensor:
    """Apply each worker's layer to its part of [workers, channels, pixels, images]."""
    workers, images = len(x), x.shape[-1]
    if isinstance(layer, nn.Conv2d):
        pixels = _patch_pixels(isqrt(x.shape[2]), layer.kernel_size, layer.stride, layer.padding)
        if any(layer.padding):
            x = F.pad(x, (0, 0, 0, 1))
        weight = stacked[layer.weight]
        patches = x.index_select(2, pixels).view(workers, weight.shape[2], -1)
        return torch.bmm(weight, patches).unflatten(2, (-1, images))
    if isinstance(layer, nn.BatchNorm2d):
        means, variances = layer.running_mean.repeat(workers), layer.running_var.repeat(workers)
        weight, bias = stacked[layer.weight].flatten(), stacked[layer.bias].flatten()
        y = F.batch_norm(x.view(1, len(means), -1), means, variances, weight, bias, True, layer.momentum, layer.eps)
        layer.running_mean.copy_(means.view(workers, -1).mean(0))
        layer.running_var.copy_(variances.view(workers, -1).mean(0))
        return y.view_as(x)
    if isinstance(layer, nn.ReLU):
        return x.relu()
    if isinstance(layer, nn.Flatten):
        return x.flatten(1, 2)
    return torch.baddbmm(stacked[layer.bias], stacked[layer.weight], x)


@cache
def _patch_pixels(side: int, kernel: tuple[int, ...], stride: tuple[int, ...], padding: tuple[int, ...]) -> Tensor:
    """Return the pixel that each kernel position reads for each output; padding is one pixel after the last."""
    pixels = torch.arange(side**2).view(1, 1, side, side) - side**2  # unfold pads with 0
    return F.unfold(pixels.float(), kernel, padding=padding, stride=stride).long().flatten() + side**2
