"""The number of sockets, the limit on open files, and the warning about TCP's slow start."""

import os
import resource
import socket
import sys
import warnings

import pytest
import torch
import torch.distributed as dist

from benchmarks.hosts.network import Network, enter
from lightning_slowmo import Engine, SyncError, Workers
from lightning_slowmo.communication.scheduling import LANES
from lightning_slowmo.communication.sockets import KEEPALIVE_SECONDS, OPEN_FILES, SLOW_START_AFTER_IDLE, open_sockets
from lightning_slowmo.communication.startup import FailureChannel
from tests.harness import run, run_trainers
from tests.on_workers import timeout

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's /proc")]


def start_engine(workers, algorithm):
    return Engine(algorithm, [torch.optim.SGD([torch.nn.Parameter(torch.zeros(2))])], workers)


def count_sockets(rank, per_node):
    before, counts = len(open_sockets()), []
    channel = FailureChannel(timeout(), rank // per_node)
    workers = Workers.from_world(timeout(), per_node="all", machine=rank // per_node)
    for algorithm in ("slowmo", "lean"):
        start_engine(workers, algorithm)
        counts.append(len(open_sockets()) - before)
    channel.barrier()
    return counts


@pytest.mark.parametrize(("nodes", "per_node"), [(3, 2), pytest.param(4, 4, marks=pytest.mark.slow)])
def test_sockets_grow_with_the_nodes_and_lanes_exist_only_for_an_overlap(nodes, per_node):
    """A group of n processes has n sockets in each: one listens. A node's first process has the most."""
    blocking, overlapping = map(max, zip(*run(nodes * per_node, count_sockets, per_node), strict=True))
    tensors, control, failures = nodes + per_node, nodes + 2 * per_node, per_node + 1
    assert blocking == tensors + control + failures
    assert overlapping == blocking + LANES * tensors


def idle_times(rank):
    engine, found = start_engine(Workers.from_world(timeout()), "osgp"), set()
    for descriptor in open_sockets().values():
        with socket.socket(fileno=os.dup(descriptor)) as connection:
            if connection.family != socket.AF_UNIX:
                enabled = connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                found.add(enabled and connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE))
    engine.finish()
    return found


def test_all_connections_have_keepalive():
    assert run(2, idle_times) == [{KEEPALIVE_SECONDS}] * 2


def start_with_few_files(rank):
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir(OPEN_FILES)) + 3, hard))
    workers = Workers.from_world(timeout())
    if rank == 1:
        resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir(OPEN_FILES)) + 5,) * 2)
    with pytest.raises(SyncError, match=r"Rank 1 needs 15 more open files .* leaves 5\. .*ulimit -Hn"):
        start_engine(workers, "lean")


def test_a_low_soft_limit_on_files_is_raised_and_a_low_hard_limit_is_an_error_on_all_ranks():
    run(2, start_with_few_files)


def warns_of_slow_start(rank, network):
    enter(network.name(rank))
    SLOW_START_AFTER_IDLE.write_text(str(rank))  # of the emulated host alone
    dist.init_process_group("gloo")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        Workers.from_world(timeout())
    dist.barrier()
    return any("tcp_slow_start_after_idle=0" in str(warning.message) for warning in caught)


@pytest.mark.parametrize("round_trip", [0.0, 0.02])
def test_only_a_distant_host_that_restarts_slow_start_warns(network_rights, round_trip):
    with Network(hosts=2, rate=1e9, round_trip=round_trip) as network:
        environment = {"MASTER_ADDR": network.address(0), "GLOO_SOCKET_IFNAME": "eth0"}
        assert run_trainers(2, warns_of_slow_start, network, environment=environment) == [False, round_trip > 0]
