"""The stochastic quantizer of the quantized all-reduce, with the plain and with the fused kernels."""

import numpy as np
import pytest
import torch

from lightning_slowmo.quantized.kernels.fused_groups import FusedGroupQuantizer
from lightning_slowmo.quantized.kernels.groups import GROUP, GroupQuantizer, Noise
from tests.algorithms.quantized_reference import quantize, random_words

pytestmark = pytest.mark.core


@pytest.fixture(params=[(kind, bits) for kind in (GroupQuantizer, FusedGroupQuantizer) for bits in (4, 8)], ids=str)
def quantizer(request):
    kind, bits = request.param
    return kind(bits)


def noise_of(groups, seed=0):
    return Noise(*map(torch.from_numpy, random_words(seed, 0, 0, groups)))


def encoded(quantizer, x, seed=0):
    records = torch.empty(1, len(x), quantizer.record_bytes, dtype=torch.uint8)
    quantizer.encode([x.flatten()], noise_of(len(x), seed), records)
    return records


def decoded(quantizer, records):
    x = torch.empty(records.shape[:2].numel() * GROUP)
    quantizer.decode(records, [x])
    return x.view(-1, GROUP)


def values(groups, seed=0):
    """Return heavy-tailed groups of very different scales."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(groups, GROUP, generator=generator) ** 3 * torch.logspace(-30, 30, groups)[:, None]


def test_several_tensors_are_rounded_as_by_the_reference_into_messages_that_are_not_adjacent(quantizer):
    x, noise = values(10), noise_of(12)
    records = torch.ones(3, 5, quantizer.record_bytes, dtype=torch.uint8)[:, :4]
    quantizer.encode([x[:3].flatten(), x[3:].flatten()], noise, records)
    expected = quantize(x.numpy(), quantizer.bits, noise.groups[:10].numpy(), noise.columns.numpy())
    assert np.array_equal(decoded(quantizer, records), np.pad(expected, ((0, 2), (0, 0))))


def test_the_average_is_the_rounded_mean_of_the_messages(quantizer):
    received, noise = torch.cat([encoded(quantizer, values(6, seed), seed) for seed in range(5)]), noise_of(6, 9)
    records = torch.empty_like(received[:1])
    quantizer.average(received, noise, records)
    mean = decoded(quantizer, received).view(5, 6, GROUP).double().mean(0)
    expected = quantize(mean.numpy(), quantizer.bits, noise.groups.numpy(), noise.columns.numpy())
    assert np.array_equal(decoded(quantizer, records), expected)


def test_the_levels_are_squares_that_just_reach_the_largest_magnitude(quantizer):
    x = values(40)
    records = encoded(quantizer, x)
    scale = records[0, :, :2].view(torch.bfloat16).float()
    reach = scale * quantizer.s**2 / x.abs().amax(1, keepdim=True)
    assert 1 - 1e-6 < reach.min() <= reach.max() < 1 + 2**-7
    assert set((decoded(quantizer, records) / scale).abs().flatten().tolist()) <= {
        k * k for k in range(quantizer.s + 1)
    }


def test_rounding_errors_have_no_bias_and_no_correlation(quantizer):
    x, draws = torch.randn(3, GROUP, generator=torch.Generator().manual_seed(0)), 1500
    scale = encoded(quantizer, x)[0, :, :2].view(torch.bfloat16).float()
    gap = scale * (2 * (x.abs() / scale).sqrt().floor() + 1)  # between the two nearest levels
    results = torch.stack([decoded(quantizer, encoded(quantizer, x, seed)) for seed in range(draws)])
    errors = ((results - x) / gap).flatten(1)
    assert errors.abs().max() < 1
    assert errors.mean(0).abs().max() < 4.5 * 0.5 / draws**0.5  # an error's deviation is at most half a gap
    covariances = (errors.T @ errors / draws).fill_diagonal_(0)
    assert covariances.abs().max() < 5.5 * 0.25 / draws**0.5


def test_zeros_stay_zero(quantizer):
    x = values(50)
    x[:, ::2] = x[7] = 0
    assert not decoded(quantizer, encoded(quantizer, x))[x == 0].any()


@pytest.mark.parametrize("value", [torch.inf, -torch.inf, torch.nan])
def test_a_value_that_is_not_finite_reaches_the_mean_of_its_group_alone(quantizer, value):
    x = values(3)
    x[1, 40] = value
    received = torch.cat([encoded(quantizer, values(3, 1)), encoded(quantizer, x)])
    records = torch.empty_like(received[:1])
    quantizer.average(received, noise_of(3), records)
    assert decoded(quantizer, records).isfinite().sum(1).tolist() == [GROUP, 0, GROUP]
