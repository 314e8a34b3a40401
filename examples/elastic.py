"""Fault-tolerant elastic training: during a minute or two on this machine, workers are killed, suspended and added.

Plots every worker's loss over time, with these events, to elastic.png.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"  # the workers share this machine: one thread each

import lightning as L
import torch
from matplotlib.figure import Figure
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_slowmo import Elastic, SlowMo, SlowMoStrategy

PORT = "29471"


class Digits(L.LightningModule):
    """An ordinary LightningModule that logs its loss to a file."""

    def __init__(self, file):
        super().__init__()
        self.net = nn.Sequential(
            *(nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.Conv2d(32, 64, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
            *(nn.Flatten(), nn.Linear(64 * 4 * 4, 10)),
        )
        self.file = file

    def training_step(self, batch, _):
        images, digits = batch
        loss = nn.functional.cross_entropy(self.net(images), digits)
        print(time.time(), loss.item(), file=self.file, flush=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.001)


def train(name):
    """Train as one worker, until this process is killed."""
    images, digits = load_digits(return_X_y=True)
    data = TensorDataset(torch.tensor(images, dtype=torch.float32).view(-1, 1, 8, 8) / 16, torch.tensor(digits))
    strategy = SlowMoStrategy(SlowMo(sync_every=20), elastic=Elastic(f"localhost:{PORT}", grace=2))
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
    trainer = L.Trainer(
        accelerator="cpu", devices=1, strategy=strategy, max_epochs=-1, enable_checkpointing=False, **quiet
    )
    with open(f"{name}.txt", "w") as file:
        trainer.fit(Digits(file), DataLoader(data, 32, shuffle=True))


def wait_for(name, steps=1):
    """Wait until a worker has logged this many steps."""
    log, limit = Path(f"{name}.txt"), time.time() + 300
    while not log.exists() or log.read_text().count("\n") < steps:
        assert time.time() < limit, f"{name} has not reached step {steps}."
        time.sleep(0.1)


def main():
    """Run the scenario and plot it."""
    processes, events = {}, []

    def start(name):
        Path(f"{name}.txt").unlink(missing_ok=True)
        processes[name] = subprocess.Popen([sys.executable, __file__, name])

    def after(seconds, event):
        time.sleep(seconds)
        events.append((time.time(), event))
        print(event, flush=True)

    command = [
        sys.executable,
        "-c",
        "from lightning_slowmo.elastic.rendezvous import main; main()",
        PORT,
        "--bind",
        "127.0.0.1",
    ]
    rendezvous = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        for name in ("A", "B", "C"):
            start(name)
        for name in ("A", "B", "C"):
            wait_for(name)
        after(10, "A is killed")
        processes["A"].kill()
        after(5, "D is started")
        start("D")
        wait_for("D")
        after(0, "D joins")
        after(10, "B is suspended")
        processes["B"].send_signal(signal.SIGSTOP)
        after(6, "B resumes")
        processes["B"].send_signal(signal.SIGCONT)
        after(10, "the rendezvous is killed")
        rendezvous.kill()
        after(5, "the rendezvous restarts")
        rendezvous = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        time.sleep(10)
        wait_for("C", steps=4000)  # a slow machine needs longer to learn the digits
    finally:
        for process in (rendezvous, *processes.values()):
            process.kill()
    draw(list(processes), events)


def draw(names, events):
    """Plot each worker's loss, averaged over half seconds."""
    figure = Figure(figsize=(10, 4.5), layout="constrained")
    axes = figure.subplots()
    rows = {
        name: [list(map(float, line.split())) for line in Path(f"{name}.txt").read_text().splitlines()[:-1]]
        for name in names
    }
    start = min(row[0][0] for row in rows.values())
    for name, row in rows.items():
        bins = {}
        for now, loss in row:
            bins.setdefault(int(2 * (now - start)), []).append(loss)
        times = range(min(bins), max(bins) + 1)  # empty bins become gaps in the line
        losses = [sum(bins[t]) / len(bins[t]) if t in bins else float("nan") for t in times]
        axes.plot([t / 2 + 0.25 for t in times], losses, label=f"worker {name}", linewidth=1.5, zorder=-ord(name))
    axes.set(xlabel="seconds", ylabel="training loss", xlim=(0, None), ylim=(0, 3.3))
    for now, event in events:
        axes.axvline(now - start, color="gray", linewidth=0.8, linestyle=":")
        axes.annotate(event, (now - start, 0.98), xycoords=("data", "axes fraction"), rotation=90, va="top", ha="right")
    axes.legend(loc="lower left")
    figure.savefig("elastic.png", dpi=150)
    print("elastic.png shows the loss of every worker.")


if __name__ == "__main__":
    if len(sys.argv) > 1:
        train(sys.argv[1])
    else:
        main()
