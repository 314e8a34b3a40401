"""The plain quantizer of tiles against numpy, and what its format promises."""

import numpy as np
import pytest
import torch

from lightning_slowmo.quantized.kernels.groups import GROUP, Noise
from lightning_slowmo.quantized.kernels.tiles import TileQuantizer
from tests.algorithms.quantized_reference import quantize_tile

pytestmark = pytest.mark.core


def gradient(seed, heavy_tails=True):
    """Return a tile whose rows and columns have very different sizes."""
    generator = torch.Generator().manual_seed(seed)
    x, y, rows, columns = (torch.randn(shape, generator=generator) for shape in [(64, 64), (64, 64), (64, 1), (64,)])
    return (x * y if heavy_tails else x) * (2 * rows).exp() * (2 * columns).exp()


def rounded(tiles, seed=0):
    """Return what some tiles decode to, and their rows' words."""
    groups, quantizer = tiles.numel() // GROUP, TileQuantizer()
    words = torch.randint(-(2**31), 2**31, [groups], dtype=torch.int32, generator=torch.Generator().manual_seed(seed))
    records, values = torch.empty(1, groups, quantizer.record_bytes, dtype=torch.uint8), torch.empty_like(tiles)
    quantizer.encode([tiles], Noise(words, words[:0]), records)
    quantizer.decode(records, [values])
    assert 8 * records.numel() / tiles.numel() == 2.375
    return values, words


@pytest.mark.parametrize("size", [1e-20, 1e-4, 1.0, 1e25])
@pytest.mark.parametrize("seed", range(5))
def test_a_tile_decodes_as_in_numpy_up_to_its_columns_scales_in_bfloat16(seed, size):
    x = gradient(seed) * size
    found, words = rounded(x, seed)
    expected, margins = quantize_tile(x.numpy(), words.numpy())
    decided = margins.min(0) > 1e-5  # float32 may round an element on a threshold to the other side
    assert decided.sum() >= 62
    np.testing.assert_allclose(found[:, decided], expected[:, decided], rtol=2**-8 + 1e-4, atol=0)


@pytest.mark.parametrize(("heavy_tails", "most"), [(False, 2), (True, 5)])
def test_the_error_of_the_mean_falls_as_one_over_the_number_of_roundings(heavy_tails, most):
    """A sum of 64 random signs is only nearly normal. That leaves a bias of about ``(x³ - 3x) / 384``, in root mean
    squares of the column, which for normal elements is 0.6 % and equals the noise of the mean of 3,000 roundings.
    """
    x = gradient(0, heavy_tails)
    values = rounded(x.repeat(2000, 1, 1))[0].double()
    sizes = (values - x).square().mean(0).sqrt()
    assert 0.9 < ((values.mean(0) - x) / sizes).square().mean() * 2000 < most


def test_small_rows_and_columns_have_errors_as_small_as_they_are():
    x = torch.randn(20, 64, 64, generator=torch.Generator().manual_seed(0))
    sizes = torch.logspace(-6, 0, 64)[:, None] * torch.logspace(0, -6, 64)
    errors = (rounded(x * sizes)[0] / sizes - x).square()
    assert 0.13 < errors.mean() < 0.16  # Lloyd and Max's levels without bias have 0.133 on known sizes
    assert max(errors.mean((0, 1)).max(), errors.mean((0, 2)).max()) < 0.2


def test_rows_columns_and_tiles_of_zeros_stay_zero_but_single_zeros_do_not():
    x = torch.stack([gradient(0), torch.zeros(64, 64)])
    x[0, 3], x[0, :, 5], x[0, 10, 11:] = 0, 0, 0
    values, _ = rounded(x)
    assert not torch.cat([values[0, 3], values[0, :, 5], values[1].flatten()]).any()
    assert values[0, 10, 11:].any()


def test_a_single_row_is_sent_as_exactly_as_bfloat16_allows():
    x = torch.zeros(64, 64)
    x[17] = gradient(0)[0]
    torch.testing.assert_close(rounded(x)[0], x, rtol=2**-8 + 1e-4, atol=0)


@pytest.mark.parametrize("value", [torch.inf, -torch.inf, torch.nan])
def test_an_element_that_is_not_finite_shows_in_its_tile_alone(value):
    x = torch.stack([gradient(0), gradient(1)])
    x[0, 7, 9] = value
    values, _ = rounded(x)
    assert values[0].isnan().all()
    assert values[1].isfinite().all()


def test_no_decoded_value_is_denormal_so_a_rank_that_flushes_those_agrees():
    values, _ = rounded(torch.stack([gradient(0) * 2.0**exponent for exponent in range(-150, -100)]))
    assert torch.finfo(torch.float32).tiny <= values[values != 0].abs().min() < 1e-36
