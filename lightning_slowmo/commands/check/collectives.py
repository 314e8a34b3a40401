"""Stage 2: the ranks connect, known patterns pass through each kind of collective, and the links are measured."""

import os
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_slowmo.commands.check.job import Job
from lightning_slowmo.commands.check.monitor import TRAINING_PATIENCE, Monitor
from lightning_slowmo.commands.link import measure_link
from lightning_slowmo.communication.scheduling import LANES
from lightning_slowmo.communication.workers import Workers

LENGTH = 20_011
"""The elements of a message, which is too long for the path of small messages, and does not divide evenly."""

FULL_LENGTH_UP_TO = 8
"""The number of workers above which the messages shrink, so that a worker's bytes do not grow with that number."""

ADVICE = {
    "gloo": "open the ephemeral TCP ports between all nodes, and name their interface in GLOO_SOCKET_IFNAME.",
    "nccl": "rerun with NCCL_DEBUG=INFO. Then try NCCL_SOCKET_IFNAME, NCCL_P2P_DISABLE=1 or NCCL_IB_DISABLE=1.",
}
"""What to try if a backend fails."""

Launch = Callable[[], Callable[[], Tensor]]


def check_collectives(monitor: Monitor, processes_per_worker: int | Literal["all"]) -> Workers:
    """Collective: create the workers as a strategy does, check each of their paths, and return them."""
    job = monitor.job
    monitor.begin_stage("collectives", "known patterns through each kind, and the speed of the links")
    workers = connect(monitor, job, processes_per_worker)
    paths = [("blocking collectives", job.backend, workers, False), ("background transfers", "gloo", workers, True)]
    if workers.node:
        within = Workers(workers.node, timeout=workers.timeout)
        within.over_nccl = workers.over_nccl
        paths.append(("collectives within a worker", job.backend, within, False))
    for path, backend, members, background in paths:
        with monitor.step(f"{path} over {backend}", ADVICE[backend]):
            for round in range(LANES if background else 1):
                for name, launch, expected in patterns(members, job.device, round):
                    with members.in_background(background):  # the lanes take turns
                        wait = launch()
                    if wrong := count_wrong(wait(), expected):
                        monitor.fail(f"{wrong} of the {expected.numel()} values that {name} has delivered are wrong.")
        with monitor.step(f"the speed of {path} over {backend}", ADVICE[backend]):
            if members is not workers:
                monitor.say(f"  {path} over {backend}: right")
                continue
            bandwidth, latency = measure_link(workers, job.device, background)
            monitor.say(f"  {path} over {backend}: right; {bandwidth / 1e9:.3g} Gbit/s, latency {1e3 * latency:.3g} ms")
    return workers


def connect(monitor: Monitor, job: Job, processes_per_worker: int | Literal["all"], team: int | None = None) -> Workers:
    """Collective: create the default process group and the workers, of the whole job or of the team with an index."""
    environment = job.environment
    timeout = timedelta(seconds=2 * TRAINING_PATIENCE * monitor.timeout)  # the monitor is first
    with monitor.step(f"connecting over {job.backend}", ADVICE[job.backend]):
        address, port = environment.main_address, environment.main_port
        os.environ.update(MASTER_ADDR=address, MASTER_PORT=str(port))
        options: dict[str, Any] = {"device_id": job.device if job.backend == "nccl" else None}
        if team is not None:
            options["store"] = dist.PrefixStore(f"slowmo/team/{team}", dist.TCPStore(address, port, timeout=timeout))
        dist.init_process_group(job.backend, timeout=timeout, world_size=job.size, rank=job.rank, **options)
    with monitor.step("connecting the workers over gloo", ADVICE["gloo"]):
        return Workers.from_world(timeout, job.device, job.backend, processes_per_worker, environment.node_rank())


def patterns(workers: Workers, device: torch.device, round: int) -> Iterator[tuple[str, Launch, Tensor]]:
    """Yield for each kind of collective its name, a function that launches it, and its right result on the CPU."""
    rank, ranks = workers.rank, range(workers.size)
    length = min(LENGTH, LENGTH * FULL_LENGTH_UP_TO // workers.size)
    sizes = [length - other % length for other in ranks]

    def message(sender: int, receiver: int = 0) -> Tensor:
        """Return positive integers that depend on sender, receiver and round, and whose sums are exact."""
        return ((torch.arange(length) + 101 * sender + 11 * receiver + round) % 1021 + 1).float()

    def send() -> Callable[[], Tensor]:
        wait = workers.send(message(rank).to(device), [(rank + 1) % workers.size], [(rank - 1) % workers.size])
        return lambda: wait()[0]

    from_all = torch.stack([message(sender) for sender in ranks])
    yield "all-reduce", lambda: workers.mean(message(rank).to(device)), from_all.double().mean(0)
    yield "broadcast", lambda: workers.broadcast(message(rank).to(device), ranks[-1]), from_all[-1]
    yield "all-gather", lambda: workers.all_gather(message(rank).to(device)), from_all
    yield "send and receive", send, from_all[rank - 1]
    to_all = torch.stack([message(rank, receiver) for receiver in ranks])
    to_me = torch.stack([message(sender, rank) for sender in ranks])
    yield "all-to-all", lambda: workers.all_to_all(to_all.to(device)), to_me
    uneven = torch.cat([row[:size] for row, size in zip(to_all, sizes, strict=True)])
    yield "the exchange to owners", lambda: workers.send_to_owners(uneven.to(device), sizes), to_me[:, : sizes[rank]]
    owned = [row[:size] for row, size in zip(from_all, sizes, strict=True)]
    yield "the gather from owners", lambda: workers.gather_from_owners(owned[rank].to(device), sizes), torch.cat(owned)


def count_wrong(found: Tensor, expected: Tensor) -> int:
    """Return the number of values that differ by more than the rounding of a mean's division."""
    return int((~torch.isclose(found.cpu().double(), expected.double(), rtol=1e-6, atol=0)).sum())
