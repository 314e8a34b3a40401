"""Two nodes of two pretend GPUs: NCCL is idle when a step begins, and one rank's error ends the others' waits."""

import logging
from functools import cache
from logging.handlers import BufferingHandler
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.emulated_gpu.device import CARD, Pretend
from benchmarks.emulated_gpu.streams import PretendWithStreams
from lightning_slowmo import DiLoCo, Engine, Lean, SlowMo, Uniform, Workers, local_steps, together
from lightning_slowmo.commands.check.shortened import inner_optimizer
from lightning_slowmo.communication import watchdog
from tests.gpu import cases
from tests.gpu.nccl import PretendNCCL
from tests.harness import run
from tests.on_workers import timeout

CASES = {name: cases.CASES[name] for name in (*cases.BROAD, "overlap")} | {
    "compressed, overlap": (DiLoCo(sync_every=4, compressor=Uniform(4), overlap=3), {}),
    "lean, two in flight": (Lean(4, overlap=4), {}),
    "lean, no overlap": (Lean(4, overlap=0), {}),
}
QUICK = "lean", "osgp", "overlap", "compressed, overlap"
SLOW = tuple(name for name in CASES if name not in QUICK)
every_case = pytest.mark.parametrize("name", [*QUICK, *(pytest.param(name, marks=pytest.mark.slow) for name in SLOW)])


def train(workers, name, device, at_step_start=lambda: None):
    """Train a model with two parameter groups, a table and batch norm; return its state and the syncs' reports."""
    (algorithm, options), reports = CASES[name], []
    torch.manual_seed(0)
    model = nn.ModuleList([nn.Embedding(9, 4), nn.Linear(4, 20, bias=False), nn.BatchNorm1d(20)]).double().to(device)
    groups = [{"params": [p for p in model.parameters() if p.dim() == dim]} for dim in (1, 2)]
    optimizer = inner_optimizer(algorithm, groups, lr=0.1)
    engine = Engine(algorithm, [optimizer], workers, model, defer_outer_step=True, shard_syncs=True, **options)
    for step in range(8):
        engine.before_batch()
        at_step_start()
        model[2].running_mean.add_(workers.rank)
        for p in model.parameters():
            p.grad = p.detach() - workers.rank + 0.1 * torch.sin(3 * p.detach() + step)
        engine.after_backward()
        optimizer.step()
        reports.append(engine.after_step())
    engine.finish()
    state = torch.cat([t.cpu().flatten() for t in model.state_dict().values()])
    return state, [report.payload_bytes for report in reports if report]


def train_cases(rank, names):
    on_cpus, results = Workers.from_world(timeout(), per_node=2), {}
    expected = {name: train(on_cpus, name, "cpu")[0] for name in names}
    with PretendWithStreams() as card, PretendNCCL() as nccl, cases.noise_of_the_cpu():
        workers, in_flight = Workers.from_world(timeout(), CARD, per_node=2), []
        for name in names:
            in_flight.clear()
            card.races, nccl.launched = [], 0
            state, payloads = train(workers, name, CARD, lambda: in_flight.append(len(nccl.in_flight)))
            results[name] = {
                "in flight": max(in_flight),
                "launched": nccl.launched,
                "races": card.races,
                "difference": float((state - expected[name]).abs().max()),
                "payloads": payloads,
            }
        workers.close()
    return results


@cache
def trained(names):
    return run(4, train_cases, names, limit=400)


@pytest.fixture
def ranks(name):
    return trained(QUICK if name in QUICK else SLOW)


@pytest.mark.processes
@every_case
def test_no_nccl_operation_is_in_flight_when_a_step_begins(ranks, name):
    for results in ranks:
        assert results[name]["launched"] > 0
        assert results[name]["in flight"] == 0


@pytest.mark.processes
@every_case
def test_transfers_through_host_memory_have_no_race_and_give_the_results_of_cpus(ranks, name):
    for results in ranks:
        assert not results[name]["races"]
        assert results[name]["difference"] < 1e-6


@pytest.mark.processes
@every_case
def test_the_processes_of_a_node_report_the_same_payload_at_each_sync(ranks, name):
    assert ranks[0][name]["payloads"] == ranks[1][name]["payloads"]
    assert min(ranks[0][name]["payloads"]) >= 0


def fail_on_rank_1(rank):
    """Rank 0 waits in NCCL, as in DDP's all-reduce. Return what had happened whenever an NCCL group was destroyed."""
    logging.getLogger("lightning.pytorch").addHandler(log := BufferingHandler(100))
    log.setLevel(logging.WARNING)
    watchdog.POLL_SECONDS = watchdog.GRACE_SECONDS = 0.05
    destroy, seen = dist.destroy_process_group, []

    def recording(group):
        if group in nccl.groups:
            seen.append((nccl.aborted[group].is_set(), log.buffer[0].getMessage(), bool(log.buffer[0].exc_info)))
        destroy(group)

    def script():
        model = nn.Linear(2, 2).to(CARD)
        with local_steps(model, torch.optim.SGD(model.parameters()), "lean") as steps:
            if rank == 1:
                raise torch.OutOfMemoryError("the real cause")
            if nccl.aborted[steps.engine.workers.group].wait(timeout().total_seconds()):
                raise RuntimeError("the communicator was aborted")

    with (
        PretendWithStreams(),
        PretendNCCL() as nccl,
        patch.object(dist, "destroy_process_group", recording),
        pytest.raises(RuntimeError, match=["was aborted", "real cause"][rank]),
    ):
        script()
    return seen


@pytest.mark.processes
def test_an_error_is_printed_before_the_teardown_and_aborts_the_nccl_groups_of_all_ranks():
    (waiting,), (failing,) = run(2, fail_on_rank_1)
    for aborted, message, _ in (waiting, failing):
        assert aborted
        assert message.startswith("Rank 1 on")
        assert "OutOfMemoryError" in message
    assert "the real cause" in failing[1]
    assert failing[2], "no traceback"


@pytest.mark.parametrize("algorithm", [SlowMo(sync_every=2), Lean(4)], ids=["slowmo", "lean"])
def test_the_seconds_of_a_sync_leave_out_queued_training_kernels(algorithm):
    """The clock jumps by a minute at the first wait for the GPU after a step."""

    def loop(workers):
        model = nn.Linear(2, 2).to(CARD)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        engine = Engine(algorithm, [optimizer], workers, model, defer_outer_step=True)
        for _ in range(6):
            engine.before_batch()
            model(torch.ones(2, device=CARD) + workers.rank).sum().backward()
            engine.after_backward()
            optimizer.step()
            if workers.rank == 0:
                queued.append(card.waits)
            engine.after_step()
        return engine.total

    queued = []
    with Pretend() as card, patch("time.perf_counter", lambda: 60.0 * sum(card.waits > waits for waits in queued)):
        total = together(Workers.simulated(2), loop)[0]
    assert (total.count, total.seconds) == (3, 0)
