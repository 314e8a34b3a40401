"""Measure how the cost of an elastic sync scales with the number of workers, on one machine with a small model.

    python -m benchmarks.elastic.elastic_sync --workers 4,8,16,32,60

Each worker is a training process; 60 of them need 6 GB of memory. They share few cores, so the times are CPU times.
Messages and bytes are the rendezvous server's traffic per sync in both directions; memory is the server's peak.
"""

import argparse
import logging
import subprocess
import sysconfig
import time
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.hosts.processes import free_port, run_trainers

WARMUP = 3
"""Number of initial syncs that are not measured, because the workers are still connecting to each other."""


class Counted:
    """A socket wrapper that counts the lines and bytes sent and received."""

    def __init__(self, inner: Any) -> None:
        self.inner, self.lines, self.bytes = inner, 0, 0

    def count(self, data: bytes) -> bytes:
        self.lines += data.count(b"\n")
        self.bytes += len(data)
        return data

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def sendall(self, data: bytes) -> None:
        self.inner.sendall(self.count(data))

    def recv(self, size: int) -> bytes:
        return self.count(self.inner.recv(size))


def worked(process: int) -> float:
    """Return the CPU time of a single-threaded process, in seconds."""
    return int(Path(f"/proc/{process}/schedstat").read_text().split()[0]) / 1e9


def peak(process: int) -> int:
    """Return the peak resident memory of a process, in bytes."""
    return 1024 * int(Path(f"/proc/{process}/status").read_text().partition("VmHWM:")[2].split()[0])


def train(rank: int, port: int, server: int, workers: int, syncs: int) -> Any:
    """Run one worker; return its CPU seconds, the server's CPU seconds, and the messages and bytes between them."""
    import torch

    from lightning_slowmo import Elastic, SlowMo, local_steps

    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    model = torch.nn.Linear(64, 64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    elastic = Elastic(f"127.0.0.1:{port}", min_workers=workers, grace=600)
    with local_steps(model, optimizer, SlowMo(sync_every=10), elastic) as steps:
        model(torch.randn(4, 64))  # waits for the others
        client = steps.engine.membership.connection.client
        traffic = client.socket = Counted(client.socket)
        point, seconds = steps.engine.membership.sync_id, 0.0
        costs: list[tuple[float, ...]] = []
        while len(costs) < WARMUP + syncs:
            model(torch.randn(4, 64)).square().mean().backward()
            start = time.process_time()
            optimizer.step()
            optimizer.zero_grad()
            if steps.engine.membership.sync_id != point:
                point = steps.engine.membership.sync_id
                seconds += time.process_time() - start
                costs.append((seconds, worked(server), traffic.lines, traffic.bytes))
        return np.subtract(costs[-1], costs[WARMUP - 1])


def measure(workers: int, syncs: int) -> tuple[float, ...]:
    """Return per sync the CPU seconds of a worker and of the server, messages and bytes; and the server's memory."""
    port, alone = free_port(), {"WORLD_SIZE": "1"}
    command = [str(Path(sysconfig.get_path("scripts"), "slowmo-rendezvous")), str(port), "--bind", "127.0.0.1"]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        costs = run_trainers(workers, train, port, server.pid, workers, syncs, environment=alone, limit=600)
        memory = peak(server.pid)
    finally:
        server.kill()
        server.wait()
    own, rendezvous, messages, traffic = np.sum(costs, axis=0) / syncs
    return own / workers, rendezvous / workers, messages, traffic, memory


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", default="4,8,16,32,60", help="comma-separated worker counts to measure")
    parser.add_argument("--syncs", type=int, default=10, help="number of syncs to average over")
    given = parser.parse_args()
    print("workers  worker CPU, ms    rendezvous CPU, ms  messages      kB  memory, MB")
    for workers in map(int, given.workers.split(",")):
        own, rendezvous, messages, traffic, memory = measure(workers, given.syncs)
        figures = f"{1e3 * own:16.1f}{1e3 * rendezvous:22.1f}{messages:10.0f}{traffic / 1e3:8.1f}{memory / 1e6:12.1f}"
        print(f"{workers:7}{figures}", flush=True)


if __name__ == "__main__":
    main()
