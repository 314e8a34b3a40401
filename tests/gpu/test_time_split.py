"""On a GPU, kernels are not the link. On the emulated one, each operation takes a millisecond of the GPU's time."""

import time
from contextlib import closing
from functools import cache
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from benchmarks.emulated_gpu.device import CARD
from benchmarks.emulated_gpu.streams import PretendWithStreams
from lightning_slowmo import Workers, local_steps, register_quantized_hook
from lightning_slowmo.communication.connections import Connections
from lightning_slowmo.quantized import hook_transport
from tests.gpu.nccl import FutureOnStreams, PretendNCCL
from tests.gpu.reducer import SHAPES, Reducer, gradients_of
from tests.harness import run
from tests.on_workers import timeout

STEPS, SECONDS = 22, 0.05


def idle(card, seconds):
    """Let time pass on the GPU."""
    card.given += round(1000 * seconds)


def under_quantized(rank, exchange_seconds):
    """Return the report of passes of one bucket, whose two exchanges each take some seconds."""
    exchange = dist.all_to_all_single

    def slow_exchange(*arguments, **options):
        idle(card, exchange_seconds)
        return exchange(*arguments, **options)

    with PretendWithStreams() as card, PretendNCCL(), patch.object(hook_transport, "Future", FutureOnStreams):
        model = Reducer([torch.zeros(shape, device=CARD) for shape in SHAPES])
        hook = register_quantized_hook(model, node=rank, bits=4, error_feedback=False)
        gradients = [g.to(CARD) for g in gradients_of(rank, 0)]
        with patch.object(dist, "all_to_all_single", slow_exchange):
            for _ in range(STEPS):
                model.backward([g.clone() for g in gradients], [range(len(SHAPES))])
        hook._close()
        return hook._report, hook._time_split._totals.own.steps


def _distributed_broadcast_coalesced(buffer):
    """Stand for DDP's method of this name, on the emulated GPU."""
    dist.broadcast(buffer, 0, async_op=True).wait()


def beside_the_hook(rank):
    """Return the streams of the events around a user's collectives, and the untimed ones. DDP has a side stream."""
    with PretendWithStreams() as card, PretendNCCL(), patch.object(hook_transport, "Future", FutureOnStreams):
        model = Reducer([torch.zeros(shape, device=CARD) for shape in SHAPES])
        hook = register_quantized_hook(model, node=rank, bits=4, error_feedback=False)
        training, streams, record = card.current, [], torch.cuda.Event.record
        with torch.cuda.stream(torch.cuda.Stream(CARD)):
            model.backward([g.to(CARD) for g in gradients_of(rank, 0)], [range(len(SHAPES))])
        with patch.object(torch.cuda.Event, "record", lambda e, s: (streams.append(s), record(e, s))):
            dist.all_reduce(torch.ones(1, device=CARD))
            _distributed_broadcast_coalesced(torch.ones(1, device=CARD))
        dist.all_reduce(torch.ones(1, device=CARD), async_op=True).wait()
        untimed = hook._all_reduce.timer.clock.current.untimed
        hook._close()
        return [stream is training for stream in streams], untimed


def under_gossip(rank, gpu_is_idle):
    """Return the report of a run whose host waits for each message, while the GPU is idle or runs queued kernels."""
    wait = Connections._wait

    def slow_wait(workers, work):
        if not isinstance(work, dist.Work):  # NCCL's
            time.sleep(SECONDS)
            idle(card, SECONDS if gpu_is_idle else 0)
        wait(workers, work)

    with PretendWithStreams() as card, PretendNCCL(), closing(Workers.from_world(timeout(), CARD)) as workers:
        model = torch.nn.Linear(8, 8).to(CARD)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with local_steps(model, optimizer, "sgp", workers) as steps:
            for _ in range(STEPS):
                for p in model.parameters():
                    p.grad = torch.full_like(p, rank)
                with patch.object(Connections, "_wait", slow_wait):
                    optimizer.step()
        return steps.report


def run_all(rank):
    found = {seconds: under_quantized(rank, seconds) for seconds in (0, SECONDS)}
    return found | {"idle": under_gossip(rank, gpu_is_idle=True), "busy": under_gossip(rank, gpu_is_idle=False)}


@cache
def two_ranks():
    return run(2, run_all)


@pytest.mark.processes
def test_under_quantized_only_the_exchanges_are_the_link():
    for found in two_ranks():
        (free, passes), (slow, _) = found[0], found[SECONDS]
        assert free.seconds == pytest.approx(passes * 2 * 0.001)  # the operation of each exchange
        assert slow.seconds == pytest.approx(free.seconds + passes * 2 * SECONDS)
        assert free.computing_seconds > 10 * free.seconds
        assert slow.link_rate == pytest.approx(8 * slow.payload_bytes / STEPS / (2 * (SECONDS + 0.001)), rel=1e-5)


@pytest.mark.processes
def test_other_collectives_are_timed_on_their_own_stream_unless_they_may_overlap():
    assert run(2, beside_the_hook) == [([True] * 4, {"allreduce": 1})] * 2


@pytest.mark.processes
def test_under_gossip_the_hosts_wait_for_queued_kernels_is_computing():
    for found in two_ranks():
        waits = {name: found[name].rank_wait_seconds + found[name].link_wait_seconds for name in ("idle", "busy")}
        assert waits["idle"] >= (STEPS - 1) * SECONDS
        assert waits["busy"] < SECONDS
        assert found["busy"].computing_seconds >= (STEPS - 1) * SECONDS
