"""Slow links: what is computed without rights, and a small run where network namespaces can be made."""

import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.hosts import network
from benchmarks.hosts.contenders import LATE, rows
from benchmarks.hosts.network import MTU, Link, Network, Unavailable, build_commands, check, interface_bytes, stale
from benchmarks.hosts.usage import Mark, per_step
from benchmarks.links import node_bytes
from lightning_slowmo import PRESETS
from tests.harness import WorkerFailed, run_trainers

# Without rights -------------------------------------------------------------------------------------------------------


def test_every_host_gets_a_link_that_is_rate_limited_at_both_ends():
    assert [Link(rate).burst for rate in (1e7, 1e8, 1e9)] == [MTU + 100, 12_500, 125_000]
    assert all(Link(rate).largest <= Link(rate).burst for rate in (1e7, 1e8, 1e9, 1e11))
    lines = [" ".join(command) for command in build_commands("slowlinks-7", 3, Link(1e8))]
    for host in range(3):
        assert f"ip netns add slowlinks-7-{host}" in lines
        shaped = [line for line in lines if line.startswith("tc") and (f"-7-{host} " in line or f"port{host} " in line)]
        assert len(shaped) == 2
        assert all("tbf rate 100000000bit burst 12500 limit 2500000" in line for line in shaped)
    assert len({network.address(host) for host in range(1000)}) == 1000


def test_only_namespaces_of_dead_runs_are_stale():
    names = ["slowlinks-7-0", "slowlinks-7-switch", "slowlinks-8-0", "slowlinks-x-0", "other-7-0", "slowlinks-7"]
    assert stale(names, alive={8}) == ["slowlinks-7-0", "slowlinks-7-switch"]


def test_missing_tools_rights_and_kernel_modules_are_named(monkeypatch):
    monkeypatch.setattr(network.shutil, "which", lambda tool: None)
    with pytest.raises(Unavailable, match="ip and tc cannot be found: install iproute2"):
        check()
    monkeypatch.setattr(network.shutil, "which", lambda tool: f"/usr/sbin/{tool}")
    monkeypatch.setattr(network.os, "geteuid", lambda: 1000)
    with pytest.raises(Unavailable, match="need root"):
        check()
    for reason in ("Error: Specified qdisc kind is unknown.", "Error: Unknown device type."):
        failed = subprocess.CompletedProcess([], 2, "", reason)
        monkeypatch.setattr(network.subprocess, "run", lambda *_, failed=failed, **__: failed)
        with pytest.raises(Unavailable, match=r"`tc qdisc` failed: .* The kernel lacks that module \(sch_tbf"):
            network._run(["tc", "qdisc"])


def test_whole_periods_after_the_warm_up_are_measured_and_workers_averaged():
    quick = [Mark(0.1 * step, 10 * step) for step in range(1, 17)]
    slow = [Mark(0.3 * step, 30 * step) for step in range(1, 17)]
    assert per_step([quick, slow], 1) == pytest.approx((0.2, 20, 0, 0))
    quick[:4] = [Mark(0.0, 0)] * 3 + [quick[3]]  # of the warm-up
    quick[11:] = [mark._replace(seconds=mark.seconds + 4) for mark in quick[11:]]  # in one of three periods
    assert per_step([quick, slow], 4) == pytest.approx((0.2, 20, 0, 0))


def test_every_preset_is_a_row_under_the_common_period():
    made = rows(36, warmup=3)
    assert set(PRESETS) < set(made)
    assert {made[name].period for name in ("slowmo", "diloco", "slowmo_sgp", "compute", "slowmo_overlap")} == {36}
    assert (made["squarm_sgd"].period, made["sgp"].period, made["osgp"].period) == (2, 1, LATE)
    assert (made["lean_at_first"].period, made["lean"].period) == (6, 24)
    assert made["slowmo"].strategy().algorithm.base.sync_every == 36
    assert made["apmsqueeze"].strategy().algorithm.warmup_steps == 3


# With rights ----------------------------------------------------------------------------------------------------------


def alive(process: int) -> list[str]:
    """The namespaces of a process."""
    folder = network.NAMESPACES
    names = [path.name for path in folder.iterdir()] if folder.exists() else []
    return [name for name in names if name.startswith(f"{network.PREFIX}-{process}-")]


def crash(rank: int, namespaces: list[str]) -> None:
    network.enter(namespaces[rank])
    assert sum(interface_bytes()) >= 0  # there is an eth0
    raise RuntimeError("a crash")


def test_the_network_and_stale_namespaces_are_removed_when_a_worker_crashes(network_rights):
    gone = subprocess.Popen(["true"])
    gone.wait()
    subprocess.run(["ip", "netns", "add", f"{network.PREFIX}-{gone.pid}-0"], check=True)
    made = Network(2, 1e8)
    with made:
        assert not alive(gone.pid)
        assert len(alive(os.getpid())) == 3
    with pytest.raises(WorkerFailed, match="a crash"), made:
        run_trainers(2, crash, [made.name(0), made.name(1)], limit=30)
    assert not alive(os.getpid())


def ping(rank: int, namespaces: list[str], listening: Path) -> float:
    """Return the seconds until the server has answered a megabyte with its hash; 0 on the server."""
    network.enter(namespaces[rank])
    if rank == 0:
        with socket.create_server((network.address(0), 29400)) as server:
            listening.touch()
            with server.accept()[0] as connection:
                connection.sendall(hashlib.sha256(connection.makefile("rb").read(10**6)).digest())
        return 0.0
    while not listening.exists():
        time.sleep(0.01)
    with socket.create_connection((network.address(0), 29400), timeout=30) as connection:
        start, request = time.monotonic(), os.urandom(10**6)
        connection.sendall(request)
        assert connection.recv(32) == hashlib.sha256(request).digest()
        return time.monotonic() - start


def test_a_round_trip_time_delays_messages_and_leaves_them_intact(network_rights, tmp_path):
    with Network(2, 1e9, round_trip=0.1) as made:
        assert run_trainers(2, ping, [made.name(0), made.name(1)], tmp_path / "listening", limit=30)[1] > 0.1


@pytest.mark.slow
@pytest.mark.processes
def test_sigterm_removes_the_network_of_a_running_benchmark(network_rights, tmp_path):
    options = "--models tiny_gpt --rate 1gbit --strategies ddp --steps 100000"
    command = [sys.executable, "-m", "benchmarks.step_time", *options.split(), "--out", str(tmp_path / "out")]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        deadline = time.monotonic() + 200
        while len(alive(process.pid)) < 3:
            assert process.poll() is None
            assert time.monotonic() < deadline
            time.sleep(0.1)
        time.sleep(3)  # until workers are on the hosts
        process.terminate()
        assert process.wait(120) == 128 + signal.SIGTERM
    finally:
        process.kill()
    assert not alive(process.pid)


@pytest.mark.slow
@pytest.mark.processes
def test_the_timed_steps_with_real_compute_cross_the_limited_link(network_rights, tmp_path):
    options = "--models tiny_gpt --rate 20mbit --strategies ddp slowmo lean_at_first --steps 6 --rounds 1"
    command = [sys.executable, "-m", "benchmarks.step_time", *options.split(), "--out", str(tmp_path / "out")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr[-3000:]
    alone, ddp, slowmo, lean = json.loads((tmp_path / "out.json").read_text())
    assert ddp["bytes_sent"] == pytest.approx(4 * 114_432, rel=0.15)  # the gradients, and headers
    assert slowmo["bytes_sent"] == pytest.approx(ddp["bytes_sent"] / 12, rel=0.05)
    assert alone["bytes_sent"] < lean["bytes_sent"] < ddp["bytes_sent"] / 10
    assert ddp["seconds"] > 0.9 * 8 * ddp["bytes_sent"] / 20e6


@pytest.mark.slow
@pytest.mark.processes
def test_a_node_of_two_processes_sends_one_copy_and_reports_it(network_rights):
    (alone, _), (sent, reported) = (node_bytes.measure(processes, ["lean"])[0] for processes in (1, 2))
    assert reported < sent < 1.1 * min(alone, reported)
