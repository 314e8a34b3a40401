"""Packing groups of codes as words, in the memory layouts of both devices."""

import pytest
import torch

from benchmarks.emulated_gpu.device import CARD, Pretend
from lightning_slowmo.compression.packing import GROUP, pack, pack_groups, unpack_groups


@pytest.mark.parametrize("groups", [1, 37])
@pytest.mark.parametrize("bits", range(1, 9))
def test_groups_are_packed_as_each_would_be_alone_and_return_unchanged(bits, groups):
    codes = torch.randint(2**bits, (groups, GROUP), generator=torch.Generator().manual_seed(bits), dtype=torch.uint8)
    expected = pack(codes, bits).flatten()
    with Pretend():
        for device in ("cpu", CARD):
            assert torch.equal(pack_groups(codes.flatten().to(device), bits).cpu(), expected)
            assert torch.equal(unpack_groups(expected.to(device), bits).cpu(), codes.flatten())
