"""The place where elastic workers meet, without training: only workers are heard, and only one's own."""

from __future__ import annotations

import asyncio
import json
import random
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from unittest.mock import ANY

import pytest

from benchmarks.processes import free_port
from lightning_slowmo.elastic.client import OtherVersion
from lightning_slowmo.elastic.rendezvous import LONGEST, Rendezvous, RendezvousClient, RunCoordinator, WrongSecret

WAITS = {"min_workers": 2, "grace": 0.5, "due": True, "last": False, "pending": 9, "size": 9, "seconds": 0, "bytes": 0}
WAITS |= {"name": "", "address": "", "training": "ours", "point": "start", "age": 0, "syncs": 0, "steps": 0}
HELLO = b'{"worker": "me", "trained": true, "waited": 1, "version": 2}\n'


@contextmanager
def rendezvous(secret: str = "") -> Iterator[tuple[str, int]]:
    """Run one in a thread."""
    address, ready, leading = ("127.0.0.1", free_port()), threading.Event(), []

    async def lead() -> None:
        leading.append(asyncio.create_task(Rendezvous(secret).lead(address[1], address[0])))
        asyncio.get_running_loop().call_later(0.1, ready.set)
        with suppress(asyncio.CancelledError):
            await leading[0]

    thread = threading.Thread(target=asyncio.run, args=(lead(),), daemon=True)
    thread.start()
    assert ready.wait(10)
    yield address
    assert not leading[0].done()
    leading[0].get_loop().call_soon_threadsafe(leading[0].cancel)
    thread.join(10)


def meet(door: RendezvousClient, **more: Any) -> tuple[str, int, bool]:
    """Take part in a sync, or load the state of the last one first; return its name, members, and if it is used."""
    while True:
        answer = door.ask(WAITS | {"name": str(id(door)), "point": getattr(door, "point", "start")} | more)
        if "sync" in answer:
            ok = door.ask({"sync": answer["sync"], "ok": True, "unreached": []})["ok"]
            door.point = answer["sync"] if ok else getattr(door, "point", "start")
            return answer["sync"], len(answer["members"]), ok
        if door.ask({"loaded": answer["load"], "unreached": [], "seconds": 0, "bytes": 0})["ok"]:
            door.point = answer["load"]


def sync(*doors: RendezvousClient, **more: Any) -> list[int]:
    """Let workers make a sync; return how many members each was told of."""

    def take_part(door: RendezvousClient) -> int:
        _, members, ok = meet(door, **more)
        assert ok
        return members

    with ThreadPoolExecutor(len(doors)) as pool:
        return list(pool.map(take_part, doors, timeout=20))


def knock(address: tuple[str, int], *messages: bytes) -> set[bytes]:
    """Send each message on a connection of its own, and return all that comes back until they are closed."""
    answers = {b""}
    with ExitStack() as stack:
        strangers = [stack.enter_context(socket.create_connection(address, timeout=20)) for _ in messages]
        for stranger, message in zip(strangers, messages, strict=True):
            with suppress(ConnectionError):  # closed before it has taken all
                stranger.sendall(message)
                stranger.shutdown(socket.SHUT_WR)
        for stranger in strangers:
            with suppress(ConnectionError):
                answers |= set(iter(lambda stranger=stranger: stranger.recv(4096), b""))
    return answers


def anything(draw: random.Random, depth: int = 0) -> Any:
    """Draw a value of JSON, often with names that workers use."""
    names = ["worker", "trained", "proof", "soon", "sync", "ok", "status", *WAITS]
    kind = draw.randrange(8 if depth < 3 else 5)
    if kind < 5:
        return draw.choice([None, True, -1, 1e308, float("nan"), 10**30, "", "ping", "\ud800", "\x00"])
    if kind == 5:
        return [anything(draw, depth + 1) for _ in range(draw.randrange(4))]
    return {draw.choice(names): anything(draw, depth + 1) for _ in range(draw.randrange(5))}


def test_what_is_no_message_of_a_worker_is_answered_with_nothing(capsys):
    draw = random.Random(0)
    lines = [b"\n", b"\x00\xff\n", b"GET / HTTP/1.1\r\nHost: here\r\n\r\n", b"[" * 100_000 + b"\n", b"9" * 9999 + b"\n"]
    lines += [b'{"status": "ping"}\n', json.dumps(WAITS).encode() + b"\n", b"x" * 3 * LONGEST, b"no end", b""]
    lines += [json.dumps(anything(draw)).encode() + b"\n" for _ in range(990)]
    with rendezvous() as address, ThreadPoolExecutor(1) as pool:
        first, second = RendezvousClient(address), RendezvousClient(address)
        for start in range(0, len(lines), 100):
            strangers = pool.submit(knock, address, *lines[start : start + 100])
            while not strangers.done():
                assert sync(first, second) == [2, 2]
            assert strangers.result() == {b""}
        said = knock(address, HELLO, HELLO + b'{"proof": 1}\n', HELLO + json.dumps(WAITS).encode() + b"\n")
        assert all(set(json.loads(line)) == {"number", "version"} for line in said - {b""})  # and no proof
        assert sync(first, second) == [2, 2]
    said = capsys.readouterr().out
    assert said.count("no message of a worker") == 1
    assert said.count("A worker has come.") == 2


def test_whoever_does_not_know_the_secret_takes_no_part(capsys):
    with rendezvous("ours") as address:
        first, second = RendezvousClient(address, "ours"), RendezvousClient(address, "ours")
        for secret in ("", "theirs"):
            with pytest.raises(WrongSecret):
                RendezvousClient(address, secret, trained=True)
        told = b"".join(knock(address, HELLO + b'{"proof": "a guess"}\n' + json.dumps(WAITS).encode() + b"\n"))
        answers = {name: value for line in told.splitlines() for name, value in json.loads(line).items()}
        assert answers == {"number": ANY, "version": 2, "proof": ""}
        assert sync(first, second) == [2, 2]
    said = capsys.readouterr().out
    assert said.count("127.0.0.1 does not know the secret.") == 1
    assert said.count("A worker has come.") == 2


def test_a_worker_trusts_no_rendezvous_that_does_not_know_the_secret():
    """It sends back what the worker itself has said."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:

        def echo() -> None:
            connection, _ = server.accept()
            with connection, connection.makefile("rwb") as lines:
                lines.write(
                    json.dumps({"number": json.loads(lines.readline())["worker"], "version": 2}).encode() + b"\n"
                )
                lines.flush()
                lines.write(lines.readline())

        answered = pool.submit(echo)
        with pytest.raises(WrongSecret):
            RendezvousClient(server.getsockname(), "ours")
        answered.result(10)


def test_the_process_ends_if_its_loop_does(monkeypatch):
    """Not when all workers have gone, who would wait for it."""

    async def gather(training: RunCoordinator) -> None:
        await training.until(lambda: training.waiting)
        raise ZeroDivisionError

    async def lead() -> None:
        port = free_port()
        leading = asyncio.create_task(Rendezvous().lead(port, "127.0.0.1"))
        await asyncio.sleep(0.1)
        doors.append(await asyncio.to_thread(RendezvousClient, ("127.0.0.1", port)))
        doors[0].send(WAITS)
        await asyncio.wait_for(leading, 10)

    doors: list[RendezvousClient] = []
    monkeypatch.setattr(RunCoordinator, "gather", gather)
    with pytest.raises(ZeroDivisionError):
        asyncio.run(lead())


def test_workers_that_were_called_go_on_without_the_one_that_called_them():
    """It froze before it came itself, so nobody who waits needs a sync yet."""
    with rendezvous() as address:
        frozen, *others = (RendezvousClient(address, trained=True) for _ in range(3))
        frozen.send({"soon": 0.1})
        assert sync(*others, min_workers=1, due=False, grace=1) == [2, 2]


def test_a_sync_without_the_result_of_one_that_froze_is_used_by_nobody():
    """The mean has its steps, which it will bring to the next sync."""
    with rendezvous() as address, ThreadPoolExecutor(2) as pool:
        doors = [RendezvousClient(address), RendezvousClient(address)]
        name, _ = (answer["sync"] for answer in pool.map(RendezvousClient.ask, doors, [WAITS, WAITS]))
        assert [door.ask({"sync": name, "ok": True, "unreached": []})["ok"] for door in doors] == [False, False]
        assert sync(*doors) == [2, 2]


def test_workers_are_called_once_for_a_sync():
    """If each of sixty called all others, there would be 3,540 calls."""
    with rendezvous() as address:
        doors = [RendezvousClient(address, trained=True) for _ in range(5)]
        for _ in range(2):
            for door in doors:
                door.send({"soon": 9})
                door.send(WAITS | {"due": False, "grace": 60})
            calls = []
            for door in doors:
                while not isinstance(answer := door.receive(), dict):
                    calls.append(answer)
                door.send({"sync": answer["sync"], "ok": True, "unreached": []})
            assert calls == [9] * 4
            assert [door.receive()["ok"] for door in doors] == [True] * 5


def test_members_that_cannot_reach_one_another_are_divided_so_that_most_go_on():
    """The last that came is left out, hears whom it cannot reach, and comes back beside the training."""
    with rendezvous() as address, ThreadPoolExecutor(4) as pool:
        doors = [RendezvousClient(address) for _ in range(4)]
        told = [WAITS | {"name": str(number), "address": f"10.0.0.{number}"} for number in range(4)]
        answers = list(pool.map(RendezvousClient.ask, doors, told))
        assert [member["name"] for member in answers[0]["members"]] == ["0", "1", "2", "3"]
        name = answers[0]["sync"]
        lost = {0: [], 1: [], 2: [], 3: ["1", "2"]}
        results = [{"sync": name, "ok": False, "unreached": lost[number]} for number in range(4)]
        assert not any(answer["ok"] for answer in pool.map(RendezvousClient.ask, doors, results))
        answers = list(pool.map(RendezvousClient.ask, doors, told))
        assert answers[3] == {"apart": ["10.0.0.1", "10.0.0.2"]}
        assert [len(answer["members"]) for answer in answers[:3]] == [3] * 3
        asked = pool.submit(doors[3].ask, told[3])
        results = [{"sync": answers[0]["sync"], "ok": True, "unreached": []}] * 3
        assert all(answer == {"ok": True, "beside": 1} for answer in pool.map(RendezvousClient.ask, doors[:3], results))
        assert asked.result(10)["load"] == answers[0]["sync"]


def test_a_worker_of_an_ended_training_is_refused():
    with rendezvous() as address:
        first, late = RendezvousClient(address), RendezvousClient(address)
        assert sync(first, min_workers=1, last=True, training="ours") == [1]
        assert late.ask(WAITS) == {"refused": "ended"}
        assert sync(RendezvousClient(address), min_workers=1, training="", point="new") == [1]


def test_trainings_of_other_names_do_not_meet():
    with rendezvous() as address:
        doors = [RendezvousClient(address, run=run) for run in ("a", "b", "b")]
        assert sync(*doors, min_workers=1)[0] == 1
        assert sync(*doors[1:]) == [2, 2]


@pytest.mark.parametrize(
    ("others", "megabits", "period", "worth"),
    [(1, 20, 0.6, False), (1, 1000, 0.6, True), (5, 20, 10, False), (5, 20, 100, True), (1, 20, 7, True)],
)
def test_a_worker_takes_part_if_it_brings_more_steps_than_its_link_costs(others, megabits, period, worth):
    """For a model of 16 MB, which each worker sends and gets about once."""
    training = RunCoordinator(0)
    training.period = period
    seconds = training.costs(megabits * 1e6 / 8, 16 * 10**6, others)
    assert bool(seconds) != worth
    assert training.costs(1.0, 1000, others) == 0


def test_an_earlier_version_is_told_apart(capsys):
    with rendezvous() as address:
        assert knock(address, HELLO.replace(b', "version": 2', b"")) == {b""}
    assert "127.0.0.1 has another version of lightning-slowmo." in capsys.readouterr().out
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:

        def answer() -> None:
            connection, _ = server.accept()
            with connection:
                connection.sendall(b'{"number": "1"}\n')

        answered = pool.submit(answer)
        with pytest.raises(OtherVersion):
            RendezvousClient(server.getsockname())
        answered.result(10)


def test_sixty_workers_come_and_go():
    """All that are in a sync learn the same of its end, and whoever is left meets all others again."""
    draw, told, sizes = random.Random(0), defaultdict[str, set[bool]](set), [0]

    def live(door: RendezvousClient) -> None:
        with suppress(OSError):
            while True:
                time.sleep(0.05)  # a period of training
                name, members, ok = meet(door, min_workers=1, grace=20)
                told[name].add(ok)
                sizes.append(members)

    def come() -> None:
        doors.append(RendezvousClient(address))
        pool.submit(live, doors[-1])

    def go(door: RendezvousClient) -> None:
        doors.remove(door)
        door.socket.shutdown(socket.SHUT_RDWR)

    doors: list[RendezvousClient] = []
    with rendezvous() as address, ThreadPoolExecutor(200) as pool:
        try:
            for _ in range(60):
                come()
            for _ in range(100):
                time.sleep(0.02)
                go(draw.choice(doors)) if len(doors) > 40 and draw.random() < 0.5 else come()
            limit = time.monotonic() + 60
            while sizes[-1] != len(doors) or len(told) <= 10:
                assert time.monotonic() < limit
                time.sleep(0.05)
        finally:
            while doors:
                go(doors[0])
    assert all(len(answers) == 1 for answers in told.values())
