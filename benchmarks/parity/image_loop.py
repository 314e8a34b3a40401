"""The plain training loop in which the other libraries classify images. It shares no code with the recipes' loop."""

from collections.abc import Iterator

import torch
from torch import nn
from torch.optim import Optimizer

from benchmarks.parity.runs import Run
from benchmarks.parity.tasks import SGD, Images


def sgd(model: nn.Module) -> Optimizer:
    """Return the paper's inner optimizer, whose learning rate :func:`updates` sets."""
    return torch.optim.SGD(model.parameters(), **SGD)


def updates(rank: int, run: Run[Images], model: nn.Module, optimizer: Optimizer) -> Iterator[None]:
    """Train on the batches of our run, and yield after each optimizer step."""
    recorder = run.recorder(rank)
    for step, (images, labels) in enumerate(torch.load(run.batches(rank))):
        recorder.before_update(model.parameters())
        optimizer.param_groups[0]["lr"] = run.task.learning_rate(step)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
        yield
