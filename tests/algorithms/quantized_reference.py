"""The quantized all-reduce in numpy: a function of all workers' gradients, without buckets, owners or messages."""

from functools import reduce

import numpy as np
import torch

from lightning_slowmo.compression.base import seeded_generator

GROUP = 64


def random_words(seed, rank, backward_pass, groups):
    """Return a word for each group of the model, and an odd one for each column. The mean's rank is -1."""
    words = torch.empty(groups + GROUP, dtype=torch.int32)
    words = words.random_(-(2**31), 2**31, generator=seeded_generator(seed, rank, backward_pass)).numpy()
    return words[:groups], words[groups:] | 1


def quantize(x, bits, words, columns):
    """Return [groups, 64] elements rounded to the levels ``scale * k * |k|``. The arithmetic is float32."""
    x, s = x.astype(np.float32), np.float32(2 ** (bits - 1) - 1)
    scale = np.maximum(np.abs(x).max(1, keepdims=True) * np.float32(1 / float(s * s)), np.finfo(np.float32).tiny)
    mantissa, exponent = np.frexp(scale)
    scale = np.ldexp(np.ceil(mantissa * 256) / 256, exponent)  # bfloat16 has eight significant bits
    magnitude = np.abs(x) * (1 / scale)
    below = np.floor(np.sqrt(magnitude))
    position = np.copysign((magnitude + below * below + below) / (2 * below + 1), x)  # between the two nearest k
    noise = ((words[:, None] * columns) >> 16).astype(np.float32) / np.float32(2**16)
    k = np.floor(np.clip(position + (s + np.float32(0.5)) + noise, 0, 2 * s)) - s
    return k * np.abs(k) * scale


class ErrorFeedback:
    """One phase's rounding to the nearest level, with the residual of each group."""

    def __init__(self, bits=4):
        self.bits, self.residual = bits, np.float32(0)

    def __call__(self, x):
        x = x.astype(np.float32).reshape(-1, GROUP)
        s = 2 ** (self.bits - 1) - 1
        gap = np.abs(x).max(1, keepdims=True) * np.float32((s**2 - (s - 1) ** 2) / s**2)
        dropped = (x == 0) | (np.abs(self.residual) > 2 * gap)
        corrected = np.where(dropped, x, x + np.clip(self.residual, -gap, gap))
        sent = quantize(corrected, self.bits, np.zeros(len(x), np.int32), np.ones(GROUP, np.int32))
        error = torch.from_numpy(corrected - sent).bfloat16().float().numpy()
        self.residual = np.where(np.isfinite(error), error, self.residual)
        return sent


def averaged_with_feedback(gradients, groups, phases):
    """Return the same as :func:`averaged`. ``phases`` has this tensor's rounding on each worker, and the owners'."""
    result, (*of_workers, of_owners) = np.mean(gradients, 0, dtype=np.float64), phases
    if groups:
        sent = (rounded(g[: groups * GROUP]) for rounded, g in zip(of_workers, gradients, strict=True))
        total = sum(each.astype(np.float64) for each in sent)
        result[: groups * GROUP] = of_owners(total * (1 / len(gradients))).ravel()
    return result


HADAMARD = reduce(np.kron, [np.array([[1.0, 1], [1, -1]])] * 6)


def quantize_tile(x, words):
    """Return what a tile decodes to, and each element's distance from the nearest other level, in root mean squares.

    This is the method in float64, with a product of matrices and with exact sums except for the columns' weights.
    """
    x = x.astype(np.float64)
    largest = np.maximum(np.abs(x).max(1, keepdims=True), 2.0**-100)
    squares = (x / largest) ** 2
    weights = 2**24 / (np.floor(squares * 2**24) + 1).sum(0)
    sizes = (squares * weights).mean(1, keepdims=True) * (largest / largest.max()) ** 2
    mantissa, exponent = np.frexp(sizes)
    octaves, quarters = np.divmod(np.maximum(2 * exponent + (mantissa >= 0.75) - 2, -126), 4)
    rows = np.where(sizes > 0, np.ldexp(1 + quarters / 4, octaves), 0) * np.where(words < 0, -1, 1)[:, None]
    y = HADAMARD @ np.divide(x, rows, np.zeros_like(x), where=rows != 0)
    root = np.sqrt((y * y).mean(0))
    levels = np.where(y > 0, 1, -1) * np.where(np.abs(y) > root, 10, 3)
    columns = (y * y).sum(0) / np.maximum((y * levels).sum(0), 1e-300)
    margins = np.minimum(np.abs(y), np.abs(np.abs(y) - root)) / np.maximum(root, 1e-300)
    return rows * (HADAMARD @ levels) / GROUP * columns, margins


def whole_groups(shape, elements):
    return elements // GROUP if sum(size > 1 for size in shape) > 1 else 0


def averaged(gradients, first_group, groups, model_groups, backward_pass, bits=4, seed=0):
    """Return the result for one tensor, given each worker's gradient as a vector whose first groups are quantized."""
    result, n = np.mean(gradients, 0, dtype=np.float64), len(gradients)

    def rounded(x, rank):
        words, columns = random_words(seed, rank, backward_pass, model_groups)
        return quantize(x[: groups * GROUP].reshape(-1, GROUP), bits, words[first_group:][:groups], columns)

    if groups:
        total = sum(rounded(gradient, rank).astype(np.float64) for rank, gradient in enumerate(gradients))
        result[: groups * GROUP] = rounded(total.ravel() * (1 / n), -1).ravel()
    return result


def averaged_model(gradients_by_worker, backward_pass, **options):
    """Return the result for each tensor of a model, given each worker's list of contiguous gradients."""
    counts = [whole_groups(g.shape, g.size) for g in gradients_by_worker[0]]
    return [
        averaged([g.ravel() for g in each], sum(counts[:index]), counts[index], sum(counts), backward_pass, **options)
        .reshape(each[0].shape)
        .astype(each[0].dtype)
        for index, each in enumerate(zip(*gradients_by_worker, strict=True))
    ]
