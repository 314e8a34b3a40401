"""Rendezvous servers and worker processes for tests."""

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from unittest.mock import patch

from benchmarks.hosts.processes import _context, busy, free_port
from lightning_slowmo.elastic.rendezvous import (
    Rendezvous,
    main,
)


def serve(port: int) -> None:
    sys.argv[1:], sys.stdout = [str(port), "--bind", "127.0.0.1"], open(os.devnull, "w")  # noqa: SIM115
    main()


def start(function: Callable, *arguments: Any) -> Any:
    process = _context.Process(target=function, args=arguments, daemon=True)
    process.start()
    return process


STATUS = {
    "min_workers": 2,
    "grace": 0.5,
    "due": True,
    "last": False,
    "steps_since_sync": 9,
    "size": 9,
    "seconds": 0,
    "bytes": 0,
}

STATUS |= {"name": "", "address": "", "run_id": "ours", "sync_id": "start", "steps_at_sync": 0, "syncs": 0, "steps": 0}


async def listening(address: tuple[str, int], secret: str = "", settled: bool = False) -> asyncio.Task[None]:
    """Start a server, and return its task once its port is open. See :func:`rendezvous` for ``settled``."""
    start_server, opened = asyncio.start_server, asyncio.Event()

    async def start_and_notify(*arguments: Any, **options: Any) -> asyncio.Server:
        server = await start_server(*arguments, **options)
        opened.set()
        return server

    with patch("asyncio.start_server", start_and_notify):
        server = Rendezvous(secret)
        task = asyncio.create_task(server.listen(address[1], address[0]))
        await asyncio.wait_for(opened.wait(), 10 * busy())
    if settled:
        server.start -= 1
    return task


@contextmanager
def rendezvous(secret: str = "", settled: bool = False) -> Iterator[tuple[str, int]]:
    """Run a server in a thread.

    A new server starts no sync in its first second, which lets workers assemble. A ``settled`` one is past that.
    """
    address, ready, task = ("127.0.0.1", free_port()), threading.Event(), []

    async def listen() -> None:
        task.append(await listening(address, secret, settled))
        ready.set()
        with suppress(asyncio.CancelledError):
            await task[0]

    thread = threading.Thread(target=asyncio.run, args=(listen(),), daemon=True)
    thread.start()
    assert ready.wait(10 * busy())
    yield address
    assert not task[0].done()
    task[0].get_loop().call_soon_threadsafe(task[0].cancel)
    thread.join(10 * busy())
