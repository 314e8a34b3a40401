"""The rendezvous server and the workers of :mod:`benchmarks.elastic.goodput`."""

import asyncio
import json
import os
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from typing import Any

from benchmarks.hosts.network import enter

PORT = 29400
SECRET = "of the benchmark"  # its hosts are network namespaces that nothing else can reach


def redirect_output(path: str) -> None:
    """Send this process's output to a file: gloo and the stores log every lost connection at length."""
    with open(path, "w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)


def serve(namespace: str, address: str) -> None:
    """Run the rendezvous until the process is killed."""
    enter(namespace)
    redirect_output(os.devnull)
    from lightning_slowmo.elastic.rendezvous import Rendezvous

    asyncio.run(Rendezvous(SECRET).listen(PORT, address))


def train(namespace: str, server: str, file: str, options: Namespace) -> None:
    """Train until the process is killed. After each sync, log the times of the steps that it made useful."""
    enter(namespace)
    redirect_output(f"{file}.log")
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    import torch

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

    with open(f"{file}.jsonl", "w") as log:
        for useful in syncs(model, optimizer, step, server, options):
            entry = {"started": started, "time": time.monotonic(), "steps": steps if useful else []}
            print(json.dumps(entry), file=log, flush=True)
            steps.clear()


def syncs(model: Any, optimizer: Any, step: Callable[[], None], server: str, options: Namespace) -> Iterator[bool]:
    """Train, and after each sync yield whether this worker's steps are part of it."""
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
