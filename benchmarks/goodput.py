"""How much of their work elastic workers keep while some are lost, frozen, cut off and come back.

    sudo .venv/bin/python -m benchmarks.goodput --workers 6 --every 20 --seconds 120

Each worker has a host of its own on this machine, behind a link of 100 Mbit/s. Events are drawn: a worker is killed and
started again, stands still for five seconds, or cannot reach one of the others for ten. A step is useful if it is in a
mean that all use. Steps last as long as they would on a GPU: the processes sleep. The first run has no events, and the
last column says how many steps the second one had beside it.

The line on fixed workers is computed from this run: each event stops all of them, for as long as a new worker needs to
start, and the steps since the last checkpoint are lost if one was killed.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import random
import signal
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.network import Network, Unavailable, check, enter
from benchmarks.processes import _context

KINDS = ("killed", "frozen", "cut off")
FROZEN, CUT = 5.0, 10.0
PORT = 29400


def serve(host: str) -> None:
    """Run a rendezvous."""
    import asyncio

    from lightning_slowmo.elastic.rendezvous import Rendezvous

    enter(host)
    with open(os.devnull, "w") as nothing:
        os.dup2(nothing.fileno(), 1)
    asyncio.run(Rendezvous().listen(PORT))


def train(host: str, address: str, file: str, options: dict[str, Any]) -> None:
    """Train until somebody ends this process, and write down how many steps each sync has made useful."""
    enter(host)
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    with open(f"{file}.said", "w") as said:  # gloo and stores have much to say of connections that are cut
        os.dup2(said.fileno(), 2)
    import torch

    from lightning_slowmo import Elastic, SlowMo, local_steps
    from lightning_slowmo.presets import configuration

    torch.set_num_threads(1)
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    width = int((options["megabytes"] * 1e6 / 8) ** 0.5)
    model = torch.nn.Sequential(torch.nn.Linear(width, width), torch.nn.Tanh(), torch.nn.Linear(width, width))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    name = options["algorithm"]
    algorithm = SlowMo(sync_every=options["sync_every"]) if name == "slowmo" else configuration(name)
    elastic, began = Elastic(address, grace=options["grace"]), time.monotonic()
    with local_steps(model, optimizer, algorithm, elastic) as steps, open(file, "a") as log:
        point, since, inputs = "", 0, torch.randn(1, width)
        while True:
            model(inputs).square().mean().backward()
            time.sleep(options["step"])
            since += 1
            optimizer.step()
            optimizer.zero_grad()
            if steps.engine.membership.sync_id != point:
                there = steps.engine.membership.name in steps.engine.membership.names  # else it has just joined
                point = steps.engine.membership.sync_id
                print(
                    json.dumps([time.monotonic(), since if there else 0, time.monotonic() - began]),
                    file=log,
                    flush=True,
                )
                since = 0


def play(events: bool, given: argparse.Namespace) -> dict[str, float]:
    """Let workers train for some time; return useful steps, how long a new worker needs, and the time of each kind."""
    kinds: list[str] = []
    draw, happened, back = random.Random(given.seed), list[str](), list[tuple[float, Any]]()
    with Network(hosts=given.workers + 1, rate=given.rate * 1e6) as network, tempfile.TemporaryDirectory() as folder:
        address = f"{network.address(given.workers)}:{PORT}"
        server = _context.Process(target=serve, args=(network.name(given.workers),), daemon=True)
        server.start()
        workers: dict[int, Any] = {}

        def start(number: int) -> None:
            file = f"{folder}/{number}-{time.monotonic()}"
            process = _context.Process(
                target=train, args=(network.name(number), address, file, vars(given)), daemon=True
            )
            process.start()
            workers[number] = process

        def link(number: int, other: int, isolated: str) -> None:
            for port in (number, other):
                os.system(f"ip -n {network.tag}-switch link set dev port{port} type bridge_slave isolated {isolated}")

        try:
            for number in range(given.workers):
                start(number)
            time.sleep(given.warm_up)
            begin = time.monotonic()
            while (now := time.monotonic()) < begin + given.seconds:
                for each in [each for each in back if each[0] < now]:
                    back.remove(each)
                    each[1]()
                if events and now > begin + given.every * (len(happened) + 0.5):
                    kinds = kinds or draw.sample(KINDS, len(KINDS))  # all of them equally often
                    kind, number, other = kinds.pop(), *draw.sample(range(given.workers), 2)
                    happened.append(kind)
                    if kind == "killed":
                        workers[number].kill()
                        start(number)
                    elif kind == "frozen":
                        process = workers[number].pid
                        os.kill(process, signal.SIGSTOP)
                        back.append((now + FROZEN, lambda process=process: os.kill(process, signal.SIGCONT)))
                    else:
                        link(number, other, "on")
                        back.append((now + CUT, lambda pair=(number, other): link(*pair, "off")))
                time.sleep(0.1)
            end = time.monotonic()
        finally:
            for process in (*workers.values(), server):
                process.kill()
                process.join()
        logs = [[json.loads(line) for line in file.read_text().splitlines()] for file in Path(folder).glob("*[0-9]")]
    useful = sum(steps for log in logs for when, steps, _ in log if begin < when < end)
    returned = [log[0][2] for log in logs if log and log[0][0] > begin]
    print(f"{useful / (end - begin):6.1f} useful steps in a second; {', '.join(happened) or 'no events'}", flush=True)
    return {"useful": useful, "restart": max(returned, default=0.0), **{kind: happened.count(kind) for kind in KINDS}}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=6)
    parser.add_argument("--every", type=float, default=20, help="seconds between two events")
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--rate", type=float, default=100, help="of each link, in Mbit/s")
    parser.add_argument("--megabytes", type=float, default=2, help="size of the model")
    parser.add_argument("--step", type=float, default=0.1, help="seconds of a step")
    parser.add_argument("--sync-every", type=int, default=24)
    parser.add_argument("--algorithm", default="slowmo", help="or lean")
    parser.add_argument("--grace", type=float, default=1)
    parser.add_argument("--checkpoint-every", type=float, default=10, help="seconds, for the line on fixed workers")
    parser.add_argument("--warm-up", type=float, default=15)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    try:
        check()
    except Unavailable as error:  # `make faults` goes on without it
        parser.exit(0, f"Left out: {error}\n")
    quiet, eventful = (play(events, given) for events in (False, True))
    print(f"elastic workers: {100 * eventful['useful'] / quiet['useful']:.0f} % of the undisturbed steps")
    lost = eventful["killed"] * (eventful["restart"] + given.checkpoint_every / 2)
    lost += eventful["frozen"] * FROZEN + eventful["cut off"] * CUT
    share = 100 * max(0.0, 1 - lost / given.seconds)
    print(f"fixed workers, computed: {share:.0f} %; a new worker trained after {eventful['restart']:.1f} s")


if __name__ == "__main__":
    main()
