"""Compressors: sizes, errors, what is unbiased, and the packing of bits and places."""

import pickle
import re
from itertools import pairwise, product

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from lightning_slowmo.compression import (
    QSGD,
    Bins,
    Cast,
    ChunkedTopK,
    Compressor,
    Identity,
    RandomK,
    Sign,
    SignTopK,
    TopK,
    Uniform,
    seeded_generator,
)
from lightning_slowmo.compression.packing import (
    decode_indices,
    encode_indices,
    index_bytes,
    pack,
    packed_bytes,
    unpack,
)
from lightning_slowmo.compression.quantizers import WIDTHS
from lightning_slowmo.compression.segments import slice_segments
from lightning_slowmo.compression.sparsifiers import top_indices
from lightning_slowmo.strategies.qsdp import ShiftedGrid
from tests.compression.cases import COMPRESSORS, vector

pytestmark = pytest.mark.core

DTYPES = [torch.float32, torch.float64, torch.bfloat16, torch.float16]
SEGMENTS = [(0,), (1,), (7,), (8,), (9,), (1000,), (), (0, 0), (1, 0, 3, 1), (300, 0, 1, 64, 7, 512, 0)]

every_compressor = pytest.mark.parametrize("compressor", COMPRESSORS, ids=str)


def decode(compressor, x, segments=None, seed=1):
    segments = (len(x),) if segments is None else segments
    return compressor.decompress(compressor.compress(x, segments, seeded_generator(seed)), segments, x.dtype)


@every_compressor
@settings(max_examples=20, deadline=None)
@given(
    segments=st.one_of(
        st.sampled_from(SEGMENTS), st.lists(st.sampled_from([0, 1, 2, 7, 8, 9, 130]), max_size=6).map(tuple)
    ),
    dtype=st.sampled_from(DTYPES),
    seed=st.integers(0, 99),
)
def test_payloads_have_the_declared_size_and_dtype_and_are_deterministic(compressor, segments, dtype, seed):
    flat = vector(segments, dtype, seed)
    untouched, state = flat.clone(), torch.random.get_rng_state()
    payload = compressor.compress(flat, segments, seeded_generator(1))
    decoded = compressor.decompress(payload, segments, dtype)
    assert payload.dtype == torch.uint8
    assert payload.shape == (compressor.payload_bytes(segments, dtype),)
    assert decoded.dtype == dtype
    assert decoded.shape == flat.shape
    assert torch.isfinite(decoded).all()
    assert torch.equal(flat, untouched)
    assert torch.equal(torch.random.get_rng_state(), state)
    # The same seed makes the same payload, and the same payload the same vector, wherever the payload lies.
    assert torch.equal(payload, compressor.compress(flat, segments, seeded_generator(1)))
    elsewhere = torch.empty(len(payload) + 3, dtype=torch.uint8)[3:].copy_(payload)
    assert torch.equal(compressor.decompress(elsewhere, segments, dtype), decoded)


def test_zeros_decode_to_exact_zeros():
    for compressor, dtype in product(COMPRESSORS, DTYPES):
        decoded = decode(compressor, torch.zeros(204, dtype=dtype), (3, 0, 200, 1))
        assert torch.equal(decoded, torch.zeros(204, dtype=dtype)), compressor
        beside = torch.cat([torch.ones(50), torch.zeros(150)]).to(dtype)
        assert not decode(compressor, beside, (50, 150))[50:].any(), (compressor, dtype)


@every_compressor
def test_large_vectors_and_extreme_magnitudes_are_compressed(compressor):
    assert decode(compressor, vector((1_000_003,))).isfinite().all()
    for scale in (1e-44, 1e-38, 1e-30, 1e-19, 1e18):
        assert not decode(compressor, torch.linspace(-1, 1, 101) * scale).isnan().any()


@every_compressor
def test_arguments_that_do_not_fit_are_refused(compressor):
    generator = seeded_generator(0)
    with pytest.raises(ValueError, match=r"x\.dtype must be one of torch\.float32"):
        compressor.compress(torch.arange(8), None, generator)
    with pytest.raises(ValueError, match=r"x\.shape must be .* got \(2, 4\)"):
        compressor.compress(torch.ones(2, 4), None, generator)
    with pytest.raises(ValueError, match="the sum of the segments"):
        compressor.compress(torch.ones(8), (3, 4), generator)
    if compressor.stochastic:
        with pytest.raises(ValueError, match=r"generator must be a torch\.Generator"):
            compressor.compress(torch.ones(8))


CONTRACTIONS = {  # the error is at most this share of the vector's squared norm
    Cast("bf16"): lambda d: 2**-16,
    Cast("int8", bucket=100): lambda d: min(d, 100) / 254**2,
    Sign("l1"): lambda d: 1 - 1 / d,
    Bins(bits=3): lambda d: 1.0,
    Uniform(bits=2): lambda d: 1.0,
    Uniform(bits=3): lambda d: 1.0,
    Uniform(bits=3, fit_range=True): lambda d: 1.0,
    QSGD(bits=4, contractive=True): lambda d: 1 - 1 / (1 + min(min(d, 64) / 49, min(d, 64) ** 0.5 / 7)),
    TopK(fraction=0.1): lambda d: 1 - -(-d // 10) / d,
    SignTopK(fraction=0.1): lambda d: 1 - 1 / d,
    RandomK(fraction=0.2): lambda d: 1 - -(-d // 5) / d,
}


@pytest.mark.parametrize("compressor", CONTRACTIONS, ids=str)
@pytest.mark.parametrize("length", [1, 2, 3, 4, 50, 300])
def test_the_error_is_smaller_than_the_vector(compressor, length):
    normal = vector((length,), torch.float64)
    single = torch.zeros(length, dtype=torch.float64)
    single[length // 2] = 1
    sparse = normal * (torch.arange(length) % 7 == 0)
    copies = 100 if compressor.stochastic else 1  # each copy is a tensor of its own, hence a draw of its own
    for x in (normal, torch.ones_like(normal), sparse, single, single.clamp(min=0.5 / 127)):
        decoded = decode(compressor, x.repeat(copies), (length,) * copies).view(copies, length)
        errors = (decoded - x).square().sum(1) / x.square().sum()
        error_of_mean = errors.std() / copies**0.5 if copies > 1 else 0
        assert errors.mean() <= CONTRACTIONS[compressor](length) + 4.5 * error_of_mean + 1e-10


RANDOM_K = RandomK(k=5, rescale=True), RandomK(k=20, rescale=True, values=QSGD(bits=3, norm="max"))


@pytest.mark.parametrize("compressor", [Identity(), *RANDOM_K], ids=str)
def test_unbiased_compressors_are_unbiased(compressor):
    """QSGD is tested below with its exact variance: where draws miss a rare level, the measured one is 0."""
    assert compressor.unbiased
    x, copies = vector((40,), torch.float64), 1000
    decoded = decode(compressor, x.repeat(copies), (40,) * copies).view(copies, 40)
    deviation = decoded.std(0).clamp(min=1e-12) / copies**0.5
    assert ((decoded.mean(0) - x).abs() <= 4.5 * deviation).all()


@every_compressor
def test_configurations_are_immutable_and_compare_by_value(compressor):
    copy = pickle.loads(pickle.dumps(compressor))
    assert copy == compressor
    assert hash(copy) == hash(compressor)


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda: QSGD(bits=1), "2 to 16"),
        (lambda: QSGD(bits=17), "2 to 16"),
        (lambda: QSGD(levels=0), "1 to 32767"),
        (lambda: QSGD(bucket=0), "1 to 65536"),
        (lambda: QSGD(norm="l1"), "one of l2, max"),
        (lambda: Cast("fp8"), "one of bf16, fp16, int8"),
        (lambda: Cast("int8", bucket=0), "1 to 65536"),
        (lambda: Sign("l0"), "one of l1, l2"),
        (lambda: Bins(bits=9), "1 to 8"),
        (lambda: TopK(fraction=0), r"fraction in \(0, 1\]"),
        (lambda: TopK(fraction=1.5), r"fraction in \(0, 1\]"),
        (lambda: RandomK(k=0), "at least 1"),
        (lambda: ChunkedTopK(chunk=0), "1 to 65536"),
    ],
)
def test_wrong_settings_are_refused(build, message):
    with pytest.raises(ValueError, match=message):
        build()


def test_a_compressor_is_built_from_a_class_path():
    jsonargparse = pytest.importorskip("jsonargparse")
    parser = jsonargparse.ArgumentParser(exit_on_error=False)
    parser.add_argument("--compressor", type=Compressor)
    package = "lightning_slowmo.compression"
    values = {"class_path": f"{package}.QSGD", "init_args": {"bits": 8, "norm": "max"}}
    config = {"class_path": f"{package}.TopK", "init_args": {"fraction": 0.1, "values": values}}
    built = parser.instantiate_classes(parser.parse_object({"compressor": config})).compressor
    assert built == TopK(fraction=0.1, values=QSGD(bits=8, norm="max"))


def test_a_compressor_is_built_by_hydra():
    hydra = pytest.importorskip("hydra.utils")
    config = {"_target_": "lightning_slowmo.compression.SignTopK", "fraction": 0.1}
    assert hydra.instantiate(config) == SignTopK(fraction=0.1)


@pytest.mark.parametrize("compressor", [c for c in COMPRESSORS if not re.search("Cast|Uniform", str(c))], ids=str)
def test_float64_is_carried_in_float64(compressor):
    """Nothing is silently done in single precision: a vector of one element per tensor shows the precision."""
    flat = torch.tensor([1 / 3], dtype=torch.float64)
    shrunk = 1 + 1 / 7**2 if getattr(compressor, "contractive", False) else 1
    torch.testing.assert_close(decode(compressor, flat), flat / shrunk, rtol=1e-14, atol=0)


# Rounding -------------------------------------------------------------------------------------------------------------


def draws(compressor, x, copies):
    """Round ``x``, which must be one bucket long, ``copies`` times independently."""
    return decode(compressor, x.repeat(copies), seed=3).view(copies, -1).double()


@pytest.mark.parametrize("bits", [2, 3, 4, 8, 9, 12, 16])
@pytest.mark.parametrize("norm", ["l2", "max"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_qsgd_is_unbiased_with_exactly_the_predicted_variance(bits, norm, dtype):
    x, copies, levels = torch.randn(64, generator=seeded_generator(bits)).to(dtype), 3000, 2 ** (bits - 1) - 1
    x[5] = 0
    decoded = draws(QSGD(bits=bits, bucket=64, norm=norm), x, copies)
    exact = x.double()
    scale = exact.norm() if norm == "l2" else exact.abs().max()
    rest = (exact.abs() * levels / scale).frac()
    variance = (scale / levels) ** 2 * rest * (1 - rest)
    # A float32 element is known to half a unit in the last place, which is a visible part of a step at 16 bits.
    precision = 0 if dtype == torch.float64 else 2.0**-23 * exact.abs().max()
    assert ((decoded.mean(0) - exact).abs() <= 4.5 * (variance / copies).sqrt() + precision + 1e-12).all()
    errors = (decoded - exact).square().sum(1)
    assert abs(errors.mean() - variance.sum()) <= 4.5 * errors.std() / copies**0.5 + 64 * precision**2
    assert (decoded[:, 5] == 0).all()


def test_contractive_qsgd_is_the_unbiased_one_scaled_down():
    x = torch.randn(100, generator=seeded_generator(0), dtype=torch.float64)
    plain, scaled = draws(QSGD(bits=3, bucket=64), x, 1), draws(QSGD(bits=3, bucket=64, contractive=True), x, 1)
    torch.testing.assert_close(scaled[:, :64] * (1 + 8 / 3), plain[:, :64], rtol=1e-12, atol=0)
    torch.testing.assert_close(scaled[:, 64:] * (1 + 2), plain[:, 64:], rtol=1e-12, atol=0)  # 36 elements: 6 / 3


def test_qsgd_buckets_stop_at_tensors():
    """A tensor of large values must not drown its small neighbour."""
    flat = torch.cat([torch.full((10,), 1e6), torch.full((10,), 1e-6)])
    torch.testing.assert_close(decode(QSGD(bits=4, bucket=64, norm="max"), flat, (10, 10)), flat)


def test_qsgd_noise_is_independent_between_workers():
    x, qsgd = torch.full((1024,), 0.3), QSGD(bits=4, bucket=64)
    one, other = (qsgd.decompress(qsgd.compress(x, None, seeded_generator(0, rank)), (1024,)) - x for rank in (0, 1))
    assert torch.corrcoef(torch.stack([one, other]))[0, 1].abs() < 4.5 / 32


def test_payload_sizes_are_as_expected():
    assert QSGD(bits=4, bucket=512).payload_bytes([1024]) == 512 + 8
    assert QSGD(bits=4, bucket=512).payload_bytes([1024], torch.float64) == 512 + 16
    assert QSGD(levels=7).payload_bytes([1024]) == QSGD(bits=4).payload_bytes([1024])
    assert QSGD(bits=3, bucket=512, norm="max").payload_bytes([25_600_000]) < 0.1 * 4 * 25_600_000
    assert [Cast("bf16").payload_bytes([length]) for length in (0, 1, 7)] == [0, 2, 14]
    assert [Cast("int8").payload_bytes([length]) for length in (0, 1, 7, 1024)] == [0, 5, 11, 1032]
    assert Sign("l1").payload_bytes((2, 1, 0, 3)) == 4 * 4 + 1
    assert RandomK(k=10).payload_bytes([1000]) == 8 + 40
    assert SignTopK(fraction=0.01).payload_bytes([1_000_000]) * 8 < 9.7 * 10_000
    assert index_bytes(25_600_000, 256_000) * 8 < 8.6 * 256_000


def test_cast_rounds_to_nearest():
    x = torch.randn(1000, generator=seeded_generator(0))
    for to, dtype in (("bf16", torch.bfloat16), ("fp16", torch.float16)):
        assert torch.equal(decode(Cast(to), x), x.to(dtype).float())
    error = (decode(Cast("int8", bucket=100), x) - x).view(10, 100)
    assert (error.abs() <= x.view(10, 100).abs().amax(1, keepdim=True) / 254 * 1.0001).all()


@pytest.mark.parametrize("seed", range(3))
def test_the_error_of_sign_matches_its_formula(seed):
    x = torch.randn(501, generator=seeded_generator(seed), dtype=torch.float64)
    x[::3] = 0
    first, second = x.abs().sum(), x.norm()
    predicted = {"l1": 1 - first**2 / (501 * second**2), "l2": 2 - 2 * first / (501**0.5 * second)}
    for scale, error in predicted.items():
        decoded = decode(Sign(scale), x)
        torch.testing.assert_close((x - decoded).square().sum() / second**2, error, rtol=1e-12, atol=0)
        assert torch.equal(decoded > 0, x >= 0)  # the sign of zero is +1
    torch.testing.assert_close(decoded.norm(), second, rtol=1e-12, atol=0)


def test_sign_has_a_scale_for_each_tensor():
    flat = torch.tensor([1.0, -3.0, 100.0, 5.0, -5.0, 8.0])
    assert decode(Sign("l1"), flat, (2, 1, 0, 3)).tolist() == [2, -2, 100, 6, -6, 6]


def test_the_shifted_grid_is_unbiased_and_never_farther_than_half_a_step():
    """Its shift follows from the bits of the elements, so each copy has other ones."""
    copies = 4000
    x = torch.randn(32, dtype=torch.float64, generator=seeded_generator(1)).repeat(copies, 1)
    x += 1e-9 * vector((32 * copies,), torch.float64).view_as(x)
    step = (x[0].max() - x[0].min()) / 7
    errors = decode(ShiftedGrid(bits=3, bucket=32), x.view(-1)).view_as(x) - x
    assert errors.abs().max() <= step / 2 + 1e-7
    assert errors.mean(0).abs().max() < 4.5 * step / (12 * copies) ** 0.5
    assert errors.std(0).mean().item() == pytest.approx(step.item() / 12**0.5, rel=0.02)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_the_shifted_grid_handles_constants_and_extremes(dtype):
    x = torch.tensor([2.5] * 5 + [0.0] * 5 + [-1e30, 1e30, 0, 0, 0], dtype=dtype)
    out = decode(ShiftedGrid(bits=8, bucket=5), x)
    assert out[:10].equal(x[:10])
    assert out.isfinite().all()
    assert ShiftedGrid(bits=4, bucket=100).payload_bytes([150, 50]) == 3 * 8 + 100


# Few elements ---------------------------------------------------------------------------------------------------------


@settings(max_examples=25, deadline=None)
@given(
    shape=st.sampled_from(["normal", "heavy", "integers", "sparse", "constant", "zero", "periodic", "sorted", "block"]),
    k=st.sampled_from([1, 10, 500, 5000, 20_000, 60_000, 99_999]),
)
def test_top_indices_are_those_of_the_largest(shape, k):
    x = torch.randn(100_003, generator=seeded_generator(0))
    x = {
        "normal": lambda: x,
        "heavy": lambda: x / x.roll(1),
        "integers": lambda: (x * 2).round(),
        "sparse": lambda: x * (torch.arange(len(x)) % 1000 == 7),
        "constant": lambda: torch.ones_like(x),
        "zero": lambda: torch.zeros_like(x),
        "periodic": lambda: x * (1 + 99 * (torch.arange(len(x)) % 9 == 4)),
        "sorted": lambda: x.sort().values,
        "block": lambda: x * (1 + 1e6 * (torch.arange(len(x)) < 100)),
    }[shape]()
    found = top_indices(x, k)
    assert len(found.unique()) == k
    assert torch.equal(x[found].abs().sort(descending=True).values, x.abs().sort(descending=True).values[:k])


def test_top_k_keeps_a_share_of_each_tensor():
    x = torch.cat([torch.arange(1.0, 102.0), torch.tensor([0.001]), torch.arange(1.0, 11.0)])
    decoded = decode(TopK(fraction=0.1), x, (101, 1, 0, 10))
    assert [part.count_nonzero().item() for part in decoded.split([101, 1, 0, 10])] == [11, 1, 0, 1]
    assert torch.equal(decoded[decoded != 0], x[decoded != 0])


@pytest.mark.parametrize("dtype", DTYPES)
def test_kept_values_are_exact_in_their_own_type(dtype):
    x = torch.randn(200, generator=seeded_generator(0)).to(dtype)
    decoded = decode(TopK(k=50), x)
    kept = decoded != 0
    assert torch.equal(decoded[kept], x[kept])
    assert x[kept].abs().min() >= x[~kept].abs().max()
    bits = TopK(k=50, values=Cast("bf16")).payload_bytes([200], dtype)
    assert TopK(k=50).payload_bytes([200], dtype) - bits == 50 * (dtype.itemsize - 2)


def test_values_can_be_compressed_further():
    x = torch.randn(1000, generator=seeded_generator(0))
    exact, rounded = decode(TopK(k=64), x), decode(TopK(k=64, values=QSGD(bits=8, norm="max")), x)
    assert (exact - rounded).abs().max() <= x.abs().max() / 127
    assert torch.equal(rounded != 0, exact != 0)


def test_chunked_top_k_keeps_the_largest_of_each_chunk():
    x = torch.randn(150, generator=seeded_generator(0))
    decoded = decode(ChunkedTopK(k=3, chunk=64, values=Identity()), x, (130, 20))
    for part, original in zip(decoded.split([64, 64, 2, 20]), x.split([64, 64, 2, 20]), strict=True):
        expected = original.abs().topk(min(3, len(part))).indices.sort().values
        assert torch.equal(part.nonzero().view(-1), expected)
        assert torch.equal(part[expected], original[expected])


@pytest.mark.parametrize("k", [1, 5, 300])
def test_the_error_of_sign_top_k_matches_its_formula(k):
    x = torch.randn(300, generator=seeded_generator(k), dtype=torch.float64)
    decoded = decode(SignTopK(k=k), x)
    largest = x.abs().topk(k).values.sum()
    torch.testing.assert_close((x - decoded).square().sum(), x.square().sum() - largest**2 / k, rtol=1e-12, atol=1e-12)
    assert decoded.count_nonzero() == k
    assert torch.equal(decoded.sign()[decoded != 0], x.sign()[decoded != 0])


def test_random_k_keeps_every_element_equally_often():
    length, k, copies = 23, 5, 20_000
    x = torch.arange(1.0, length + 1)
    decoded = decode(RandomK(k=k), x.repeat(copies), (length,) * copies).view(copies, length)
    assert ((decoded == 0) | (decoded == x)).all()
    assert (decoded.count_nonzero(dim=1) == k).all()
    share, error = decoded.ne(0).double().mean(0), (k / length * (1 - k / length) / copies) ** 0.5
    assert ((share - k / length).abs() < 4.5 * error).all()
    assert torch.equal(decode(RandomK(fraction=1.0), torch.arange(7.0)), torch.arange(7.0))
    assert decode(RandomK(fraction=0.25, rescale=True), torch.ones(100)).unique().tolist() == [0, 4]


# Packing --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("bits", [*range(1, 17), 25, 40])
def test_packing_round_trips_and_wastes_no_bit(bits):
    for count in (0, 1, 7, 8, 9, 1000, 100_001):
        codes = torch.randint(0, 2**bits, (count,), generator=seeded_generator(bits))
        packed = pack(codes - 2**bits, bits)  # the lowest bits are the same
        assert torch.equal(unpack(packed, count, bits).long(), codes)
        exact = -(-count * bits // 8)
        assert len(packed) == packed_bytes(count, bits)
        assert exact <= len(packed) <= exact + (2 if count % 8 else 0)


@st.composite
def index_sets(draw):
    length = draw(st.integers(0, 3000))
    count, seed = draw(st.integers(0, length)), draw(st.integers(0, 1000))
    return length, torch.randperm(length, generator=seeded_generator(seed))[:count].sort().values


@given(index_sets())
def test_index_sets_round_trip(index_set):
    length, indices = index_set
    code = encode_indices(indices, length)
    assert len(code) == index_bytes(length, len(indices))
    assert torch.equal(decode_indices(code, length, len(indices)), indices)
    assert len(code) <= -(-length // 8)  # never worse than a bitmap
    if len(indices):
        width = (length - 1).bit_length()
        assert len(code) <= -(-len(indices) * (width + 2) // 8) + 4  # nor, but for a few bytes, than a list


def test_extreme_index_sets_fit_the_same_bytes():
    for indices in (torch.arange(100), torch.arange(99_900, 100_000), torch.arange(0, 100_000, 1000)):
        code = encode_indices(indices, 100_000)
        assert len(code) == index_bytes(100_000, 100)
        assert torch.equal(decode_indices(code, 100_000, 100), indices)


def test_seeded_generators_differ_by_seed_rank_and_round():
    places = [(seed, rank, turn) for seed in (0, 1) for rank in range(4) for turn in range(4)]
    first, again = ([torch.randint(2**62, (), generator=seeded_generator(*p)).item() for p in places] for _ in (0, 1))
    assert first == again
    assert len(set(first)) == 32


@pytest.mark.parametrize("parts", [1, 2, 3, 5, 20])
def test_slices_of_segments_cover_the_vector(parts):
    borders = [17 * part // parts for part in range(parts + 1)]
    slices = [slice_segments((3, 0, 5, 1, 0, 8), start, stop) for start, stop in pairwise(borders)]
    assert [sum(lengths) for lengths in slices] == [b - a for a, b in pairwise(borders)]
    assert all(length > 0 for lengths in slices for length in lengths)


@pytest.mark.parametrize(("bits", "lost"), [(1, 0.3634), (2, 0.1902), (3, 0.04686), (4, 0.01289)])
def test_uniform_levels_minimize_the_error_on_normal_samples(bits, lost):
    """What is lost is Max's Table II; numpy finds that no other distance of the levels loses less."""
    x = vector((512 * 400,), torch.float64)
    assert (decode(Uniform(bits), x) - x).square().mean() == pytest.approx(lost, rel=0.02)
    numbers = x.numpy()
    levels = np.arange(2**bits - (bits > 1)) - (2 ** (bits - 1) - 1 if bits > 1 else 0.5)

    def error(w):
        nearest = np.clip(np.round(numbers / w - levels[0]), 0, len(levels) - 1)
        return np.mean((w * levels[nearest.astype(int)] - numbers) ** 2)

    widths = np.linspace(0.8, 1.2, 41) * WIDTHS[bits - 1]
    assert widths[np.argmin([error(w) for w in widths])] == pytest.approx(WIDTHS[bits - 1], rel=0.03)


def test_fit_range_sends_a_single_element_exactly_and_changes_nothing_for_long_normal_buckets():
    one, many = torch.tensor([-0.75]), vector((512 * 8,))
    assert decode(Uniform(3), one).item() == pytest.approx(-0.75 * 1.3, rel=0.01)
    assert decode(Uniform(3, fit_range=True), one).item() == -0.75
    assert torch.equal(decode(Uniform(3, fit_range=True), many), decode(Uniform(3), many))


@pytest.mark.parametrize("bits", range(2, 9))
def test_uniform_levels_leave_zeros_alone(bits):
    x = vector((700,))
    x[::3] = 0
    assert not decode(Uniform(bits), x)[::3].any()


def test_a_top_k_of_all_elements_sends_no_indices():
    x, segments = vector([70, 9]), [70, 9]
    assert torch.equal(SignTopK(1.0).compress(x, segments), Sign().compress(x, segments))
    assert TopK(1.0).payload_bytes(segments) == x.nbytes
