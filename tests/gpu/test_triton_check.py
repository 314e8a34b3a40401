"""The check at start-up refuses kernels that are wrong only for what real models reach, and admits old cards."""

import sys
import warnings
from functools import cache
from unittest.mock import patch

import pytest
import torch

from lightning_slowmo.quantized.kernels import piece_check
from lightning_slowmo.quantized.kernels.piece import Placement
from tests.gpu.interpreter import on_processes


def changing(*kernels, when=lambda given: True, **changes):
    """Return a fault that launches some kernels with other arguments, each a function of all."""

    def fault(launch, name, grid, given):
        applies = name in kernels and when(given)
        launch(grid, given | {key: change(given) for key, change in changes.items() if applies})

    return fault


def dropping_programs(name_of_kernel, exact_tiles, when=lambda given: True):
    """Return a fault that launches programs for only so many tiles of exact elements."""

    def fault(launch, name, grid, given):
        most = -(-given["groups"] // 16) + exact_tiles if name == name_of_kernel and when(given) else grid[0]
        launch((min(grid[0], most), grid[1]), given)

    return fault


def editing_messages(edit, when):
    """Return a fault that edits the messages of ``encode``, given their content before the launch."""

    def fault(launch, name, grid, given):
        before = given["sent"].clone() if name == "encode" else None
        launch(grid, given)
        if name == "encode" and when(given):
            edit(given["sent"], before, 4 * given["elements"] + 34 * given["groups"])

    return fault


def write_past_the_end(sent, *_):
    sent.as_strided([2], [1], sent.storage_offset() + sent.numel()).zero_()


def leave_padding_unwritten(sent, before, content):
    sent[:, content:] = before[:, content:]


def flip_a_bit_in_a_middle_tile(sent, _, content):
    sent[0, content - 34 * 10] ^= 1


FAULTS = {
    "the noise of shard 0": changing("encode", shard=lambda _: 0),
    "the noise of owner 0": changing("average", owner=lambda _: 0),
    "no exact elements beyond 256": dropping_programs("encode", 1),
    "padding past the end after an even number of groups": editing_messages(
        write_past_the_end, lambda given: given["groups"] % 2 == 0
    ),
    "a search that stops at 32 spans": changing("split", "decode", spans=lambda given: min(given["spans"], 32)),
    "a wrong bit in the second tile": editing_messages(flip_a_bit_in_a_middle_tile, lambda given: given["groups"] > 32),
    "unwritten padding after an odd number of groups": editing_messages(
        leave_padding_unwritten, lambda given: given["groups"] % 2
    ),
    "no exact elements beyond 2,048, if aligned": dropping_programs("decode", 8, lambda given: given["ALIGNED"]),
    "a search that stops at 256 spans, if unaligned": changing(
        "split", when=lambda given: not given["ALIGNED"], spans=lambda given: min(given["spans"], 256)
    ),
    "the first shard's messages for all": changing("decode", means=lambda given: given["means"][:2].repeat(2, 1)),
    "the noise of the last shard": changing("encode", shard=lambda _: 1),
    "nothing without groups": dropping_programs("decode", 0, lambda given: not given["groups"]),
}


def warnings_with_faults(rank, device, kernels):
    """Return the warnings of the check with each fault, and without any. Unchanged launches are run only once."""
    launch, results, found = kernels.launch, {}, {}

    def remembering(function, grid, given):
        tensors = [x for x in given.values() if torch.is_tensor(x)]
        values = (x.numpy().tobytes() if torch.is_tensor(x) else x for x in given.values())
        if (key := (function.fn, grid, *values)) not in results:
            launch(function, grid, *given.values())
            results[key] = [x.clone() for x in tensors]
        torch._foreach_copy_(tensors, results[key])

    for name, fault in {None: changing(), **FAULTS}.items():

        def faulty(function, grid, *arguments, fault=fault):
            given = dict(zip(function.arg_names, arguments, strict=True))
            fault(lambda *changed: remembering(function, *changed), function.fn.__name__, grid, given)

        piece_check._load_triton.cache_clear()
        with patch.object(kernels, "launch", faulty), warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", UserWarning)
            admitted = piece_check.checked_kernels(device, [torch.float32], 4, Placement((2, 2), 2))
        found[name] = bool(admitted), [str(each.message) for each in caught if each.category is UserWarning]
    return found


@cache
def outcomes():
    return on_processes(1, "cpu", warnings_with_faults)[0]


@pytest.mark.processes
def test_the_right_kernels_are_admitted():
    assert outcomes()[None] == (True, [])


@pytest.mark.processes
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_is_refused_for_its_result(fault):
    admitted, (warning,) = outcomes()[fault]
    assert not admitted
    assert "differs from the plain kernel" in warning or "writes outside its result" in warning


@pytest.mark.parametrize("capability", [(7, 0), (7, 5)], ids=["V100", "T4"])
def test_a_v100_or_a_t4_goes_on_to_the_comparison(capability, monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    piece_check._require_support(torch.device("cuda", 99))


def test_an_older_card_gets_one_warning_for_all_its_models(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (6, 1))
    arguments = torch.device("cuda", 99), piece_check.DTYPES, 4, Placement((1, 1), 1)
    with pytest.warns(UserWarning, match="need compute capability 7.0, and this GPU has 6.1") as caught:
        assert [piece_check._load_triton(*arguments) for _ in range(2)] == [None, None]
    assert len(caught) == 1


@pytest.mark.parametrize("source", ["", "raise OSError('libtriton.so is damaged')"], ids=["old", "broken"])
def test_an_unusable_triton_costs_only_its_kernels(source, tmp_path, monkeypatch):
    pytest.importorskip("lightning_slowmo.quantized.kernels.triton_cache")  # it must not keep the stand-in
    (tmp_path / "triton.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (9, 0))
    for name in "triton", "triton.language", "lightning_slowmo.quantized.kernels.triton_piece":
        monkeypatch.delitem(sys.modules, name, raising=False)
    arguments = torch.device("cuda", 99), piece_check.DTYPES, 4, Placement((1, 1), 1)
    with pytest.warns(UserWarning, match="cannot be used.*Error: .*triton"):
        assert piece_check._load_triton.__wrapped__(*arguments) is None
