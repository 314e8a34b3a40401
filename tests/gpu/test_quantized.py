"""The quantized hook on the emulated GPU over NCCL: it only queues work on side streams, and has the CPU's results."""

import threading
from functools import cache
from itertools import product
from math import ceil
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from benchmarks.compute.launches import CountingGPU
from benchmarks.emulated_gpu.device import CARD
from benchmarks.emulated_gpu.streams import PretendWithStreams
from benchmarks.memory.stand_ins import SilentPeers
from lightning_slowmo import Quantized, register_quantized_hook
from lightning_slowmo.quantized import hook_transport
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from lightning_slowmo.quantized.bucket_all_reduce import piece_numel
from lightning_slowmo.quantized.kernels.groups import GroupQuantizer
from lightning_slowmo.quantized.kernels.piece import Piece, Placement, Span
from lightning_slowmo.quantized.spans import cut
from tests.gpu.nccl import FutureOnStreams, PretendNCCL
from tests.gpu.reducer import SHAPES, Reducer, draw_on_the_cpu, gradients_of, reference
from tests.harness import run


def on_emulated_gpus(rank):
    found = {}
    with (
        PretendWithStreams() as card,
        PretendNCCL() as nccl,
        patch.object(hook_transport, "Future", FutureOnStreams),
        patch.object(QuantizedAllReduce, "draw", draw_on_the_cpu),
    ):
        for per_node in (1, 2, 3):
            model = Reducer([torch.zeros(shape, device=CARD) for shape in SHAPES])
            with patch.object(distributed_c10d, "new_group", wraps=distributed_c10d.new_group) as new_group:
                register_quantized_hook(model, node=rank // per_node, bits=4, error_feedback=False)
            options = [call.kwargs["pg_options"] for call in new_group.call_args_list]
            gradients = [[g.to(CARD) for g in gradients_of(rank, step)] for step in range(3)]
            with patch.object(threading.Thread, "start") as start:
                results = [model.backward(gradients[0], [range(5)])]  # which copies a constant to the GPU
                card.waits = nccl.launched = 0
                results += [model.backward(each, [(4, 3), (2, 1, 0)]) for each in gradients[1:]]  # DDP's new buckets
            found[per_node] = {
                "waits": card.waits,
                "new threads": start.call_count,
                "collectives per bucket": nccl.launched / 4,
                "channels": {each and (each.config.max_ctas, each.is_high_priority_stream) for each in options},
                "races": card.races,
                "results": [[g.cpu() for g in step] for step in results],
            }
        found["error feedback"] = with_error_feedback(rank, CARD), card.races
    return found | {"error feedback on CPUs": with_error_feedback(rank, "cpu")}


def with_error_feedback(rank, device):
    """Return the results of four steps on nodes of two, with new buckets from the second step on."""
    model = Reducer([torch.zeros(shape, device=device) for shape in SHAPES])
    register_quantized_hook(model, node=rank // 2)  # which finds no optimizer, and so takes error feedback
    gradients = [[g.to(device) for g in gradients_of(rank, step)] for step in range(4)]
    results = [model.backward(gradients[0], [range(5)])]
    results += [model.backward(each, [(4, 3), (2, 1, 0)]) for each in gradients[1:]]
    return [g.cpu() for step in results for g in step]


@cache
def four_ranks():
    return run(4, on_emulated_gpus)


@pytest.mark.processes
@pytest.mark.parametrize("per_node", [1, 2, 3])
def test_every_rank_gets_the_bits_of_the_reference(per_node):
    for step in range(3):
        expected = reference([rank // per_node for rank in range(4)], step)
        for found in four_ranks():
            assert all(map(torch.equal, found[per_node]["results"][step], expected, strict=True))


@pytest.mark.processes
@pytest.mark.parametrize(("per_node", "collectives"), [(1, 2), (2, 4)])
def test_the_hook_needs_no_thread_and_no_wait_and_has_no_race(per_node, collectives):
    for found in four_ranks():
        expected = {"waits": 0, "new threads": 0, "collectives per bucket": collectives, "races": []}
        assert {name: found[per_node][name] for name in expected} == expected


@pytest.mark.processes
def test_error_feedback_has_the_bits_of_the_cpu_and_no_race():
    for found in four_ranks():
        results, races = found["error feedback"]
        assert all(map(torch.equal, results, found["error feedback on CPUs"], strict=True))
        assert not races


@pytest.mark.processes
@pytest.mark.skipif(not dist.is_nccl_available(), reason="needs a build of torch with NCCL")
def test_every_all_to_all_has_a_group_with_few_channels_and_high_priority():
    assert [four_ranks()[0][per_node]["channels"] for per_node in (1, 2, 3)] == [{(4, True)}] * 3


UNEQUAL_NODES = "aaabb", "abbbb", "aabcc", "ababa"


def on_unequal_nodes(rank):
    found = {}
    for nodes in UNEQUAL_NODES:
        model = Reducer([torch.zeros(shape) for shape in SHAPES])
        hook, send, crossed = (
            register_quantized_hook(model, node=nodes[rank], bits=4, error_feedback=False),
            dist.ProcessGroup.send,
            [],
        )

        def counting(group, tensors, peer, tag, nodes=nodes, send=send, crossed=crossed):
            crossed.append(tensors[0].nbytes * (nodes[dist.get_global_rank(group, peer)] != nodes[rank]))
            return send(group, tensors, peer, tag)

        with patch.object(dist.ProcessGroup, "send", counting):
            found[nodes] = model.backward(gradients_of(rank, 0), [range(5)]), hook.bytes_sent, sum(crossed)
    with (
        patch.multiple(torch.cuda, is_initialized=lambda: True, is_current_stream_capturing=lambda: True),
        pytest.raises(RuntimeError, match="A CUDA graph cannot capture"),
    ):
        model.backward(gradients_of(rank, 0), [range(5)])
    return found


@pytest.mark.processes
def test_unequal_nodes_of_cpus_weight_each_process_alike_and_send_each_message_once():
    ranks, exact = run(5, on_unequal_nodes), sum(gradients_of(rank, 0)[1] for rank in range(5)) / 5
    for nodes in UNEQUAL_NODES:
        results, reported, crossed = zip(*(found[nodes] for found in ranks), strict=True)
        assert all(all(map(torch.equal, result, reference(nodes, 0), strict=True)) for result in results)
        torch.testing.assert_close(results[0][1], exact)
        workers = len(set(nodes))
        owners = workers * min(map(nodes.count, nodes))
        message = ceil(30 / owners) * 34 + ceil(363 / owners) * 4  # the groups and the exact elements of SHAPES
        assert set(reported) == {sum(crossed) / workers}
        assert sum(crossed) == 2 * (workers - 1) * owners * 16 * ceil(message / 16)


def counted(shapes, per_node, workers, bits=4):
    """Return the launches and the peak of temporary bytes, for one bucket of all tensors."""
    with CountingGPU() as card:
        parameters = [torch.empty(shape, device=CARD) for shape in shapes]
        bucket = torch.empty(sum(p.numel() for p in parameters), device=CARD)
        all_reduce = QuantizedAllReduce(Quantized(bits), parameters)
        words = all_reduce.draw(0, 0, CARD)
        for spans in cut(all_reduce.spans(parameters), piece_numel(parameters)):
            all_reduce.average(bucket, spans, words, SilentPeers(per_node), SilentPeers(workers))
    return sum(
        count for (kind, _), count in card.counts.items() if kind == "launches"
    ), card.peak.total() / bucket.nbytes


@pytest.mark.parametrize("dtype", [torch.float16, torch.float32, torch.float64])
def test_every_row_of_an_all_to_all_starts_at_a_multiple_of_16_bytes(dtype):
    for groups, elements, bits in product(range(9), range(5), (4, 8)):
        spans = [Span(0, 64 * 6 * groups, 0), Span(64 * 6 * groups, 6 * elements, None)]
        piece = Piece(spans, dtype, Placement((2, 2, 2), 2), GroupQuantizer(bits))
        assert piece.message_bytes % 16 == piece.shard_length * dtype.itemsize % 16 == 0
        assert 0 <= piece.message_bytes - groups * (2 + 8 * bits) - elements * max(dtype.itemsize, 4) < 16


@pytest.mark.parametrize("per_node", [1, 8])
def test_the_launches_of_a_bucket_grow_neither_with_its_tensors_nor_with_the_ranks(per_node):
    layer = [(128, 250), (250,)]
    counts = [counted(layer * layers, per_node, workers)[0] for layers in (2, 50) for workers in (2, 64)]
    assert counts == [counts[0]] * 4
    assert 30 < counts[0] < 120


@pytest.mark.parametrize(("per_node", "bits"), [(1, 4), (8, 8)])
def test_the_plain_kernels_need_less_than_a_copy_of_temporary_memory_with_the_whole_model_in_one_bucket(per_node, bits):
    _, copies = counted([(50257, 768), *[(768, 3072), (3072,)] * 12], per_node, 2, bits)
    assert 0.05 < copies < 0.75
