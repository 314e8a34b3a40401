"""The fused kernels of the papers' compressors against the plain ones."""

from dataclasses import dataclass
from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from lightning_slowmo import QPRSGD, APMSqueeze, Engine, SQuARM, Workers
from lightning_slowmo.algorithms.sketched_sgd import median
from lightning_slowmo.communication.buckets import Bucket
from lightning_slowmo.compression import QSGD, Cast, Sign, SignTopK, TopK, seeded_generator
from lightning_slowmo.engine.membership.fixed import describe_run
from lightning_slowmo.kernels import PLAIN, SWITCH
from lightning_slowmo.kernels.codec import Codec
from lightning_slowmo.kernels.fused import FusedKernels
from lightning_slowmo.kernels.plain import AdamSettings
from tests.on_workers import simulate
from tests.runtime.vectors import assert_same_bits, normal

FUSED = FusedKernels()

seeded = settings(max_examples=80, deadline=None, derandomize=True)
specials = st.sampled_from([None, 0.0, float("nan"), float("inf"), -float("inf")])
layouts = st.lists(st.sampled_from([0, 1, 7, 8, 65, 512, 513, 1249, 5003]), min_size=1, max_size=5).filter(sum)
qsgds = partial(
    st.builds, QSGD, st.integers(2, 8), bucket=st.sampled_from([None, 1, 7, 512]), contractive=st.booleans()
)
top_ks = st.builds(SignTopK, st.sampled_from([0.001, 0.01, 0.3, 1.0])) | st.builds(
    TopK, k=st.sampled_from([1, 9]), values=st.sampled_from([TopK().values, Cast("bf16"), QSGD(4)])
)
compressors = qsgds(norm=st.sampled_from(["l2", "max"])) | st.builds(Sign, st.sampled_from(["l1", "l2"])) | top_ks


def codecs(compressor, segments):
    plain, fused = (kernels.codec(compressor, segments, torch.float32) for kernels in (PLAIN, FUSED))
    assert type(fused) is not type(plain)
    return plain, fused


def as_bucket(x, segments):
    return Bucket([part.clone() for part in x.split(segments)])


@seeded
@given(compressors, layouts, specials, st.integers(0, 99))
def test_both_codecs_send_the_same_values_and_decode_each_others_messages_to_the_same_bits(
    compressor, segments, special, seed
):
    x, start, sent = normal(sum(segments), seed, special), normal(sum(segments), seed + 1), []
    if isinstance(compressor, TopK) and x.isnan().any():
        x = x.nan_to_num()  # the plain top-k fails on NaN, for which a sync looks first
    for sender in codecs(compressor, segments):
        residual = x.clone()
        message = sender.encode(residual, seeded_generator(seed), keep_residual=True)
        sent.append(compressor.decompress(message, segments))
        assert_same_bits(residual + 0, x - sent[-1] + 0)
        for receiver in codecs(compressor, segments):
            decoded, bucket = receiver.decode(message), as_bucket(start, segments)
            assert_same_bits(decoded.vector(), sent[-1])
            decoded.add_to(bucket)
            assert_same_bits(bucket.read(), start + sent[-1])
            decoded.add_to(bucket, -0.3)
            torch.testing.assert_close(bucket.read(), start + sent[-1] - 0.3 * sent[-1], equal_nan=True)
    assert torch.equal(sent[0].isfinite(), sent[1].isfinite())
    other_level = ~torch.isclose(*sent, rtol=1e-5, atol=1e-6) & sent[0].isfinite()  # a norm is rounded differently
    assert other_level.sum() <= (getattr(compressor, "norm", None) == "l2")


@seeded
@given(qsgds(norm=st.just("max")) | top_ks, layouts, st.sampled_from([0, 1, 30, 1e6]), st.integers(0, 99))
def test_the_fused_codec_draws_the_same_noise_and_breaks_ties_alike(compressor, segments, levels, seed):
    x = normal(sum(segments), seed).mul_(levels).round_()
    expected = compressor.compress(x, segments, seeded_generator(seed))
    assert torch.equal(codecs(compressor, segments)[1].encode(x, seeded_generator(seed)), expected)


@seeded
@given(compressors, layouts)
def test_both_codecs_average_messages_alike(compressor, segments):
    vectors = [normal(sum(segments), seed) for seed in range(3)]
    messages = torch.stack([compressor.compress(x, segments, seeded_generator(0)) for x in vectors])
    torch.testing.assert_close(
        *(codec.mean(messages, torch.empty_like(vectors[0])) for codec in codecs(compressor, segments))
    )


@seeded
@given(layouts, specials, st.sampled_from([0.0, 0.01]))
def test_both_kernels_take_a_preconditioned_step_to_the_same_bits(segments, special, decay):
    x, m, v = (
        normal(sum(segments), 0).flip(0),
        normal(sum(segments), 1, special).flip(0),
        normal(sum(segments), 2).abs(),
    )
    results = [as_bucket(torch.empty_like(x), segments) for _ in range(2)]
    for kernels, parameters in zip((PLAIN, FUSED), results, strict=True):
        adam = AdamSettings(lr=0.3, eps=1e-3, correction=0.7, decay=decay)
        kernels.preconditioned_step(parameters, x.clone(), m.clone(), as_bucket(v, segments), adam)
        assert parameters.tensors[0]._version > 0
    assert_same_bits(results[0].read(), results[1].read())
    expected = torch.where(v == 0, x, x - 0.3 * (m / (v.sqrt() + 1e-3) / 0.7 + decay * x))
    torch.testing.assert_close(results[0].read(), expected, equal_nan=True, rtol=1e-5, atol=1e-5)


@seeded
@given(layouts, specials)
def test_both_kernels_subtract_buckets_alike(segments, special):
    x, a, b = (normal(sum(segments), seed, None if seed else special) for seed in range(3))
    for kernels in (PLAIN, FUSED):
        buckets = [as_bucket(each, segments) for each in (x, a, b)]
        assert_same_bits(kernels.difference(*buckets[:2], torch.empty_like(x)), x - a)
        kernels.add_difference(*buckets, 0.3)
        torch.testing.assert_close(buckets[0].read(), x + 0.3 * (a - b), equal_nan=True)


def test_a_fused_codec_refuses_a_target_of_other_segments_instead_of_writing_beyond_it():
    codec = codecs(Sign(), [8, 8])[1]
    with pytest.raises(ValueError, match=r"sizes \[8, 4\] are not segments of \[8, 8\]"):
        codec.decode(codec.encode(torch.ones(16), None)).add_to(Bucket([torch.zeros(8), torch.zeros(4)]))


def test_a_subclass_of_a_compressor_keeps_its_own_code():
    @dataclass(frozen=True)
    class Halved(Sign):
        def decompress(self, *arguments, **options):
            return super().decompress(*arguments, **options) / 2

    codec = FUSED.codec(Halved(), [4], torch.float32)
    assert type(codec) is Codec
    assert codec.decode(codec.encode(torch.ones(4), None)).vector().tolist() == [0.5] * 4
    engine = Engine(SQuARM(compressor=Halved()), [torch.optim.SGD([nn.Parameter(torch.zeros(1))])], Workers())
    assert "; plain kernels; " in describe_run(engine.replica, engine.workers)


@pytest.mark.parametrize("rows", [1, 3, 5, 7])
def test_the_median_of_a_sketch_is_torchs(rows):
    x = torch.stack([normal(200, seed).round(decimals=1) for seed in range(rows)])
    assert torch.equal(median([*x]), x.median(0).values)


def trained(workers, algorithm, layout, choices, monkeypatch):
    """Train with the plain kernels on the workers whose choice is "plain"; return the first and the last parameters."""
    torch.manual_seed(0)
    model, generator = nn.ModuleList([nn.Linear(33, 130), nn.Conv2d(3, 9, 2)]), torch.Generator()
    model = model.to(memory_format=torch.channels_last) if layout == "channels_last" else model.to(layout)
    optimizer, start = torch.optim.AdamW(model.parameters(), 0.01), Bucket([*model.parameters()]).read()

    class Chosen(type(algorithm)):
        def bind(self, optimizer, workers):
            monkeypatch.setenv(SWITCH, choices[workers.rank])
            return algorithm.bind(optimizer, workers)

    engine = Engine(Chosen(), [optimizer], workers, model)
    assert f"; {choices[workers.rank] or 'fused'} kernels; " in describe_run(engine.replica, workers)
    generator.manual_seed(workers.rank)
    for _ in range(8):
        for p in model.parameters():
            p.grad = p.detach() + torch.randn(p.shape, generator=generator).to(p.dtype)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    return start, Bucket([*model.parameters()]).read()


@pytest.mark.parametrize("layout", [torch.float32, torch.bfloat16, "channels_last"], ids=str)
@pytest.mark.parametrize(
    ("algorithm", "identical"),
    [
        (QPRSGD(2), True),
        (QPRSGD(2, Sign(), "two_shot", error_feedback=True), True),
        (APMSqueeze(3), True),
        (QPRSGD(2, transport="gossip"), False),
        (SQuARM(sync_every=1), False),
    ],
    ids=["ring", "two_shot", "apmsqueeze", "qprsgd_gossip", "choco_sgd"],
)
def test_workers_with_different_kernels_train_as_with_the_plain_ones(algorithm, identical, layout, monkeypatch):
    def run(*choices):
        work = partial(trained, algorithm=algorithm, layout=layout, choices=choices, monkeypatch=monkeypatch)
        return simulate(len(choices), work, largest=10**6)

    ((start, first), *others), ((_, plain), *_) = run("", "plain", ""), run("plain", "plain", "plain")
    assert not identical or all(torch.equal(first, other) for _, other in others)
    assert (first - plain).norm() < 0.01 * (plain - start).norm()
