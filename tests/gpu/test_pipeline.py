"""On nodes of several GPUs, the hook's exchanges within a node overlap with those on the link, and change no bit."""

import os
from collections import defaultdict
from contextlib import ExitStack, nullcontext
from functools import cache
from unittest.mock import MagicMock, patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.emulated_gpu.device import CARD
from benchmarks.emulated_gpu.streams import PretendWithStreams, Stream
from lightning_slowmo import register_quantized_hook
from lightning_slowmo.communication.marks import Mark
from lightning_slowmo.costs.bucket_sizes import PIECE, Share
from lightning_slowmo.quantized import bucket_all_reduce, hook_transport, pass_timer, pipeline
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from tests.gpu.nccl import FutureOnStreams, PretendNCCL
from tests.gpu.reducer import SHAPES, Reducer, draw_on_the_cpu, gradients_of, reference
from tests.harness import run

NODES = "aabb", "aaab"
BUCKETS = [(4, 3), (2, 1, 0)]
MODES = {
    "default": {},
    "views": {"gradient_as_bucket_view": True},
    "static graph": {"static_graph": True},
    "skipped last bucket": {"find_unused_parameters": True, "skip_all_reduce_unused_params": True},
    "sparse last bucket": {},
    "join": {},
}


def in_many_pieces(rank, nodes, left_out=None, passes=2):
    """Run passes of six pieces on the emulated GPU, optionally without one stream's waits for another."""
    with (
        PretendWithStreams() as card,
        patch.dict(PIECE, cuda=Share(1, 450, 450)),
    ):
        model, exchange, calls = Reducer([torch.zeros(s, device=CARD) for s in SHAPES]), dist.all_to_all_single, []
        register_quantized_hook(model, node=nodes[rank], bits=4, error_feedback=False)
        names = dict(zip([*pipeline.hook_streams(CARD), card.current], ("node", "link", "training"), strict=True))

        def recording(received, sent, *splits, group, **options):
            calls.append((tuple(dist.get_process_group_ranks(group)), names[card.current], sent.dtype, sent.shape[1]))
            return exchange(received, sent, *splits, group=group, **options)

        def wait_stream(stream, other, wait=Stream.wait_stream):
            if (names.get(stream), names.get(other)) != left_out:
                wait(stream, other)

        gradients = [[g.to(CARD) for g in gradients_of(rank, step)] for step in range(passes)]
        with patch.object(dist, "all_to_all_single", recording), patch.object(Stream, "wait_stream", wait_stream):
            results = [[g.cpu() for g in model.backward(each, BUCKETS)] for each in gradients]
        priorities = {name: stream.priority for stream, name in names.items()}
        return {"results": results, "calls": calls, "races": [*card.races], "priorities": priorities}


def timed(rank, nodes):
    """Return the report of enough passes to exchange their times, and the races and the host's waits in them."""
    with PretendWithStreams() as card, patch.multiple(pass_timer, SHORT_RUN=4, PASSES=5):
        model = Reducer([torch.zeros(shape, device=CARD) for shape in SHAPES])
        hook = register_quantized_hook(model, node=nodes[rank], bits=4, error_feedback=False)
        gradients = [g.to(CARD) for g in gradients_of(rank, 0)]
        waits = []
        for _ in range(20):  # an exchange of the later kind is read, too
            model.backward([g.clone() for g in gradients], BUCKETS)
            waits.append(card.waits)
        return hook._report, [*card.races], waits[-1] - waits[1]


def after_an_interrupted_pass(rank):
    """Return the result of a pass that follows one of which only the first bucket was launched, and that bucket."""
    with PretendWithStreams() as card:
        model = Reducer([torch.zeros(shape, device=CARD) for shape in SHAPES])
        register_quantized_hook(model, node=NODES[0][rank], bits=4, error_feedback=False)
        first = torch.full([64 * 20], float(rank), device=CARD)
        model.launch(0, first, [3], last=False)
        result = model.backward([g.to(CARD) for g in gradients_of(rank, 1)], BUCKETS)
        return [g.cpu() for g in result], first.unique().tolist(), card.races


class Net(nn.Module):
    def __init__(self, mode):
        super().__init__()
        torch.manual_seed(0)
        self.mode, self.table = mode, nn.Embedding(9, 16, sparse=mode == "sparse last bucket")
        self.layers = nn.Sequential(*(nn.Linear(16, 16) for _ in range(4)))

    def forward(self, seed):
        x = torch.randn(9, 16, generator=torch.Generator().manual_seed(seed))
        if self.mode != "skipped last bucket":
            x = x + self.table(torch.arange(9))
        return self.layers(x).square().mean()


class FutureWithoutStreams:
    """Creates the CPU's futures in the place of a GPU's."""

    def __class_getitem__(cls, _):
        return lambda devices: torch.futures.Future()


def under_ddp(rank, mode, pipelined):
    """Return the weights after three steps under DDP's own reducer, with the CPU's transport or with the GPU's."""
    with ExitStack() as stack:
        if pipelined:
            stack.enter_context(patch.object(bucket_all_reduce, "ThreadedTransport", hook_transport.Transport))
            stack.enter_context(patch.object(hook_transport, "Future", FutureWithoutStreams))
            stack.enter_context(patch.object(pipeline, "hook_streams", lambda _: (MagicMock(), MagicMock())))
            stack.enter_context(patch.multiple(torch.cuda, stream=nullcontext, current_stream=MagicMock()))
            stack.enter_context(patch.object(hook_transport, "hook_streams", pipeline.hook_streams))
            stack.enter_context(patch.object(hook_transport, "Mark", lambda stream: Mark()))
        model = DistributedDataParallel(Net(mode), bucket_cap_mb=0.0005, **MODES[mode])
        register_quantized_hook(model, node=NODES[0][rank])
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with model.join() if mode == "join" else nullcontext():
            for step in range(2 if (mode, rank) == ("join", 1) else 3):
                optimizer.zero_grad()
                model(10 * step + rank).backward()
                optimizer.step()
    return torch.cat([p.detach().flatten() for p in model.parameters()])


WAITS = [("node", "training"), ("link", "node"), ("node", "link")]
SWITCHES = {
    "off": (["0"] * 4, None),
    "off on one rank": (["", "", "1", "0"], None),
    "ROCm": ([""] * 4, "7.0"),
    "on with ROCm": (["1"] * 4, "7.0"),
}


def run_all(rank):
    with (
        PretendNCCL(),
        patch.object(hook_transport, "Future", FutureOnStreams),
        patch.object(QuantizedAllReduce, "draw", draw_on_the_cpu),
    ):
        found = {nodes: in_many_pieces(rank, nodes) for nodes in NODES}
        found |= {wait: in_many_pieces(rank, NODES[0], wait, passes=1)["races"] for wait in WAITS}
        for name, (choices, hip) in SWITCHES.items():
            with patch.dict(os.environ, SLOWMO_NODE_OVERLAP=choices[rank]), patch.object(torch.version, "hip", hip):
                found[name] = in_many_pieces(rank, NODES[0], passes=2 if name == "off" else 1)
        found |= {("timed", nodes): timed(rank, nodes) for nodes in NODES}
        found["interrupted"] = after_an_interrupted_pass(rank)
    return found | {mode: [under_ddp(rank, mode, pipelined) for pipelined in (True, False)] for mode in MODES}


@cache
def four_ranks():
    return run(4, run_all)


@pytest.mark.processes
@pytest.mark.parametrize("nodes", NODES)
def test_many_pieces_get_the_bits_of_the_reference_without_a_race(nodes):
    for found in four_ranks():
        assert found[nodes]["races"] == []
        for step, results in enumerate(found[nodes]["results"]):
            assert all(map(torch.equal, results, reference(nodes, step), strict=True))


@pytest.mark.processes
@pytest.mark.parametrize("wait", WAITS, ids=" for ".join)
def test_without_any_of_the_waits_there_is_a_race(wait):
    assert all(found[wait] for found in four_ranks())


@pytest.mark.processes
@pytest.mark.parametrize("nodes", NODES)
def test_each_group_has_one_stream_of_high_priority_and_one_order_on_all_its_ranks(nodes):
    orders = defaultdict(set)
    for found in four_ranks():
        for group in {call[0] for call in found[nodes]["calls"]}:
            orders[group].add(tuple(call[1:] for call in found[nodes]["calls"] if call[0] == group))
        assert found[nodes]["priorities"] == {"node": -1, "link": -1, "training": 0}
    for group, (order,) in orders.items():
        assert {stream for stream, *_ in order} == {"node" if len({nodes[rank] for rank in group}) == 1 else "link"}


@pytest.mark.processes
@pytest.mark.parametrize("name", SWITCHES)
def test_without_the_overlap_one_stream_orders_all_exchanges_and_the_bits_stay(name):
    for found in four_ranks():
        assert len({stream for _, stream, *_ in found[name]["calls"]}) == (2 if name == "on with ROCm" else 1)
        assert found[name]["races"] == []
        for step, results in enumerate(found[name]["results"]):
            assert all(map(torch.equal, results, reference(NODES[0], step), strict=True))


def test_an_unknown_value_of_the_switch_is_refused(monkeypatch):
    monkeypatch.setenv("SLOWMO_NODE_OVERLAP", "off")
    with pytest.raises(ValueError, match="SLOWMO_NODE_OVERLAP must be '0', '1' or unset, got 'off'"):
        pipeline.allows_overlap()


@pytest.mark.processes
def test_a_scatter_precedes_the_previous_gather_also_between_buckets():
    stages = [dtype == torch.float32 for _, stream, dtype, _ in four_ranks()[0]["aabb"]["calls"] if stream == "node"]
    assert stages == [True, *[True, False] * 5, False] * 2


@pytest.mark.processes
@pytest.mark.parametrize("mode", MODES)
def test_ddps_reducer_gets_every_bucket_back(mode):
    initial = torch.cat([p.detach().flatten() for p in Net(mode).parameters()])
    for pipelined, threaded in (found[mode] for found in four_ranks()):
        assert pipelined.equal(threaded)
        assert not pipelined.equal(initial)


@pytest.mark.processes
def test_the_rest_of_an_interrupted_pass_overwrites_nothing():
    for rank, (result, first, races) in enumerate(found["interrupted"] for found in four_ranks()):
        assert all(map(torch.equal, result, reference(NODES[0], 1), strict=True))
        assert (first, races) == ([rank], [])


@pytest.mark.parametrize(("link", "interconnect"), [(10e9, "pcie"), (40e9, "pcie"), (40e9, "nvlink")])
def test_a_step_of_gpt2_takes_little_longer_than_its_slower_exchange_and_as_long_as_planned(link, interconnect):
    pytest.importorskip("triton")
    from benchmarks.compute.hook_overlap import estimate

    found = estimate("gpt2", link, interconnect)
    assert 1 < found["path"] / max(found["link"], found["within_node"]) < 1.15
    assert found["planned"] == pytest.approx(found["path"], rel=0.05)


@pytest.mark.processes
@pytest.mark.parametrize("nodes", NODES)
def test_passes_are_timed_without_a_race_and_without_a_wait_of_the_host(nodes):
    for rank, found in enumerate(four_ranks()):
        report, races, waits = found["timed", nodes]
        assert (races, waits) == ([], 0)
        has_peers = nodes == "aabb" or rank in (0, 3)
        assert (report.computing_seconds > 0) if has_peers else (report.computing_seconds is None)
