"""Messages of unequal sizes: their wire format, and their collectives."""

import pytest
import torch

from benchmarks.emulated_gpu.device import CARD, Pretend
from lightning_slowmo import Identity, Uniform
from lightning_slowmo.compression import TopK
from lightning_slowmo.compression.owner_messages import WHOLE_BUCKET, owner_messages
from tests.on_workers import on_workers, simulate

LENGTHS, OWNERS = (700, 1, 64, 1031, 9), (3, 0, 3, 1, 0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("compressor", [*map(Uniform, range(1, 9)), Uniform(3, 7), Identity(), TopK(0.3)], ids=repr)
def test_each_owner_decodes_what_the_compressor_makes_of_its_blocks_and_the_rest_is_the_residual(compressor, dtype):
    x = torch.randn(sum(LENGTHS), dtype=dtype, generator=torch.Generator().manual_seed(0))
    expected = compressor.decompress(compressor.compress(x, LENGTHS), LENGTHS, dtype)
    wire, residual = owner_messages(compressor, LENGTHS, OWNERS, 4, dtype), x.clone()
    messages, decoded = torch.empty(wire.nbytes, dtype=torch.uint8), torch.zeros_like(x)
    wire.encode(residual, messages)
    wire.decode(messages, decoded)
    assert torch.equal(decoded, expected)
    assert torch.equal(residual, x - expected)
    assert wire.sizes[2] == 0
    for rank, own in wire.blocks.items():
        message, singly = messages.split(wire.sizes)[rank], [range(index, index + 1) for index in range(len(own))]
        assert len(message) < compressor.payload_bytes([LENGTHS[index] for index in own], dtype) + 64
        *blocks, together = wire.of_owner(rank).decode_batches(message.repeat(2, 1), [*singly, range(len(own))])
        assert torch.equal(torch.cat(blocks, 1), together)
        assert torch.equal(together, torch.cat([expected.split(LENGTHS)[index] for index in own]).repeat(2, 1))


@pytest.mark.parametrize("tile", [2**11, WHOLE_BUCKET])
@pytest.mark.parametrize("bits", [1, 3, 8])
def test_a_gpu_sends_and_decodes_the_bits_of_a_cpu_in_tiles_of_any_size(bits, tile):
    lengths = (40, 100, 64, 12) * 15  # enough runs for an index, and padding in most
    owners = tuple(index % 3 for index in range(len(lengths)))
    wire = owner_messages(Uniform(bits, 32, fit_range=True), lengths, owners, 3, torch.float32, tile)

    def round_trip(device):
        x = torch.randn(sum(lengths), generator=torch.Generator().manual_seed(0)).to(device)
        messages, owned = torch.empty(wire.nbytes, dtype=torch.uint8, device=device), wire.of_owner(0)
        wire.encode(x, messages)
        (received,) = owned.decode_batches(messages[: owned.nbytes].repeat(3, 1), [range(len(owned.lengths))])
        return [t.cpu() for t in (messages, x, wire.decode(messages, torch.empty_like(x)), received)]

    with Pretend():
        assert all(map(torch.equal, round_trip(CARD), round_trip("cpu"), strict=True))


def exchange(workers):
    sizes, before = [4, 0, 2], workers.sent
    sent = torch.arange(18, dtype=torch.uint8).view(3, 6)
    received = workers.send_to_owners(sent[workers.rank], sizes)()
    assert torch.equal(received, sent.split(sizes, 1)[workers.rank])
    assert torch.equal(workers.gather_from_owners(received[1], sizes)(), sent[1])
    assert workers.sent - before == 8


@on_workers(3)
def test_processes_and_simulated_workers_exchange_unequal_and_empty_messages(workers):
    exchange(workers)
    simulate(3, exchange)
