"""Inputs and comparisons for the tests of the kernels."""

import torch


def normal(length, seed, special=None):
    """Return a random vector whose first tenth is zero, and a few of whose other elements are ``special``."""
    x = torch.randn(length, generator=torch.Generator().manual_seed(seed))
    x[: length // 10] = 0
    if special is not None:
        x[length // 2 :: 600] = special
    return x


def assert_same_bits(a, b):
    assert torch.equal(a.isnan(), b.isnan())
    assert torch.equal(a[~a.isnan()].view(torch.int32), b[~b.isnan()].view(torch.int32))
