"""The batched quantizer gives the results of `Uniform` on each chunk, however its rows are divided into tiles."""

import pytest
import torch

from lightning_slowmo.compression import Uniform, table
from lightning_slowmo.compression.table import Table

PARTS = [(40, 3, 17), (), (100,), (1, 16, 8)]


@pytest.mark.parametrize("tile", [8, 24, 50, 10**6])
def test_tiles_do_not_change_values_or_residuals(tile, monkeypatch):
    monkeypatch.setattr(table, "TILE", tile)
    quantizer, sizes = Uniform(3, bucket=8, fit_range=True), [sum(part) for part in PARTS]
    x = torch.randn(sum(sizes), generator=torch.Generator().manual_seed(0))
    expected = [
        quantizer.decompress(quantizer.compress(chunk, part), part, x.dtype) if part else chunk
        for chunk, part in zip(x.split(sizes), PARTS, strict=True)
    ]
    whole, residual = Table(quantizer, PARTS, rows=14), x.clone()
    messages = whole.encode(residual, keep_residual=False)
    assert torch.equal(residual, x)
    assert torch.equal(whole.encode(residual, keep_residual=True), messages)
    assert torch.equal(residual, x - torch.cat(expected))
    assert torch.equal(whole.decode(messages, torch.empty_like(x)), torch.cat(expected))
    for message, part, chunk in zip(messages, PARTS, expected, strict=True):
        segments = Table(quantizer, [part], 14, whole.longest).decode_segments(torch.stack([message] * 2), x.dtype)
        assert torch.equal(torch.cat([*segments], 1), torch.stack([chunk] * 2))
