"""The rendezvous server without training: authentication, malformed input, quorums and commits."""

import asyncio
import json
import os
import random
import signal
import socket
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from math import inf
from threading import Event
from typing import Any
from unittest.mock import ANY, Mock

import pytest

from benchmarks.hosts.processes import busy, free_port
from lightning_slowmo.elastic.client import VERSION, OtherVersion, RendezvousClient, WrongSecret
from lightning_slowmo.elastic.coordinator import RunCoordinator
from lightning_slowmo.elastic.messages import MAX_MESSAGE_BYTES
from tests.elastic.servers import STATUS, rendezvous, serve, start

HELLO = b'{"worker": "me", "trained": true, "waited": 1, "version": %d}\n' % VERSION


def join_sync(client: RendezvousClient, **more: Any) -> tuple[str, int, bool]:
    """Take part in a sync, loading the state first if needed; return its ID, size, and whether it was committed."""
    while True:
        reply = client.request(
            STATUS | {"name": str(id(client)), "sync_id": getattr(client, "sync_id", "start")} | more
        )
        if "sync" in reply:
            ok = client.request({"sync": reply["sync"], "ok": True, "unreached": []})["ok"]
            client.sync_id = reply["sync"] if ok else getattr(client, "sync_id", "start")
            return reply["sync"], len(reply["members"]), ok
        if client.request({"loaded": reply["load"], "unreached": [], "seconds": 0, "bytes": 0})["ok"]:
            client.sync_id = reply["load"]


def sync(*clients: RendezvousClient, **more: Any) -> list[int]:
    """Run one sync; return the number of members that each worker saw."""

    def take_part(client: RendezvousClient) -> int:
        _, members, ok = join_sync(client, **more)
        assert ok
        return members

    with ThreadPoolExecutor(len(clients)) as pool:
        return list(pool.map(take_part, clients, timeout=20))


def send_raw(address: tuple[str, int], *messages: bytes) -> set[bytes]:
    """Send each message on a connection of its own, and return all that comes back until they are closed."""
    replies = {b""}
    with ExitStack() as stack:
        connections = [stack.enter_context(socket.create_connection(address, timeout=20)) for _ in messages]
        for connection, message in zip(connections, messages, strict=True):
            with suppress(ConnectionError):  # closed before it has taken all
                connection.sendall(message)
                connection.shutdown(socket.SHUT_WR)
        for connection in connections:
            with suppress(ConnectionError):
                replies |= set(iter(lambda connection=connection: connection.recv(4096), b""))
    return replies


def random_json(draw: random.Random, depth: int = 0) -> Any:
    """Draw a value of JSON, often with names that workers use."""
    names = ["worker", "trained", "proof", "soon", "sync", "ok", "status", *STATUS]
    kind = draw.randrange(8 if depth < 3 else 5)
    if kind < 5:
        return draw.choice([None, True, -1, 1e308, float("nan"), 10**30, "", "ping", "\ud800", "\x00"])
    if kind == 5:
        return [random_json(draw, depth + 1) for _ in range(draw.randrange(4))]
    return {draw.choice(names): random_json(draw, depth + 1) for _ in range(draw.randrange(5))}


def test_malformed_messages_get_no_reply(capsys):
    draw = random.Random(0)
    lines = [b"\n", b"\x00\xff\n", b"GET / HTTP/1.1\r\nHost: here\r\n\r\n", b"[" * 100_000 + b"\n", b"9" * 9999 + b"\n"]
    lines += [
        b'{"status": "ping"}\n',
        json.dumps(STATUS).encode() + b"\n",
        b"x" * 3 * MAX_MESSAGE_BYTES,
        b"no end",
        b"",
    ]
    lines += [json.dumps(random_json(draw)).encode() + b"\n" for _ in range(990)]
    with rendezvous(settled=True) as address, ThreadPoolExecutor(1) as pool:
        first, second = RendezvousClient(address), RendezvousClient(address)
        for first_line in range(0, len(lines), 100):
            sending = pool.submit(send_raw, address, *lines[first_line : first_line + 100])
            while not sending.done():
                assert sync(first, second) == [2, 2]
            assert sending.result() == {b""}
        output = send_raw(address, HELLO, HELLO + b'{"proof": 1}\n', HELLO + json.dumps(STATUS).encode() + b"\n")
        assert all(set(json.loads(line)) == {"number", "version"} for line in output - {b""})  # and no proof
        assert sync(first, second) == [2, 2]
    output = capsys.readouterr().out
    assert output.count("malformed message") == 1
    assert output.count("A worker connected.") == 2


def test_a_wrong_secret_is_rejected(capsys):
    with rendezvous("ours", settled=True) as address:
        first, second = RendezvousClient(address, "ours"), RendezvousClient(address, "ours")
        for secret in ("", "theirs"):
            with pytest.raises(WrongSecret):
                RendezvousClient(address, secret, expected=True)
        sent = b"".join(send_raw(address, HELLO + b'{"proof": "a guess"}\n' + json.dumps(STATUS).encode() + b"\n"))
        replies = {name: value for line in sent.splitlines() for name, value in json.loads(line).items()}
        assert replies == {"number": ANY, "version": VERSION, "proof": ""}
        assert sync(first, second) == [2, 2]
    output = capsys.readouterr().out
    assert output.count("127.0.0.1 failed authentication") == 1
    assert output.count("A worker connected.") == 2


def test_the_worker_authenticates_the_server():
    """The fake server reflects the worker's own nonce and signature."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:

        def echo() -> None:
            connection, _ = server.accept()
            connection.settimeout(60)
            with connection, connection.makefile("rwb") as lines:
                lines.write(
                    json.dumps({"number": json.loads(lines.readline())["worker"], "version": VERSION}).encode() + b"\n"
                )
                lines.flush()
                lines.write(lines.readline())

        answered = pool.submit(echo)
        with pytest.raises(WrongSecret):
            RendezvousClient(server.getsockname(), "ours")
        answered.result(10 * busy())


def test_a_failed_coordinator_disconnects_only_its_own_workers_and_restarts(monkeypatch, capsys):
    run_sync = RunCoordinator.run_sync

    async def fail_on_request(coordinator: RunCoordinator) -> None:
        if any("fails" in status for status in coordinator.waiting.values()):
            raise ZeroDivisionError
        await run_sync(coordinator)

    monkeypatch.setattr(RunCoordinator, "run_sync", fail_on_request)
    with rendezvous(settled=True) as address:
        failing, peer, other = (RendezvousClient(address, run=run) for run in ("first", "first", "second"))
        with pytest.raises(ConnectionError):
            failing.request(STATUS | {"min_workers": 1, "fails": True})
        with pytest.raises(ConnectionError):
            peer.receive()
        assert sync(other, min_workers=1) == [1]
        assert sync(RendezvousClient(address, run="first"), min_workers=1) == [1]
    output = capsys.readouterr().out
    assert "The coordinator of the run 'first' has failed" in output
    assert "ZeroDivisionError" in output


def nested(levels: int) -> list[Any]:
    return json.loads("[" * levels + "]" * levels)


def test_a_message_within_the_limits_is_forwarded_and_one_beyond_them_disconnects_its_worker(capsys):
    status = STATUS | {"min_workers": 1}
    longest = "x" * (MAX_MESSAGE_BYTES - len(json.dumps(status | {"note": ""})))
    with rendezvous(settled=True) as address:
        clients = [RendezvousClient(address, run=str(number)) for number in range(5)]
        for note in (nested(31), longest):  # the status itself is the first of 32 levels
            (member,) = clients.pop().request(status | {"note": note})["members"]
            assert member["note"] == note
        for fields in ({"note": nested(32)}, {"note": longest + "x"}, {"soon": "a field of another message"}):
            with pytest.raises(ConnectionError):
                clients.pop().request(status | fields)
    assert "more than 1048576 bytes or 32 levels of nesting" in capsys.readouterr().out


def test_a_worker_that_reports_itself_as_unreachable_stays_a_member():
    with rendezvous(settled=True) as address:
        client, status = RendezvousClient(address), STATUS | {"min_workers": 1, "name": "me"}
        assert not client.request({"sync": client.request(status)["sync"], "ok": False, "unreached": ["me"]})["ok"]
        assert len(client.request(status)["members"]) == 1


def test_a_joining_worker_that_has_loaded_no_bytes_counts_as_unmeasured():
    assert RunCoordinator(0).slow_link_seconds(rate=0, size=10**9, others=2) == 0


def test_a_wait_for_a_loading_worker_lets_other_tasks_run_even_without_grace():
    async def rounds_until_another_task_runs() -> int:
        coordinator, member, loading = RunCoordinator(0), Mock(), Mock()
        loading.write.side_effect = [None] * 100  # then it raises, where the coordinator would loop forever
        coordinator.expected, coordinator.loading = {loading}, {loading: inf}
        coordinator.handle(member, STATUS | {"grace": 0, "sync_id": ""}, 0)
        task = asyncio.create_task(coordinator.wait_for_quorum())
        await asyncio.sleep(0)
        assert task.cancel()
        return loading.write.call_count

    assert asyncio.run(rounds_until_another_task_runs()) == 1


def test_a_coordinator_ends_when_it_is_cancelled_while_a_worker_leaves():
    async def is_cancelled() -> bool:
        coordinator = RunCoordinator(0)
        task = asyncio.create_task(coordinator.wait_until(lambda: False))
        await asyncio.sleep(0)
        coordinator.leave(Mock())
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task], timeout=busy())
        return task.cancelled()

    assert asyncio.run(is_cancelled())


def test_a_sync_proceeds_without_the_frozen_worker_that_announced_it():
    """No waiting worker is due yet."""
    with rendezvous(settled=True) as address:
        frozen, *others = (RendezvousClient(address, expected=True) for _ in range(3))
        frozen.send({"soon": 0.1})
        assert sync(*others, min_workers=1, due=False, grace=1) == [2, 2]


def test_a_sync_with_a_frozen_member_is_aborted():
    """The average includes the frozen member's steps, which it contributes again at the next sync."""
    with rendezvous(settled=True) as address, ThreadPoolExecutor(2) as pool:
        clients = [RendezvousClient(address), RendezvousClient(address)]
        name, _ = (reply["sync"] for reply in pool.map(RendezvousClient.request, clients, [STATUS, STATUS]))
        assert [client.request({"sync": name, "ok": True, "unreached": []})["ok"] for client in clients] == [
            False,
            False,
        ]
        assert sync(*clients) == [2, 2]


def test_a_joining_worker_is_admitted_only_with_the_state_of_the_last_sync():
    with rendezvous(settled=True) as address:
        member, joiner = RendezvousClient(address), RendezvousClient(address)
        syncs = [join_sync(member, min_workers=1)[0] for _ in range(2)]
        replies = [joiner.request({"loaded": name, "unreached": [], "seconds": 0, "bytes": 0}) for name in syncs]
    assert [reply["ok"] for reply in replies] == [False, True]


def test_a_sync_is_announced_once():
    """If each of sixty workers notified all others, there would be 3,540 announcements."""
    with rendezvous(settled=True) as address:
        clients = [RendezvousClient(address, expected=True) for _ in range(5)]
        for _ in range(2):
            for client in clients:
                client.send({"soon": 9})
                client.send(STATUS | {"due": False, "grace": 60})
            announcements = []
            for client in clients:
                while not isinstance(reply := client.receive(), dict):
                    announcements.append(reply)
                client.send({"sync": reply["sync"], "ok": True, "unreached": []})
            assert announcements == [9] * 4
            assert [client.receive()["ok"] for client in clients] == [True] * 5


def test_the_largest_connected_group_continues(monkeypatch):
    """The dropped worker learns which peers it cannot reach, and returns as a joining worker."""
    handle, handled = RunCoordinator.handle, Event()

    def handle_and_notify(*arguments: Any) -> None:
        handle(*arguments)
        handled.set()

    with rendezvous() as address, ThreadPoolExecutor(4) as pool:
        clients = [RendezvousClient(address) for _ in range(4)]
        sent = [STATUS | {"name": str(number), "address": f"10.0.0.{number}"} for number in range(4)]
        replies = list(pool.map(RendezvousClient.request, clients, sent))
        assert [member["name"] for member in replies[0]["members"]] == ["0", "1", "2", "3"]
        name = replies[0]["sync"]
        lost = {0: [], 1: [], 2: [], 3: ["1", "2"]}
        results = [{"sync": name, "ok": False, "unreached": lost[number]} for number in range(4)]
        assert not any(reply["ok"] for reply in pool.map(RendezvousClient.request, clients, results))
        replies = list(pool.map(RendezvousClient.request, clients, sent))
        assert replies[3] == {"apart": ["10.0.0.1", "10.0.0.2"]}
        assert [len(reply["members"]) for reply in replies[:3]] == [3] * 3
        monkeypatch.setattr(RunCoordinator, "handle", handle_and_notify)
        asked = pool.submit(clients[3].request, sent[3])
        assert handled.wait(60)  # the request must reach the server before the others' results
        results = [{"sync": replies[0]["sync"], "ok": True, "unreached": []}] * 3
        assert all(
            reply == {"ok": True, "joining": 1} for reply in pool.map(RendezvousClient.request, clients[:3], results)
        )
        assert asked.result(10 * busy())["load"] == replies[0]["sync"]


def test_a_worker_of_a_finished_run_is_refused():
    with rendezvous(settled=True) as address:
        first, late = RendezvousClient(address), RendezvousClient(address)
        assert sync(first, min_workers=1, last=True, run_id="ours") == [1]
        assert late.request(STATUS) == {"refused": "ended"}
        assert sync(RendezvousClient(address), min_workers=1, run_id="", sync_id="new") == [1]


def test_runs_with_different_names_are_isolated():
    with rendezvous() as address:
        clients = [RendezvousClient(address, run=run) for run in ("a", "b", "b")]
        assert sync(*clients, min_workers=1)[0] == 1
        assert sync(*clients[1:]) == [2, 2]


@pytest.mark.parametrize(
    ("others", "megabits", "period", "worth"),
    [(1, 20, 0.6, False), (1, 1000, 0.6, True), (5, 20, 10, False), (5, 20, 100, True), (1, 20, 7, True)],
)
def test_a_worker_is_admitted_only_if_it_raises_throughput(others, megabits, period, worth):
    """For a model of 16 MB, which each worker sends and gets about once."""
    training = RunCoordinator(0)
    training.period = period
    seconds = training.slow_link_seconds(megabits * 1e6 / 8, 16 * 10**6, others)
    assert bool(seconds) != worth
    assert training.slow_link_seconds(1.0, 1000, others) == 0


def test_a_version_mismatch_is_reported(capsys):
    with rendezvous() as address:
        assert send_raw(address, HELLO.replace(b', "version": %d' % VERSION, b"")) == {b""}
    assert "127.0.0.1 has another version of lightning-slowmo." in capsys.readouterr().out
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:

        def serve() -> None:
            connection, _ = server.accept()
            connection.settimeout(60)
            with connection:
                connection.sendall(b'{"number": "1"}\n')

        answered = pool.submit(serve)
        with pytest.raises(OtherVersion):
            RendezvousClient(server.getsockname())
        answered.result(10 * busy())


def test_sixty_workers_join_and_leave():
    """All members of a sync get the same commit decision, and the remaining workers form one quorum again."""
    draw, sent, sizes = random.Random(0), defaultdict[str, set[bool]](set), [0]

    def live(client: RendezvousClient) -> None:
        with suppress(OSError):
            while True:
                time.sleep(0.05)  # a period of training
                name, members, ok = join_sync(client, min_workers=1, grace=20)
                sent[name].add(ok)
                sizes.append(members)

    def join() -> None:
        clients.append(RendezvousClient(address))
        pool.submit(live, clients[-1])

    def leave(client: RendezvousClient) -> None:
        clients.remove(client)
        client.socket.shutdown(socket.SHUT_RDWR)

    clients: list[RendezvousClient] = []
    with rendezvous(settled=True) as address, ThreadPoolExecutor(200) as pool:
        try:
            for _ in range(60):
                join()
            for _ in range(50):
                time.sleep(0.02)
                leave(draw.choice(clients)) if len(clients) > 40 and draw.random() < 0.5 else join()
            limit = time.monotonic() + 60 * busy()
            while sizes[-1] != len(clients) or len(sent) <= 10:
                assert time.monotonic() < limit
                time.sleep(0.05)
        finally:
            while clients:
                leave(clients[0])
    assert all(len(replies) == 1 for replies in sent.values())


@pytest.mark.processes
def test_a_worker_waits_for_a_quorum_while_the_server_answers_pings_and_gives_a_frozen_server_up(monkeypatch):
    monkeypatch.setattr("lightning_slowmo.elastic.client.SILENCE", 0.5 * busy())
    address, client, pings = ("127.0.0.1", free_port()), None, []
    server = start(serve, address[1])
    try:
        while client is None and server.is_alive():
            with suppress(ConnectionRefusedError):
                client = RendezvousClient(address)
            time.sleep(0.05)
        send = client.send

        def freeze_before_the_third_ping(message):
            pings.extend(message.keys() & {"ping"})
            assert len(pings) <= 3, "the worker still waits for the frozen server"
            if len(pings) == 3:
                os.kill(server.pid, signal.SIGSTOP)
                time.sleep(0.1 * busy())
            send(message)

        client.send = freeze_before_the_third_ping
        with pytest.raises(TimeoutError):
            client.request(STATUS)  # the quorum needs a second worker
        assert len(pings) == 3
    finally:
        server.kill()
