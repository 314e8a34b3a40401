"""Prints the stages, limits every step, and ends all ranks with the first failure of any."""

import faulthandler
import json
import os
import socket
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from math import inf
from threading import Lock, Thread
from typing import Any, NoReturn

from lightning_slowmo.commands.check.job import Job
from lightning_slowmo.communication.process_groups import SyncError
from lightning_slowmo.communication.watchdog import best_effort

STAGES = "ranks", "collectives", "syncs", "Trainer"

POLL_SECONDS = 0.5
"""The interval at which a rank shows that it is alive, and looks for the failure of another."""

LINGER = 3.0
"""The seconds in which every living rank has polled."""

LAST_RESORT = 60.0
"""The seconds after a step's limit at which a process that cannot run Python any more prints its stacks and exits."""

TRAINING_PATIENCE = 5
"""The factor on the limit of steps that train, which may have to compile kernels."""

BUSY_GPU = "busy or unavailable"
"""Part of CUDA's error for a GPU that admits no further process."""

EXCLUSIVE_GPU = (
    "the GPU is probably in exclusive-process mode, which `nvidia-smi -q -d COMPUTE` shows, and has another process. "
    "Alone on a single GPU, this check starts two: run it on two GPUs or two nodes instead, or on CPUs with "
    "CUDA_VISIBLE_DEVICES= in front. Otherwise end the other process."
)


class Monitor:
    """Watches the steps of one rank from a thread, because a rank that waits in NCCL or gloo cannot be interrupted.

    A failure ends the process at once with status 1: closing the process groups would wait for the other ranks.

    Attributes:
        store: through which the ranks learn of each other's failures; None while they are not connected.
    """

    def __init__(self, job: Job, timeout: float) -> None:
        self.job, self.timeout = job, timeout
        self.store: Any = None
        self._stage = self._step = self._advice = ""
        self._deadline, self._limit = inf, timeout
        self._ending, self._gathers = Lock(), 0
        Thread(target=self._watch, name="slowmo-check", daemon=True).start()

    def say(self, text: str) -> None:
        """Print a line on rank 0."""
        if self.job.rank == 0:
            print(text, flush=True)

    def begin_stage(self, name: str, description: str) -> None:
        """Announce one of the :data:`STAGES`."""
        self._stage = f"{STAGES.index(name) + 1} of {len(STAGES)} ({name})"
        self.say(f"Stage {self._stage}: {description}")

    @contextmanager
    def step(self, name: str, advice: str, patience: float = 1) -> Iterator[None]:
        """Fail with some advice if this context raises, or takes longer than ``patience`` times the limit."""
        self._step, self._advice, self._limit = name, advice, patience * self.timeout
        self._deadline = time.monotonic() + self._limit
        faulthandler.dump_traceback_later(self._limit + LAST_RESORT, exit=True)
        try:
            yield
        except SyncError as error:
            self._fail_waiting(str(error))
        except Exception as error:
            traceback.print_exc()
            if BUSY_GPU in str(error):
                self._advice = EXCLUSIVE_GPU
                self.fail(str(error).splitlines()[0])
            fail = self._fail_waiting if isinstance(error, RuntimeError) else self.fail  # as torch reports a lost peer
            fail(f"{type(error).__name__}: {error}")
        self._deadline = inf
        faulthandler.cancel_dump_traceback_later()

    def gather(self, value: Any) -> list[Any]:
        """Collective: return a JSON value from each rank of the whole job. This needs no process group."""
        self._gathers += 1
        name = f"gather/{self._gathers}"
        self.store.set(f"{name}/{self.job.rank}", json.dumps(value))
        self.store.add(name, 1)
        self._wait_for_all(name)
        return [json.loads(text) for text in self.store.multi_get([f"{name}/{rank}" for rank in range(self.job.size)])]

    def leave(self) -> None:
        """Collective: stop watching the other ranks. Rank 0 waits until all have, because the store ends with it."""
        if self.job.rank == 0:
            self.store.add("left", 1)
            self._wait_for_all("left")
            self.store = None
        else:
            store, self.store = self.store, None
            with suppress(RuntimeError):  # rank 0 may exit before it has replied
                store.add("left", 1)

    def _wait_for_all(self, counter: str) -> None:
        store = self.store
        while store.add(counter, 0) < self.job.size:  # a blocking read would lock the client, which the thread needs
            time.sleep(0.02)

    def fail(self, problem: str, rank: int | None = None) -> NoReturn:
        """End the check because of a problem of this rank or another one, unless a failure is already known."""
        where = f"rank {self.job.rank} ({socket.gethostname()})" if rank is None else f"rank {rank}"
        text = f"FAILED in stage {self._stage}, at {self._step}, on {where}:\n  {problem}\nNext: {self._advice}"
        first = self.store and best_effort(lambda: self.store.compare_set("failure", "", text).decode())
        self._end(first or text)

    def _fail_waiting(self, problem: str) -> NoReturn:
        """Fail with what may be a consequence: name the ranks that are gone, and let one with the cause go first."""
        self._deadline = inf
        before = self._heartbeats()
        time.sleep(LINGER if before else 0)
        after = self._heartbeats()
        unchanged = [rank for rank, (old, new) in enumerate(zip(before, after, strict=False)) if old == new]
        if silent := [str(rank) for rank in unchanged if rank != self.job.rank]:
            self._advice = "see whether it was killed or its node went down, in its output and in `dmesg`."
            problem = f"No sign of life from rank {', '.join(silent)}. {problem}"
        self.fail(problem)

    def _heartbeats(self) -> list[int]:
        ranks = range(self.job.size if self.store else 0)
        return best_effort(lambda: [self.store.add(f"alive/{rank}", 0) for rank in ranks]) or []

    def _watch(self) -> None:
        while True:
            time.sleep(POLL_SECONDS)
            if failure := best_effort(self._poll):
                self._end(failure)
            if time.monotonic() > self._deadline:  # on a thread, so that this one keeps showing that the rank is alive
                self._deadline = inf
                Thread(target=self._fail_waiting, args=[f"No result within {self._limit:g} s."], daemon=True).start()

    def _poll(self) -> str:
        if not (store := self.store):
            return ""
        try:
            store.add(f"alive/{self.job.rank}", 1)
            return store.get("failure").decode() if store.check(["failure"]) else ""
        except RuntimeError:
            if not self.store:  # this rank has left meanwhile
                return ""
            self.store, self._advice = None, "look for the first error in the output of rank 0's node."
            self.fail("Rank 0 has exited or cannot be reached.")

    def _end(self, failure: str) -> NoReturn:
        """Print a failure once per node, and exit when the other ranks have read it."""
        with self._ending:
            node = self.job.environment.node_rank()
            earlier = self.store and best_effort(lambda: self.store.add(f"printed/{node}", 1) - 1)
            if not earlier:
                print(f"\n{failure}", flush=True)
            time.sleep(LINGER if self.store else 0)
            os._exit(1)
