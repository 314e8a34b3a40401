"""Who can reach elastic training by default, and what a flood of connections does to the rendezvous."""

import asyncio
import resource
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager

import psutil
import pytest

from benchmarks.hosts.processes import busy, free_port
from lightning_slowmo import Elastic, Workers
from lightning_slowmo.elastic.client import RendezvousClient
from lightning_slowmo.elastic.connection import Connection
from lightning_slowmo.elastic.rendezvous import Rendezvous
from tests.elastic.servers import rendezvous
from tests.preloaded import python

COMMAND = "from lightning_slowmo.elastic.rendezvous import main; main()"
REACHABLE = "0.0.0.0", "::", "192.0.2.1", "node0"


@pytest.fixture(autouse=True)
def no_secret(monkeypatch):
    monkeypatch.delenv("SLOWMO_SECRET", raising=False)


@contextmanager
def command(port):
    """Run the server with its defaults, and yield its process. Its output is on ``stdout``."""
    program = "import os; print(os.getpid(), flush=True); " + COMMAND
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen([python(), "-c", program, str(port)], **output) as server:
        try:
            process = psutil.Process(int(server.stdout.readline()))
            assert "listening" in server.stdout.readline()
            yield process, server.stdout
        finally:
            server.kill()


def listening_addresses(process):
    return {each.laddr for each in process.net_connections() if each.status == psutil.CONN_LISTEN}


def test_without_a_secret_the_command_listens_on_loopback_alone():
    with command(port := free_port()) as (process, _):
        assert listening_addresses(process) == {("127.0.0.1", port)}


@pytest.mark.parametrize("host", [*REACHABLE, ""])
def test_without_a_secret_the_server_refuses_an_address_that_others_can_reach(host):
    with pytest.raises(ValueError, match="needs a secret"):
        asyncio.run(asyncio.wait_for(Rendezvous().listen(0, host), 5))


@pytest.mark.parametrize("host", REACHABLE)
def test_a_worker_needs_a_secret_for_a_rendezvous_elsewhere(host):
    address = f"[{host}]:29400" if ":" in host else f"{host}:29400"
    with pytest.raises(ValueError, match="needs a secret"):
        Elastic(address)
    assert Elastic(address, secret="ours").host_and_port == (host, 29400)


def test_without_a_secret_a_worker_listens_on_loopback_whatever_its_interface(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth0")
    monkeypatch.setattr("lightning_slowmo.elastic.connection.address_of", lambda name: "192.0.2.1")
    with rendezvous() as (_, port), closing(Connection(Elastic(f"localhost:{port}"), Workers())) as connection:
        before = listening_addresses(psutil.Process())
        assert connection.listen()
        opened = listening_addresses(psutil.Process()) - before
    assert [address.ip for address in opened] == ["127.0.0.1"] * 2  # the state server and gloo's store


def test_idle_clients_give_way_to_a_worker_and_are_reported_once(monkeypatch, capsys):
    monkeypatch.setattr("lightning_slowmo.elastic.rendezvous.MAX_CONNECTIONS", 8)
    with rendezvous("ours") as address, ExitStack() as stack:
        member = RendezvousClient(address, "ours")
        idle = [stack.enter_context(socket.create_connection(address, 5)) for _ in range(30)]
        for client in (RendezvousClient(address, "ours"), member):
            client.send({"ping": True})
            assert client.receive() is True
        assert [connection.recv(1) for connection in idle[:24]] == [b""] * 24
    assert capsys.readouterr().out.count("The limit of 8 connections is reached") == 1


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux sets the limits of another process")
def test_a_lack_of_files_is_reported_once_and_passes():
    with command(port := free_port()) as (process, output):
        process.rlimit(resource.RLIMIT_NOFILE, (process.num_fds() + 8,) * 2)
        with ExitStack() as stack:
            for _ in range(30):
                stack.enter_context(socket.create_connection(("127.0.0.1", port), 5))
            assert "The limit on open files is reached" in output.readline()
        deadline = time.monotonic() + 30 * busy()
        while True:
            try:
                RendezvousClient(("127.0.0.1", port))
                break
            except TimeoutError:
                assert time.monotonic() < deadline
        assert output.readline() == "A worker connected.\n"
