"""The Triton kernels against the plain ones: in Triton's interpreter, and on a real GPU for ``make gpu``."""

import os
import tempfile
import warnings
from contextlib import contextmanager
from itertools import product
from unittest.mock import patch

import numpy as np
import pytest
import torch
from lightning import LightningModule
from torch.utils.data import DataLoader

from lightning_slowmo import QuantizedStrategy
from lightning_slowmo.kernels import SWITCH
from lightning_slowmo.quantized.kernels import piece_check
from lightning_slowmo.quantized.kernels.groups import GROUP, GroupQuantizer
from lightning_slowmo.quantized.kernels.piece import Piece, Placement, Span
from lightning_slowmo.quantized.kernels.tiles import plain_quantizer
from tests.gpu.interpreter import on_processes
from tests.gpu.on_one_card import needs_a_gpu
from tests.quantized.kernels.random_pieces import random_case
from tests.strategies.models import trainer
from tests.strategies.quantized_fits import digest

triton = pytest.importorskip("triton")

pytestmark = pytest.mark.processes
on_both = pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=needs_a_gpu)])

DTYPES = torch.float32, torch.bfloat16, torch.float16
GUARD_BYTES, FILLING = 256, 0xFF  # NaN in every dtype, so that a stray read shows too


@contextmanager
def guarding(kernels):
    """Put each tensor of a launch between guard bytes, at the same alignment, and poison new tensors."""
    launch = kernels.launch

    def guarded_launch(function, grid, *arguments):
        moved, guards = list(arguments), []
        for index, x in enumerate(arguments):
            if torch.is_tensor(x):
                sizes = GUARD_BYTES + x.data_ptr() % 16, x.nbytes, GUARD_BYTES
                before, body, after = x.new_full([sum(sizes) + -sum(sizes) % 8], FILLING, dtype=torch.uint8)[
                    : sum(sizes)
                ].split(sizes)
                moved[index] = body.view(x.dtype).view_as(x).copy_(x)
                guards += before, after
        launch(function, grid, *moved)
        assert (torch.cat(guards) == FILLING).all()
        for x, result in zip(arguments, moved, strict=True):
            if torch.is_tensor(x):
                x.copy_(result)

    torch.use_deterministic_algorithms(True)  # torch.empty then fills with NaN or 255
    with patch.object(kernels, "launch", guarded_launch):
        yield


def compare_random_pieces(rank, device, kernels, seeds, bits_of_variants=(4, 8)):
    variants = [*product(DTYPES, bits_of_variants)]
    with guarding(kernels):
        for seed in seeds:
            dtype, bits = variants[seed % len(variants)]
            spans, place, bucket, offset, words = random_case(seed, dtype, bits)
            arguments = spans, dtype, place, plain_quantizer(bits)
            plain = Piece(*arguments)
            roundings = [(words.to(device), words)]
            if bits > 2 and seed // len(variants) % 3 == 1:  # each variant also gets error feedback
                roundings.append([piece_check.sample_residuals(plain, each) for each in (device, bucket.device)])
            for on_device, on_cpu in roundings:
                gradients = bucket.to(device, copy=True)[offset:]
                found = dict(piece_check.run_alone(kernels.TritonPiece(*arguments), gradients, on_device))
                expected = dict(piece_check.run_alone(plain, bucket.clone()[offset:], on_cpu))
                exactly = {"rtol": 0, "atol": 0, "equal_nan": True, "check_device": False}
                torch.testing.assert_close({seed: found}, {seed: expected}, **exactly)


def test_the_random_pieces_reach_what_real_models_do():
    cases = [random_case(seed, torch.float32)[:2] for seed in range(12)]
    pieces = [Piece(spans, torch.float32, place, GroupQuantizer(4)) for spans, place in cases]
    assert max(len(spans) for spans, _ in cases) > 256
    assert max(len(piece.matrices) for piece in pieces) > 16
    assert max(piece.elements for piece in pieces) > 1824
    assert {piece.groups % 2 for piece in pieces if piece.groups} == {0, 1}
    assert any((p.place.rank + 1) * (p.place.worker + 1) == p.owners > p.workers for p in pieces)  # the last owner


def with_seeds(variants, count, interpreted):
    """Give a GPU three seeds per variant, and the others up to ``count`` as a further case.

    A GPU compiles the kernels anew for most seeds. So each variant is a case there, and they can run side by side.
    The interpreter gets the ``interpreted`` first seeds, and further ones up to two thirds of ``count``.
    """
    first, further = range(3 * variants), range(3 * variants, count)
    cases = [
        ("cpu", range(interpreted)),
        pytest.param("cpu", range(interpreted, 2 * count // 3), marks=pytest.mark.slow),
    ]
    cases += [pytest.param("cuda", first[variant::variants], marks=needs_a_gpu) for variant in range(variants)]
    cases.append(pytest.param("cuda", further, marks=[*needs_a_gpu, pytest.mark.exhaustive]))
    return pytest.mark.parametrize(("device", "seeds"), cases, ids=str)


@with_seeds(variants=6, count=120, interpreted=12)
def test_random_pieces_have_the_bytes_of_the_plain_kernels_and_leave_their_guards(device, seeds):
    on_processes(1, device, compare_random_pieces, seeds)


@with_seeds(variants=3, count=60, interpreted=9)
def test_random_tiles_have_the_bytes_of_the_plain_kernels_and_leave_their_guards(device, seeds):
    on_processes(1, device, compare_random_pieces, seeds, [2])


def compare_far_into_a_bucket(rank, device, kernels):
    far, values, words = 2**31 - 100, torch.randn(300).half(), torch.randint(2**31, (2, 4 + GROUP), dtype=torch.int32)
    if device.type == "cuda":
        bucket = torch.empty(far + 300, dtype=torch.float16, device=device)
    else:
        with tempfile.TemporaryFile() as sparse_file:
            bucket = torch.from_numpy(np.memmap(sparse_file, np.float16, "w+", shape=far + 300))
    for place in Placement((1, 1), 1), Placement((2, 2), 2, 1):
        bucket[far:], arguments = values, (torch.float16, place, GroupQuantizer(4))
        fused = kernels.TritonPiece([Span(far, 256, 0), Span(far + 256, 44, None)], *arguments)
        plain = Piece([Span(0, 256, 0), Span(256, 44, None)], *arguments)
        found = dict(piece_check.run_alone(fused, bucket, words.to(device)))["decode"][far:]
        assert torch.equal(found.cpu(), dict(piece_check.run_alone(plain, values.clone(), words))["decode"])


@on_both
def test_a_piece_may_lie_past_two_billion_elements(device):
    on_processes(1, device, compare_far_into_a_bucket)


class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Linear(9, 23), torch.nn.Tanh(), torch.nn.Linear(23, 9))

    def training_step(self, x, _):
        return (self.layers(x) - x).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(rank, device, kernels, launch, nodes):
    """Return the weights' checksum, the warnings about the kernels, and the kernels that training has launched."""
    if rank == 1:  # only its kernels change
        piece_check._load_triton.cache_clear()
    module, launched = Regression(), set()
    module.on_train_batch_start = lambda _, index: None if index else launched.clear()  # forgets the check

    def recording(function, *arguments):
        launched.add(function.fn.__name__)
        launch(function, *arguments)

    batches = DataLoader(torch.randn(3, 4, 9, generator=torch.Generator().manual_seed(rank)), batch_size=None)
    strategy = QuantizedStrategy(bucket_cap_mb=0.0005, node=nodes[rank])
    on_gpus = {"accelerator": "cuda", "num_nodes": len(nodes)} if device.type == "cuda" else {}
    with patch.object(kernels, "launch", recording), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        trainer(1 if on_gpus else len(nodes), strategy, max_epochs=1, **on_gpus).fit(module, batches)
    return digest(module), [str(each.message) for each in caught if "Triton" in str(each.message)], launched


OUTPUTS = {"split": "rows", "encode": "sent", "average": "means", "decode": "bucket"}


def faulty(launch, fault):
    """Return a launch that fails to compile, or that flips a bit of one kernel's output."""

    def launch_with_fault(function, grid, *arguments):
        if fault == "compiler":
            raise RuntimeError("Failed to find C compiler")
        launch(function, grid, *arguments)
        if function.fn.__name__ == fault:
            output = arguments[function.arg_names.index(OUTPUTS[fault])].view(-1).view(torch.uint8)
            output[len(output) * 3 // 4] ^= 1

    return launch_with_fault


def fits_with_faults_on_rank_1(rank, device, kernels, nodes, faults):
    if device.type == "cpu":  # the interpreter takes seconds for the large samples, which test_triton_check.py has
        vars(piece_check).update(MATRICES=5, VECTORS=4, GROUPS_PER_OWNER=4, ELEMENTS_PER_OWNER=5)
    with patch.dict(os.environ, {SWITCH: "plain"}):
        found = {"plain": fit(rank, device, kernels, kernels.launch, nodes)}
    for fault in None, *faults:
        found[fault] = fit(rank, device, kernels, faulty(kernels.launch, fault if rank == 1 else None), nodes)
    return found


@on_both
@pytest.mark.parametrize(("nodes", "faults"), [("ab", ["encode", "average", "decode", "compiler"]), ("aab", ["split"])])
def test_a_fit_has_the_plain_kernels_weights_and_a_faulty_rank_warns_once_and_takes_those(device, nodes, faults):
    ranks = on_processes(len(nodes), device, fits_with_faults_on_rank_1, nodes, faults)
    expected = ranks[0]["plain"][0]
    assert expected != digest(Regression())
    assert {weights for found in ranks for weights, _, _ in found.values()} == {expected}
    assert ranks[0]["plain"][1:] == ([], set())
    assert "decode" in ranks[1][None][2]
    for fault in faults:
        assert ranks[0][fault][1:] == ([], {*OUTPUTS} - ({"split"} if nodes == "ab" else set()))
        _, (warning,), launched = ranks[1][fault]
        assert ("Failed to find C compiler" if fault == "compiler" else f"{fault} differs") in warning
        assert not launched
