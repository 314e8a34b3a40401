"""Compressors and vectors to test them with."""

import torch

from lightning_slowmo.compression import (
    QSGD,
    Bins,
    Cast,
    ChunkedTopK,
    Identity,
    RandomK,
    Sign,
    SignTopK,
    TopK,
    Uniform,
    seeded_generator,
)

COMPRESSORS = [
    Identity(),
    Cast("bf16"),
    Cast("fp16"),
    Cast("int8", bucket=100),
    Sign("l1"),
    Sign("l2"),
    Bins(bits=3),
    Uniform(bits=3),
    Uniform(bits=3, bucket=100),
    Uniform(bits=3, fit_range=True),
    QSGD(bits=2),
    QSGD(bits=3, bucket=100, norm="max"),
    QSGD(bits=4, contractive=True),
    QSGD(levels=5),
    QSGD(bits=12),
    TopK(fraction=0.1),
    TopK(k=3, values=QSGD(bits=8, norm="max")),
    TopK(fraction=0.6, values=Cast("bf16")),
    ChunkedTopK(k=5, chunk=64),
    RandomK(fraction=0.2),
    RandomK(k=5, rescale=True),
    RandomK(fraction=0.5, values=QSGD(bits=8, norm="max")),
    SignTopK(fraction=0.1),
    SignTopK(fraction=1.0),
]


def vector(segments, dtype=torch.float32, seed=0):
    return torch.randn(sum(segments), generator=seeded_generator(seed), dtype=torch.float64).to(dtype)
