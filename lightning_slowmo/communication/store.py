"""Limits the time of calls to the store. torch's client waits forever for a frozen host, whatever its timeout."""

import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from threading import Thread
from typing import Any

import torch.distributed as dist


class StoreTimeout(RuntimeError):
    """The store has not answered in time. ``thread`` stays in the call, which cannot be cancelled."""

    def __init__(self, seconds: float, thread: Thread) -> None:
        super().__init__(
            f"The store has not answered within {seconds:g} s, so its host, usually rank 0's, is frozen or cannot be "
            "reached"
        )
        self.thread = thread


def call_within[T](seconds: float, function: Callable[..., T], *arguments: Any) -> T:
    """Call a function that uses the store on a thread, and return its result or raise its error.

    Raises:
        StoreTimeout: if it has not returned after these seconds.
    """
    results: list[T] = []
    errors: list[Exception] = []

    def call() -> None:
        try:
            results.append(function(*arguments))
        except Exception as error:
            errors.append(error)

    thread = Thread(target=call, name="slowmo-store", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # Python starts no thread while it exits
        return function(*arguments)
    thread.join(seconds)
    if errors:
        raise errors.pop()
    if not results:
        raise StoreTimeout(seconds, thread)
    return results[0]


class BoundedStore:
    """The keys of a store under a prefix. It has the methods of torch's stores, which raise after the timeout."""

    def __init__(self, store: dist.Store, prefix: str, timeout: timedelta) -> None:
        self._store, self._seconds = dist.PrefixStore(prefix, store), timeout.total_seconds()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_"):
            raise AttributeError(name)
        return partial(call_within, self._seconds, getattr(self._store, name))


def all_arrive(
    store: BoundedStore, name: str, size: int, seconds: float, while_waiting: Callable[[float], None] | None = None
) -> bool:
    """Return whether all processes arrive before one of them has waited too long. All get the same answer.

    This is no collective: a process may arrive much later than the others, or never.

    Args:
        store: the store of the processes.
        name: the place at which the processes arrive, which none passes twice.
        size: the number of processes.
        seconds: how long this process waits.
        while_waiting: a function that is called repeatedly with the seconds that have passed.
    """
    start = time.monotonic()
    arrived = store.add(f"{name}/arrived", 1)
    while arrived < size and (waited := time.monotonic() - start) < seconds and not store.check([name]):
        if while_waiting:
            while_waiting(waited)
        time.sleep(0.01)
        arrived = store.add(f"{name}/arrived", 0)
    return store.compare_set(name, "", "all" if arrived >= size else "some") == b"all"
