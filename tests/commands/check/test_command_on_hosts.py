"""``slowmo-check`` between emulated hosts: it measures their link, needs no shared disk, and names a blocked port."""

import os
import re
import subprocess
from contextlib import contextmanager
from functools import partial

import pytest

from benchmarks.hosts.network import Network, enter
from tests.commands.check.launching import FAILED, PASSED, SHORTCUTS, run_check

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PORT, EPHEMERAL = "29500", "32768-60999"


@pytest.fixture
def network(network_rights):
    with Network(hosts=2, rate=100e6) as made:
        yield made


@contextmanager
def on_its_host(network, folder, rank):
    """Enter a host, which has a disk of its own for checkpoints."""
    enter(network.name(rank))
    os.environ.pop("GLOO_SOCKET_IFNAME", None)
    os.environ |= {"MASTER_ADDR": network.address(0), "MASTER_PORT": PORT}
    (folder / "checkpoints").mkdir(exist_ok=True)
    os.unshare(os.CLONE_NEWNS)
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "disk", folder / "checkpoints"], check=True)
    yield


def block(network, host, *ports):
    """Drop the packets that a host sends from or to some TCP ports."""
    rule = "to", network.address(1 - host), "ipproto", "tcp", *ports, "blackhole"
    subprocess.run(["ip", "-n", network.name(host), "rule", "add", *rule], check=True)


def run_on(network, folder, *arguments, **options):
    prepare = partial(on_its_host, network, folder)
    return run_check(folder, *arguments, per_node=1, prepare=prepare, keep=SHORTCUTS, **options)


def test_two_hosts_without_a_shared_disk_pass_and_measure_their_link(network, tmp_path):
    endings, outputs = run_on(network, tmp_path)
    assert endings == [PASSED] * 2, outputs
    assert outputs[0].count("gloo uses eth0") == 2
    bandwidths = [float(number) for number in re.findall(r"([\d.]+) Gbit/s", outputs[0])]
    assert len(bandwidths) == 2
    assert all(0 < bandwidth < 0.2 for bandwidth in bandwidths)  # a busy machine lowers it


def test_a_blocked_port_of_rank_0_is_named_on_both_hosts(network, tmp_path):
    block(network, 0, "sport", PORT)
    endings, (first, second) = run_on(network, tmp_path, timeout=3)
    assert endings == [FAILED] * 2
    assert "missing ranks: 1." in first
    assert f"cannot reach rank 0 at {network.address(0)}:{PORT}" in second


def test_blocked_ephemeral_ports_are_named_on_both_hosts(network, tmp_path):
    for host in range(2):
        block(network, host, "sport", EPHEMERAL, "dport", EPHEMERAL)
    endings, outputs = run_on(network, tmp_path, timeout=5)
    assert endings == [FAILED] * 2
    for output in outputs:
        assert "FAILED in stage 2 of 4 (collectives), at connecting over gloo" in output
        assert "Next: open the ephemeral TCP ports" in output
