"""The servers and workers that :mod:`benchmarks.elastic.goodput` compares: ours, and torchft's."""

import asyncio
import json
import os
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from threading import Event
from typing import Any

from benchmarks.hosts.network import enter
from benchmarks.hosts.torchft_peer import PORT, start_lighthouse, start_manager


def redirect_output(path: str) -> None:
    """Send this process's output to a file: gloo and the stores log every lost connection at length."""
    with open(path, "w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)


SECRET = "of the benchmark"  # its hosts are network namespaces that nothing else can reach


def serve(contender: str, namespace: str, address: str, options: Namespace) -> None:
    """Run our rendezvous or torchft's lighthouse until the process is killed."""
    enter(namespace)
    redirect_output(os.devnull)
    if contender == "torchft":
        _server = start_lighthouse(address, 1, options.grace)
        Event().wait()
    else:
        from lightning_slowmo.elastic.rendezvous import Rendezvous

        asyncio.run(Rendezvous(SECRET).listen(PORT, address))


def train(contender: str, namespace: str, address: str, server: str, file: str, options: Namespace) -> None:
    """Train until the process is killed. After each sync, log the times of the steps that it made useful."""
    enter(namespace)
    redirect_output(f"{file}.log")
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    import torch

    if contender == "torchft":
        import torchft  # noqa: F401  (imports do not count as restart time)
    torch.set_num_threads(1)
    width, started, steps = int((options.megabytes * 1e6 / 8) ** 0.5), time.monotonic(), list[float]()
    model = torch.nn.Sequential(torch.nn.Linear(width, width), torch.nn.Tanh(), torch.nn.Linear(width, width))
    optimizer, inputs = torch.optim.SGD(model.parameters(), lr=0.001), torch.randn(1, width)

    def step() -> None:
        model(inputs).square().mean().backward()
        time.sleep(options.step)
        steps.append(time.monotonic())
        optimizer.step()
        optimizer.zero_grad()

    syncs = torchft_syncs if contender == "torchft" else our_syncs
    with open(f"{file}.jsonl", "w") as log:
        for useful in syncs(model, optimizer, step, address, server, options):
            entry = {"started": started, "time": time.monotonic(), "steps": steps if useful else []}
            print(json.dumps(entry), file=log, flush=True)
            steps.clear()


def our_syncs(
    model: Any, optimizer: Any, step: Callable[[], None], _: str, server: str, options: Namespace
) -> Iterator[bool]:
    """Train with lightning-slowmo; after each sync, yield whether this worker's steps are part of it."""
    from lightning_slowmo import Elastic, local_steps

    period = {} if options.algorithm.startswith("lean") else {"sync_every": options.sync_every}
    elastic = Elastic(server, grace=options.grace, secret=SECRET)
    with local_steps(model, optimizer, options.algorithm, elastic, **period) as loop:
        loop.engine.before_batch()  # joins the run
        membership = loop.engine.membership
        while True:
            last = membership.sync_id
            while membership.sync_id == last:
                step()
            yield membership.name in membership.names  # otherwise it has loaded a peer's state


def torchft_syncs(
    model: Any, optimizer: Any, step: Callable[[], None], address: str, server: str, options: Namespace
) -> Iterator[bool]:
    """Train with torchft's DiLoCo; after each sync, yield whether this worker's steps are part of it."""
    import torch
    from torchft.local_sgd import DiLoCo

    healed = Event()
    manager = start_manager(model, optimizer, address, server, options.torchft_timeout, healed.set)
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    with DiLoCo(manager, [model], optimizer, outer, options.sync_every, pin_memory=False, use_bucketization=True):
        while True:
            committed = manager.current_step()
            healed.clear()
            for _ in range(options.sync_every):
                step()
            yield manager.current_step() > committed and not healed.is_set()  # a failed sync discards the steps
