"""The Triton kernels compile for each kind of GPU, in few variants, and cost few launches.

CI compiles one case for each kind of GPU, and ``make test-long`` enough others to cover all pairs of the other
options. A spill depends on all options at once, so ``make triton`` compiles every case.
"""

import os
import tempfile
from itertools import product
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

triton = pytest.importorskip("triton")

from benchmarks.compute.absent_gpu import TARGETS, compiling_for, registers_and_spills  # noqa: E402
from benchmarks.compute.hook_costs import count  # noqa: E402
from lightning_slowmo.quantized.kernels.piece import Placement, Span  # noqa: E402
from lightning_slowmo.quantized.kernels.piece_check import DTYPES, run_alone, samples  # noqa: E402
from lightning_slowmo.quantized.kernels.tiles import plain_quantizer  # noqa: E402
from lightning_slowmo.quantized.kernels.triton_cache import private_cache  # noqa: E402
from lightning_slowmo.quantized.kernels.triton_piece import TritonPiece  # noqa: E402
from tests.pairwise import each_value, pairwise  # noqa: E402

ONE_NODE, FOUR_NODES = Placement((1,) * 4, 1), Placement((8,) * 4, 8)
QUICK = [
    ("sm_70", torch.float16, 4, FOUR_NODES),
    ("sm_75", torch.bfloat16, 4, ONE_NODE),
    ("sm_80", torch.bfloat16, 4, FOUR_NODES),
    ("sm_80", torch.float32, 2, ONE_NODE),
    ("sm_89", torch.float16, 8, ONE_NODE),
    ("sm_90", torch.float32, 4, ONE_NODE),
    ("sm_120", torch.bfloat16, 8, ONE_NODE),
    ("gfx942", torch.float32, 4, FOUR_NODES),
]
OPTIONS = TARGETS, sorted(DTYPES, key=str), (2, 4, 8), (ONE_NODE, FOUR_NODES)
FURTHER = [(target, *others) for target, others in each_value(TARGETS, pairwise(*OPTIONS[1:]))]
MARKS = dict.fromkeys(FURTHER, pytest.mark.slow) | dict.fromkeys(QUICK, ())
CASES = [pytest.param(*case, marks=MARKS.get(case, pytest.mark.exhaustive)) for case in product(*OPTIONS)]


def launch_all(spans, bucket, words, bits, place):
    list(run_alone(TritonPiece(spans, bucket.dtype, place, plain_quantizer(bits)), bucket, words))


@pytest.mark.parametrize(("target", "dtype", "bits", "place"), CASES)
def test_the_check_at_start_up_compiles_every_variant_and_none_spills(target, dtype, bits, place):
    with compiling_for(target) as variants:
        for spans, bucket, words in samples(torch.device("cpu"), dtype, place, bits):
            launch_all(spans, bucket, words, bits, place)
        at_start = set(variants)
        huge = torch.empty(2**31 + 2**20, dtype=dtype, device="meta")
        for start, length, group, vector in product((0, 3, 2**31), (64, 2**16), (0, None), (huge, bucket[1:])):
            span = Span(start, 64 * length, 0, 64, 68) if (bits, group) == (2, 0) else Span(start, length, group)
            launch_all([span], vector, words[:, 1:], bits, place._replace(worker=1))
        assert variants == at_start
        spills = sorted(registers_and_spills(variant)[1] for variant in variants)
        assert spills == [0] * (5 if place is ONE_NODE else 6)


@pytest.mark.parametrize("bits", [pytest.param(2, marks=pytest.mark.slow), 4])
def test_aligned_gradients_take_128_bit_accesses_and_nothing_is_approximated(bits):
    large = [sample for sample in samples(torch.device("cpu"), torch.float32, ONE_NODE, bits) if len(sample[0]) > 1]
    for sample, aligned in zip(large, (True, False), strict=True):
        with compiling_for("sm_90") as variants:
            launch_all(*sample, bits, ONE_NODE)
        code = {variant.name: variant.asm["ptx"] for variant in variants}
        assert ("ld.global.v4.b32" in code["encode"]) == ("st.global.v4.b32" in code["decode"]) == aligned
        assert not [word for word in (".approx", "div.full", "fma.") for ptx in code.values() if word in ptx]


def test_tritons_debug_mode_compiles_no_assertion(monkeypatch):
    monkeypatch.setattr(triton.knobs.runtime, "debug", True)  # as TRITON_DEBUG=1 does at import
    with compiling_for("sm_89") as variants:
        launch_all(*next(samples(torch.device("cpu"), torch.bfloat16, FOUR_NODES)), 4, FOUR_NODES)
    assert [(variant.metadata.debug, "assert" in variant.asm["ptx"]) for variant in variants] == [(True, False)] * 4


@pytest.fixture
def noexec(monkeypatch, tmp_path):
    """Return the folders that count as mounted noexec: "temporary" for the system's, "home" for Triton's."""
    names = set()
    (tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    monkeypatch.setattr(triton.knobs.cache, "home_dir", str(tmp_path / "home"))
    monkeypatch.delenv("TRITON_CACHE_DIR", raising=False)
    monkeypatch.setattr(
        os, "statvfs", lambda path: SimpleNamespace(f_flag=os.ST_NOEXEC * bool(names & {*Path(path).parts}))
    )
    return names


def test_a_noexec_temporary_folder_moves_the_private_cache_into_tritons_own(noexec, tmp_path):
    noexec.add("temporary")
    with private_cache():
        folder = Path(triton.knobs.cache.dir)
        assert folder.is_dir()
    assert (folder.parent, folder.exists()) == (tmp_path / "home/.triton/cache", False)


def test_a_library_that_cannot_be_loaded_names_the_cure_if_the_cache_is_noexec(noexec):
    error = ImportError("failed to map segment from shared object")
    with pytest.raises(ImportError), private_cache():
        raise error
    noexec.update(["temporary", "home"])
    with pytest.raises(RuntimeError, match="noexec: set TRITON_CACHE_DIR"), private_cache():
        raise error


def test_the_cache_is_the_processs_own_unless_the_user_names_one(monkeypatch, tmp_path):
    monkeypatch.delenv("TRITON_CACHE_DIR", raising=False)
    default = triton.knobs.cache.dir
    with private_cache():
        folder = Path(triton.knobs.cache.dir)
        assert not any(folder.iterdir())
    assert (folder.exists(), triton.knobs.cache.dir, os.environ.get("TRITON_CACHE_DIR")) == (False, default, None)
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    with private_cache():
        assert triton.knobs.cache.dir == str(tmp_path)


@pytest.mark.parametrize("kind", ["triton", "triton, 2 bits"])
@pytest.mark.parametrize(("layout", "launches", "traffic"), [("1×4", 100, 12), ("4×8", 160, 20)])
def test_a_step_of_gpt2_takes_few_launches_and_passes_over_memory(layout, launches, traffic, kind):
    counts, pieces = count("gpt2", layout, kind)
    assert 3 * len(pieces) < counts["launches"] <= launches
    assert 8 < counts["bytes_per_parameter"] <= traffic  # each gradient is read and written
