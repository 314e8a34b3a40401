"""The coordination of one elastic run on the rendezvous server: a quorum for each sync, and its commit.

The syncs of a run are sequential. Their members are the workers that hold the state of the last committed sync. Any
other worker is *joining*: it checks that it can reach the members and loads their state while they train.

Which state survives is decided at every sync, from the workers' status messages alone, so a restart loses nothing:

1. A run that has trained for ``STARTUP_STEPS`` steps since it started beats any checkpoint and any younger run.
2. Otherwise, the run or checkpoint with the higher step count wins.
3. Within one run, the state with more committed syncs wins.
4. In a tie, the active run wins, then the worker that started first.
5. All other workers load the winner's state. One that would lose progress by that stops with an error instead.
"""

import asyncio
import re
import time
from asyncio import StreamWriter
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf
from secrets import token_hex
from typing import Any

from lightning_slowmo.elastic.client import address_order
from lightning_slowmo.elastic.messages import write

_SHORTEST_GRACE = 0.001
"""Lower limit of a wait for stragglers, in seconds. Without a wait, a coordinator could block the event loop."""

STARTUP_STEPS = 100
"""Steps during which a new run still yields to a longer checkpoint, so that nodes can restart in any order."""


def first_step(run_id: str) -> int:
    """Return the step count at which a run started. It is part of the run's ID, which outlives the server."""
    match = re.match(r"(\d{1,18})\+", run_id)
    return int(match[1]) if match else 0


class RunCoordinator:
    """Coordinate the syncs of one training run: form a quorum, start the sync, then commit or abort it.

    Args:
        start: monotonic time at which the server started listening.

    Attributes:
        run_id: ID of the active run, drawn at its first sync.
        sync_id: ID of the last committed sync. A worker without this sync's state must load it before it takes part.
    """

    def __init__(self, start: float) -> None:
        self.start, self.changed = start, asyncio.Event()
        self.run_id = self.sync_id = ""
        self.ended: set[str] = set()  # IDs of finished runs
        self.expected: set[StreamWriter] = set()  # workers that the next sync waits for
        self.loading: dict[StreamWriter, float] = {}  # deadlines of joining workers that are loading state
        self.waiting: dict[StreamWriter, dict[str, Any]] = {}  # status of each worker that is ready to sync
        self.names: dict[StreamWriter, str] = {}
        self.results: dict[StreamWriter, bool] = {}  # whether each member completed the current sync
        self.unreachable: set[frozenset[str]] = set()  # pairs of workers that failed to connect
        self.sync = ""  # ID of the sync in progress
        self.due = inf  # the announced time of the next sync
        self.last_sync, self.period, self.sync_seconds = inf, 0.0, 0.0  # end time, interval and duration

    # Workers ----------------------------------------------------------------------------------------------------------

    def handle(self, writer: StreamWriter, message: dict[str, Any], arrived: float) -> None:
        """Process a worker's message."""
        if "soon" in message:
            if time.monotonic() + message["soon"] < self.due:  # else an earlier time is already announced
                self.announce(self.expected - {writer}, message["soon"])
        elif "loaded" in message:
            self.admit(writer, message)
        elif "ok" not in message:
            self.waiting[writer], self.names[writer] = message | {"arrived": arrived}, message["name"]
            if message["run_id"] in self.ended:
                self.refuse(writer)
        else:
            name = self.names.get(writer, "")
            self.unreachable |= {frozenset((name, other)) for other in map(str, message["unreached"]) if other != name}
            if message["sync"] == self.sync:
                self.results[writer] = message["ok"]
            else:  # that sync was aborted
                write({"ok": False}, writer)
        self.changed.set()

    def admit(self, writer: StreamWriter, message: dict[str, Any]) -> None:
        """Admit a joining worker if the state that it loaded is still current."""
        self.loading.pop(writer, None)
        ok = message["loaded"] == self.sync_id != "" and not self.sync and not message["unreached"]
        if ok:
            self.expected.add(writer)
        else:
            self.expected.discard(writer)
        write({"ok": ok}, writer)
        if ok and self.due < inf:
            write(max(0.0, self.due - time.monotonic()), writer)

    def refuse(self, writer: StreamWriter) -> None:
        """Refuse a worker whose run has ended."""
        del self.waiting[writer]
        write({"refused": "ended"}, writer)

    def leave(self, writer: StreamWriter) -> None:
        """Remove a disconnected worker."""
        name = self.names.pop(writer, "")
        self.unreachable = {pair for pair in self.unreachable if name not in pair}
        for table in (self.waiting, self.results, self.loading):
            table.pop(writer, None)
        self.expected.discard(writer)
        self.changed.set()

    def announce(self, writers: set[StreamWriter], seconds: float = 0) -> None:
        """Announce to the workers that are still training that a sync is due in ``seconds``."""
        self.due = min(self.due, time.monotonic() + seconds)
        write(seconds, *writers - self.waiting.keys() - self.results.keys())

    # Syncs ------------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Coordinate syncs forever."""
        await asyncio.sleep(self.start + 1 - time.monotonic())  # lets running workers reconnect after a restart
        while True:
            await self.wait_for_quorum()
            await self.run_sync()

    async def wait_until(self, condition: Callable[[], Any], limit: float = inf) -> None:
        """Wait until the condition is true, for at most ``limit`` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(limit):
                while not condition():
                    self.changed.clear()
                    await self.changed.wait()

    def up_to_date(self) -> list[dict[str, Any]]:
        """Return the waiting workers that hold the last committed state; if none is left, all waiting workers."""
        waiting = list(self.waiting.values())
        current = [peer for peer in waiting if peer["sync_id"] == self.sync_id or (peer["run_id"] and not self.sync_id)]
        return current if current or self.expected - self.waiting.keys() else waiting

    async def wait_for_quorum(self) -> None:
        """Wait until a sync is due, announce it, and wait up to ``grace`` seconds for stragglers."""

        def missing() -> set[StreamWriter]:
            return self.expected - self.waiting.keys()

        def has_quorum() -> bool:  # joining workers count: they are admitted after the sync
            enough = len(self.waiting) >= max((peer["min_workers"] for peer in self.up_to_date()), default=inf)
            return not missing() and (enough or any(peer["last"] for peer in self.up_to_date()))

        def grace() -> float:
            return max([_SHORTEST_GRACE, *(peer["grace"] for peer in self.up_to_date())])

        while not has_quorum():
            await self.wait_until(lambda: has_quorum() or (missing() and self.up_to_date()))
            # The worker that announced the sync may have frozen since, and then no waiting worker is due.
            await self.wait_until(lambda: has_quorum() or any(peer["due"] for peer in self.up_to_date()), grace())
            if missing():
                self.announce(missing())
                await self.wait_until(lambda: not missing(), grace())
                self.expected -= {writer for writer in missing() if self.loading.get(writer, 0) < time.monotonic()}

    def most_advanced(self, peers: Iterable[dict[str, Any]]) -> dict[str, Any]:
        """Return the worker whose state the others should load; see the rules in the module's docstring."""

        def run_rank(peer: dict[str, Any]) -> tuple[Any, ...]:
            active, started = peer["sync_id"] == self.sync_id, bool(peer["run_id"])
            steps = max(
                peer["steps_at_sync"], peer["steps"] * active
            )  # "steps_at_sync" is the step count at the worker's last sync
            established = started and steps - first_step(peer["run_id"]) >= STARTUP_STEPS
            return established, steps, active, started, peer["syncs"], -peer["arrived"]

        best = max(peers := list(peers), key=run_rank)
        same_run = [peer for peer in peers if peer["run_id"] == best["run_id"] != ""] or [best]
        # Commits count, not steps: a worker that was cut off has made as many steps alone as the others together.
        return max(same_run, key=lambda peer: (peer["syncs"], peer["sync_id"] == self.sync_id, run_rank(peer)))

    def select_members(self) -> tuple[str, dict[StreamWriter, dict[str, Any]]]:
        """Return the run's ID and the members of the next sync: the workers that hold the most advanced state."""
        best = self.most_advanced(self.waiting.values())
        members = {writer: peer for writer, peer in self.waiting.items() if peer["sync_id"] == best["sync_id"]}
        return best["run_id"] or f"{best['steps_at_sync']}+{token_hex()}", members

    def drop_unreachable(self, members: dict[StreamWriter, dict[str, Any]]) -> None:
        """Drop members greedily until all can reach each other. In a tie, the earlier arrival stays."""

        def cut(writer: StreamWriter) -> list[dict[str, Any]]:
            name = members[writer]["name"]
            return [peer for peer in members.values() if frozenset((name, peer["name"])) in self.unreachable]

        while others := cut(worst := max(members, key=lambda writer: (len(cut(writer)), members[writer]["arrived"]))):
            write({"apart": sorted(peer["address"] for peer in others)}, worst)
            self.expected.discard(worst)
            del members[worst], self.waiting[worst]

    async def run_sync(self) -> None:
        """Send the member list, collect the results, and commit the sync only if every member succeeded."""
        (run_id, members), self.sync, start = self.select_members(), token_hex(), time.monotonic()
        self.drop_unreachable(members)
        # Higher addresses connect to lower ones, so every worker can reach the first member, which serves the state.
        ranked = sorted(members.values(), key=lambda peer: (address_order(peer["address"]), peer["arrived"]))
        for writer in members:
            del self.waiting[writer]
        self.expected |= members.keys()
        grace = max(member["grace"] for member in ranked)
        write({"sync": self.sync, "run_id": run_id, "members": ranked}, *members)

        def failed() -> bool:
            return not members.keys() <= self.expected or not all(self.results.values())

        await self.wait_until(lambda: self.results or failed())
        await self.wait_until(lambda: self.results.keys() == members.keys() or failed(), grace)
        # A frozen member contributes its steps again at the next sync, so an average that includes them is discarded.
        ok = self.results.keys() == members.keys() and all(self.results.values())
        if not failed():
            self.expected -= members.keys() - self.results.keys()
        write(self.sync, *(members.keys() & self.expected) - self.results.keys())  # abort notice
        write({"ok": ok, "joining": len(self.waiting)}, *self.results)
        if ok:
            self.run_id, self.sync_id, now = run_id, self.sync, time.monotonic()
            self.period, self.sync_seconds, self.last_sync = now - min(self.last_sync, start), now - start, now
            if all(member["last"] for member in ranked):
                self.ended.add(run_id)
                self.run_id = self.sync_id = ""
                self.expected.clear()
            for writer in list(self.waiting):
                self.direct_joiner(writer, ranked)
        self.sync, self.due = "", inf
        self.results.clear()

    def direct_joiner(self, writer: StreamWriter, members: list[dict[str, Any]]) -> None:
        """Reply to a joining worker: load the state, retry later because its link is too slow, or stop."""
        joiner = self.waiting[writer]
        self.expected.discard(writer)
        if not self.sync_id:  # the run has just ended; a worker of another run continues that one
            if joiner["run_id"] in ("", *self.ended):
                self.refuse(writer)
            return
        fastest = max(members, key=lambda member: member["steps"])
        committed = fastest | {"run_id": self.run_id, "sync_id": self.sync_id, "syncs": fastest["syncs"] + 1}
        if self.most_advanced([committed, joiner]) is joiner:  # it arrived during the sync
            return  # the next sync continues from its state
        del self.waiting[writer]
        seconds, size, enough = joiner["seconds"], joiner["bytes"], len(members) >= members[0]["min_workers"]
        if seconds and enough and (wait := self.slow_link_seconds(size / seconds, joiner["size"], len(members))):
            write({"slow": wait, "period": self.period - self.sync_seconds}, writer)
            return
        self.unreachable = {pair for pair in self.unreachable if joiner["name"] not in pair}  # it probes again
        if seconds:  # Its last load was outdated on arrival, so the next sync waits for this load.
            self.expected.add(writer)
            self.loading[writer] = time.monotonic() + joiner["grace"] + 2 * seconds
        write({"load": self.sync_id, "run_id": self.run_id, "members": members}, writer)

    def slow_link_seconds(self, rate: float, size: int, others: int) -> float:
        """Return the estimated sync time with a joining worker if it would lower the run's throughput, else 0.

        Args:
            rate: measured bandwidth of the worker's link, in bytes per second.
            size: size of the averaged parameters, in bytes.
            others: number of current members.
        """
        if size < 10**6 or rate <= 0:  # too little was sent to measure a link
            return 0.0
        sync = 2 * size * others / (others + 1) / rate
        longer = self.period - self.sync_seconds + max(sync, self.sync_seconds)
        return sync if (others + 1) * self.period < others * longer else 0.0
