"""Lets one process ask all others a question, without a collective: their training threads take no part.

Each process has one key in the store, with its latest question and its answers to those of the others. Processes that
ask at the same time answer each other. Otherwise a thread answers, which polls one more key, the *bell*.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from secrets import token_hex
from threading import Event, Lock, Thread, current_thread
from typing import Any
from weakref import WeakMethod

from lightning_slowmo.communication.process_groups import SyncError
from lightning_slowmo.communication.simulated import _let_others_run
from lightning_slowmo.communication.waits import waiting_for
from lightning_slowmo.communication.watchdog import _store_timeout
from lightning_slowmo.communication.workers import SimulatedWorkers, Workers

log = logging.getLogger("lightning.pytorch")

Answerer = Callable[[Any], Any]
"""A method that returns this process's answer to a question, or None if it has none yet. Both are JSON values."""

RING_AFTER = 0.02
"""The seconds after which a process stops expecting that the others ask too, and rings for their threads."""

SILENT_SECONDS = 15.0
"""The seconds without a sign of life after which a process is not waited for. The store does not notice that a process
has died, whereas the next collective does."""

MOST_TURNS = 10_000
"""The turns after which simulated workers count as deadlocked."""


class Questions:
    """The questions and answers of one real process. Constructing it is a collective."""

    def __init__(self, workers: Workers, answer: Answerer) -> None:
        self._workers, self._rank, self._answer = workers, workers.control.rank(), WeakMethod(answer)
        self._store: Any = workers._store_for_thread()
        self._keys = [str(rank) for rank in range(workers.processes)]
        self._post: dict[str, Any] = {"question": None, "answers": {}, "beat": 0}
        self._posts: list[dict[str, Any]] = []  # of all processes, as last read
        self._silent: dict[int, dict[str, Any]] = {}  # by rank, the post with which a process has fallen silent
        self._lock, self._closed = Lock(), Event()
        with workers.detecting_loss():
            self._store.set(str(self._rank), json.dumps(self._post))
            self._store.compare_set("bell", "", "quiet")
        self._thread = Thread(target=self._serve, args=[self._store], name="slowmo-answers", daemon=True)
        self._thread.start()

    def ask(self, question: Any, what: str) -> list[Any]:
        """Return the answers of all other processes that are alive; ``what`` is a noun phrase for them.

        Raises:
            SyncError: if the store is lost, or a process has no answer within the timeout.
        """
        text, workers, start, has_rung = json.dumps(question), self._workers, time.monotonic(), False
        last_heard: dict[int, tuple[dict[str, Any], float]] = {}
        with workers.detecting_loss(), waiting_for(what):
            while True:
                waited = time.monotonic() - start
                self._exchange(self._store, text)
                posts = {rank: post for rank, post in enumerate(self._posts) if rank != self._rank}
                missing = [
                    r for r, post in posts.items() if text not in post["answers"] and post != self._silent.get(r)
                ]
                if not missing:
                    return [post["answers"][text] for post in posts.values() if text in post["answers"]]
                if waited > workers.timeout.total_seconds():
                    raise RuntimeError(f"rank {missing[0]} is missing from {what}")
                for rank in missing:
                    if not has_rung or rank not in last_heard or last_heard[rank][0] != posts[rank]:
                        last_heard[rank] = posts[rank], time.monotonic() - start
                    elif waited - last_heard[rank][1] > SILENT_SECONDS:
                        self._silent[rank] = posts[rank]
                        log.warning("Rank %d is frozen or has exited, and is left out of %s.", rank, what)
                if waited > RING_AFTER and not has_rung:
                    self._store.set("bell", token_hex(8))
                    has_rung = True
                time.sleep(self._pause(waited))

    def close(self) -> None:
        """End the thread, and close its connection."""
        self._closed.set()
        if current_thread() is not self._thread:  # the garbage collector may call this on any thread
            self._thread.join(_store_timeout())
        self._store = None

    def _pause(self, quiet_for: float) -> float:
        """Return the seconds until the next poll, which grow with the seconds for which nothing has happened."""
        return min(quiet_for / 10, self._workers.poll_seconds)

    def _serve(self, store: Any) -> None:
        bell, rung_at, owes_answers = b"quiet", -inf, False
        with suppress(RuntimeError):  # the training thread reports a lost store
            while not self._closed.wait(max(RING_AFTER, self._pause(time.monotonic() - rung_at))):
                if (latest := store.get("bell")) != bell:
                    bell, rung_at, owes_answers = latest, time.monotonic(), True
                if owes_answers:
                    owes_answers = self._exchange(store)

    def _exchange(self, store: Any, question: str | None = None) -> bool:
        """Post a question, read all posts, and answer their questions. Return whether an answer is still owed."""
        with self._lock:
            if question not in (None, self._post["question"]):
                self._write(store, question)
            self._posts = [json.loads(text) for text in store.multi_get(self._keys)]
            return self._write(store, self._post["question"])

    def _write(self, store: Any, question: str | None) -> bool:
        """Post a question and the known answers, also to that question. Return whether an answer is still owed."""
        asked = {question, *(post["question"] for post in self._posts)} - {None}
        answers = {text: known for text, known in self._post["answers"].items() if text in asked}
        for text in asked - answers.keys():
            if (answer := self._answer()) and (found := answer(json.loads(str(text)))) is not None:
                answers[text] = found
        owes_answers = len(answers) < len(asked)
        post = {"question": question, "answers": answers, "beat": self._post["beat"] + owes_answers}
        if post != self._post:
            store.set(str(self._rank), json.dumps(post))
            self._post = post
        return owes_answers


class SimulatedQuestions:
    """The same for a simulated worker, which calls the other workers' methods."""

    def __init__(self, workers: Workers, answer: Answerer) -> None:
        answerers = workers.gather_objects(WeakMethod(answer))
        self._others = [each for rank, each in enumerate(answerers) if rank != workers.rank]

    def ask(self, question: Any, what: str) -> list[Any]:
        """See :class:`Questions`."""

        def answers() -> list[Any]:
            return [answer(question) for reference in self._others if (answer := reference())]

        self._wait_until(lambda: None not in answers(), what)
        return answers()

    def close(self) -> None:
        """Do nothing: there is no thread."""

    def _wait_until(self, condition: Callable[[], bool], what: str) -> None:
        for _ in range(MOST_TURNS):
            if condition():
                return
            _let_others_run()
        raise SyncError(f"A worker waits for {what}, but another one has ended, or waits in a collective.")


def open_questions(workers: Workers, answer: Answerer) -> Questions | SimulatedQuestions:
    """Collective: let the processes of several workers ask each other, and answer with this method."""
    return (SimulatedQuestions if isinstance(workers, SimulatedWorkers) else Questions)(workers, answer)
