"""Only the touched rows of embedding tables are sent, and the weights have the bits of sending them whole."""

from contextlib import nullcontext
from functools import cache
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from benchmarks.emulated_gpu.device import CARD
from benchmarks.emulated_gpu.streams import PretendWithStreams
from lightning_slowmo import Engine, Quantized, Workers, register_quantized_fsdp_hook, register_quantized_hook, together
from lightning_slowmo.costs.bucket_sizes import PIECE, Share
from lightning_slowmo.quantized import hook_transport, tables
from lightning_slowmo.quantized.all_reduce import PASSES_PER_STEP, QuantizedAllReduce
from tests.gpu.nccl import FutureOnStreams, PretendNCCL
from tests.gpu.reducer import Reducer, draw_on_the_cpu
from tests.harness import run

pytestmark = pytest.mark.processes

ROWS, STEPS = 3001, 4
LONGER = {"steps": (8,) * 4}  # for a table to count as dense, and to be tried again
FEEDBACK = {"error_feedback": True}


class Recommender(nn.Module):
    """Has rows that straddle groups, a table of biases, a small dense table, and a table in the first bucket."""

    def __init__(self, rows=ROWS):
        super().__init__()
        torch.manual_seed(0)
        self.users, self.kinds = nn.Embedding(rows, 40), nn.Embedding(4, 40)
        self.hidden = nn.Linear(40, 128)
        self.items, self.biases = nn.EmbeddingBag(rows // 4, 128), nn.Embedding(rows, 1)

    def forward(self, seed, is_dense=False):
        generator = torch.Generator().manual_seed(seed)
        ids = (self.users.num_embeddings * torch.rand(12, generator=generator) ** 4).long()  # the first ones recur
        x = self.hidden(self.users(ids) + self.kinds(torch.arange(12) % 4))
        loss = ((x * self.items(ids[:, None] // 4)).mean(1) + self.biases(ids)[:, 0] - 1).square().mean()
        return loss + (x[:, :40] @ self.users.weight.T).square().mean() if is_dense else loss


CASES = {
    "default": {},
    "4 bits": {"hook": {"bits": 4}},
    "2 bits": {"hook": {"bits": 2}},
    "bfloat16 in a static graph": {"dtype": torch.bfloat16, "ddp": {"static_graph": True}},
    "error feedback": {"hook": FEEDBACK},
    "nodes": {"nodes": "aabb"},
    "nodes with error feedback": {"nodes": "aabb", "hook": FEEDBACK},
    "unequal nodes with error feedback": {"nodes": "aaab", "hook": FEEDBACK},
    "accumulation": {"batches": 2},
    "join": {"steps": (5, 2, 3, 5), "hook": FEEDBACK},
    "unused parameters": {"ddp": {"find_unused_parameters": True, "gradient_as_bucket_view": True}},
    "dense at times": {"dense": {1, 2, 3, 6}, **LONGER},
    "dense at times with error feedback": {"dense": {1, 2, 3, 6}, "hook": FEEDBACK, **LONGER},
    "saved on one rank": {"dense": {0, 1, 2, 3}, "saves": 4, **LONGER},
}


def train(rank, hook=None, ddp=None, nodes="abcd", dense=(), batches=1, steps=(STEPS,) * 4, dtype=None, saves=None):
    """Return the weights and the reported bytes. Rank 1 uses the first table as a matrix in the ``dense`` steps."""
    model = DistributedDataParallel(Recommender().to(dtype), bucket_cap_mb=0.1, **ddp or {})
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    state = register_quantized_hook(model, node=nodes[rank], **hook or {})
    state._choose([optimizer])
    with model.join() if len(set(steps)) > 1 else nullcontext():
        for step in range(steps[rank]):
            state.passes = step * PASSES_PER_STEP if len(set(steps)) == 1 else state.passes
            for batch in range(batches):
                with model.no_sync() if batch < batches - 1 else nullcontext():
                    model(1000 * batch + 10 * step + rank, is_dense=rank == 1 and step in dense).backward()
            optimizer.step()
            optimizer.zero_grad()
            if (rank, step) == (0, saves):
                state.state_dict()
    return torch.cat([p.detach().flatten() for p in model.parameters()]), state.bytes_sent


def train_sharded(rank):
    model = fully_shard(Recommender(), mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard")))
    state = register_quantized_fsdp_hook(model, bits=4, error_feedback=False)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for step in range(4):
        model(10 * step + rank).backward()
        optimizer.step()
        optimizer.zero_grad()
    return torch.cat([p.detach().full_tensor().flatten() for p in model.parameters()]), state.bytes_sent


def on_emulated_gpu(rank, nodes, error_feedback):
    """Return the means of three passes with a table in the first bucket, the races, and the waits of the last pass."""
    with PretendWithStreams() as card:
        model = Reducer([torch.zeros(shape, device=CARD) for shape in [(200, 64), (16, 64)]])
        with patch("lightning_slowmo.quantized.ddp_hook.embedding_tables", lambda module: {module[0]}):
            register_quantized_hook(model, node=nodes[rank], bits=8, error_feedback=error_feedback)
        means = []
        for step in range(3):
            torch.manual_seed(10 * step + rank)
            gradients = [(torch.randn(200, 64) * (torch.rand(200, 1) < 0.1)).to(CARD), torch.randn(16, 64).to(CARD)]
            card.waits = 0
            results = model.backward(gradients, [[0], [1]])
            waits = card.waits
            means += [each.cpu().flatten() for each in results]
        return torch.cat(means), [*card.races], waits


def searches(rank, rows, **options):
    """Return the number of passes that have searched for touched rows."""
    with (
        patch.object(tables, "touched_anywhere", wraps=tables.touched_anywhere) as search,
        patch.object(Recommender.__init__, "__defaults__", (rows,)),
    ):
        train(rank, **options)
    return search.call_count


def bytes_on_the_wire(rank):
    send, sizes = dist.ProcessGroup.send, []

    def counting(group, tensors, peer, tag):
        sizes.append(tensors[0].nbytes)
        return send(group, tensors, peer, tag)

    with patch.object(dist.ProcessGroup, "send", counting):
        _, reported = train(rank, steps=(3,) * 4)  # before the ranks exchange their times
    return reported, sum(sizes)


def in_both_ways(function, *arguments, **options):
    with patch.object(tables, "WORTHWHILE", 2):
        whole = function(*arguments, **options)
    return function(*arguments, **options), whole


def run_all(rank):
    with patch.dict(PIECE, cpu=Share(1, 2**16, 2**16)), patch.object(tables, "RETRY_PASSES", 6):
        found = {name: in_both_ways(train, rank, **options) for name, options in CASES.items()}
        found["sharded"] = in_both_ways(train_sharded, rank)
        found["dense tables"] = searches(rank, 8, hook=FEEDBACK, **LONGER)
    with patch.object(nn, "Linear", WideLayer):
        found["small tables"] = searches(rank, 100, steps=(2,) * 4)
    found["wire"] = bytes_on_the_wire(rank)
    with (
        PretendNCCL(),
        patch.object(hook_transport, "Future", FutureOnStreams),
        patch.object(QuantizedAllReduce, "draw", draw_on_the_cpu),
    ):
        return found | {case: in_both_ways(on_emulated_gpu, rank, *case) for case in GPU_CASES}


class WideLayer(nn.Sequential):
    def __init__(self, inputs, outputs, linear=nn.Linear):
        super().__init__(linear(inputs, 2048), linear(2048, outputs))


GPU_CASES = [("abcd", False), ("aabb", True), ("aaab", False)]


@cache
def four_ranks():
    return run(4, run_all)


@pytest.mark.parametrize("case", [*CASES, "sharded"])
def test_the_weights_have_the_bits_of_sending_whole_tables_with_fewer_bytes(case):
    for (weights, sent), (expected, of_whole) in (found[case] for found in four_ranks()):
        assert weights.equal(expected)
        assert weights.equal(four_ranks()[0][case][0][0])
        assert sent < (0.85 if "dense" in CASES.get(case, ()) else 0.15) * of_whole


def test_the_reported_bytes_are_those_that_were_sent():
    for reported, sent in (found["wire"] for found in four_ranks()):
        assert reported == sent


def test_dense_tables_are_searched_three_times_and_then_only_at_a_retry():
    assert {found["dense tables"] for found in four_ranks()} == {4}


def test_tables_under_a_tenth_of_the_bytes_are_never_searched():
    assert {found["small tables"] for found in four_ranks()} == {0}


@pytest.mark.parametrize("case", GPU_CASES)
def test_a_gpus_host_waits_once_per_pass_and_no_stream_has_a_race(case):
    for (means, races, waits), (expected, _, waits_for_whole) in (found[case] for found in four_ranks()):
        assert means.equal(expected)
        assert (races, waits, waits_for_whole) == ([], 1, 0)


@pytest.mark.parametrize(("case", "config"), [("default", Quantized()), ("error feedback", Quantized(**FEEDBACK))])
def test_simulated_workers_have_the_bits_of_processes_and_about_their_bytes(case, config):
    def train_worker(workers):
        model = Recommender()
        optimizer = torch.optim.Adam(model.parameters(), 0.01)
        engine = Engine(config, [optimizer], workers, model)
        for step in range(STEPS):
            model(10 * step + workers.rank).backward()
            engine.after_backward()
            optimizer.step()
            engine.after_step()
            optimizer.zero_grad()
        return torch.cat([p.detach().flatten() for p in model.parameters()]), workers.payload

    expected, sent = four_ranks()[0][case][0]
    for weights, payload in together(Workers.simulated(4), train_worker):
        assert weights.equal(expected)
        assert payload == pytest.approx(sent, rel=0.05)
