"""Fast simulation of many workers on one core: one batched backward pass, and one engine per worker.

Each parameter is stacked over the workers in one tensor, of which a worker's parameter is a view. Batched matrix
products therefore compute all workers' gradients with little overhead. The package's real algorithms run on
``Workers.simulated``.
"""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from benchmarks.accuracy.problems import Problem
from lightning_slowmo import Algorithm, Engine, Lean, Workers, together

Inner = Callable[[Sequence[nn.Parameter], float], list[Optimizer]]
"""Creates a worker's inner optimizers from its parameters and a peak learning rate."""


@dataclass(frozen=True)
class Training:
    """The training settings shared by all rows of a table.

    Attributes:
        workers: number of workers.
        batch: batch size per worker.
        steps: number of optimizer steps.
        warmup: number of learning-rate warm-up steps, which a cosine decay to 0 follows.
        sorted_shards: above 1, the examples are sorted by class and cut into this many shards, which contribute equally
            to each step. With as many workers, each trains on one shard.
        spike_every: above 0, the steps between two spikes. In a spike, worker 0's gradient is a million times too
            large, and all workers skip the update after their all-reduce.
    """

    workers: int = 8
    batch: int = 8
    steps: int = 240
    warmup: int = 12
    sorted_shards: int = 1
    spike_every: int = 0

    def has_spike(self, step: int) -> bool:
        """Return whether a step has a spike. The first is after half of a period."""
        return self.spike_every > 0 and step % self.spike_every == self.spike_every // 2


class Outcome(NamedTuple):
    """The result of a run.

    Attributes:
        rating: the averaged model's metric.
        mb: the MB (10^6 bytes) sent per worker.
        drifts: worker 0's ``sync/drift`` at each sync that has one; in a diverged run, up to its end.
        exact_rating: for ``lean``, which ends in 8 bits, the metric of the workers' exact mean.
    """

    rating: float
    mb: float
    drifts: Sequence[float] = ()
    exact_rating: float | None = None


def rate_at(step: int, steps: int, warmup: int) -> float:
    """Return the learning-rate multiplier at a step: linear warm-up, then cosine decay."""
    if step < warmup:
        return (step + 1) / (warmup + 1)
    return 0.5 * (1 + math.cos(math.pi * (step - warmup) / (steps - warmup)))


def embedding_layers(model: Sequence[nn.Parameter], tables: Collection[int]) -> nn.Module:
    """Return a module in which an engine finds the parameters with the indices ``tables`` as embedding tables."""
    layers = nn.ModuleList(nn.Embedding(0, 0) if index in tables else nn.Module() for index in range(len(model)))
    for layer, parameter in zip(layers, model, strict=True):
        layer.weight = parameter
    return layers


def train(
    problem: Problem,
    training: Training,
    algorithm: Algorithm,
    inner: Inner,
    rate: float,
    seed: int,
    held_out: bool,
) -> Outcome:
    """Train, and evaluate the final averaged model.

    Args:
        problem: the data and model.
        training: worker count, batch size and schedule.
        algorithm: the algorithm's configuration.
        inner: creates the inner optimizers.
        rate: peak learning rate of the first optimizer; the others' rates are proportional to it.
        seed: seed of the initial weights and the sample order.
        held_out: whether to evaluate on held-out training data instead of the test data.

    Returns:
        The outcome, whose metric is NaN if the run diverged.
    """
    learn, rating = problem.data(held_out)
    count = len(learn[0])
    order = torch.randperm(count, generator=torch.Generator().manual_seed(1000 + seed))
    if training.sorted_shards > 1:
        order = order[learn[1][order].argsort(stable=True)]
    shards = order[: count - count % training.sorted_shards].view(training.sorted_shards, -1)
    stacked = [value.repeat(training.workers, *[1] * value.dim()).requires_grad_() for value in problem.initial(seed)]
    models = [[nn.Parameter(value.detach()[i]) for value in stacked] for i in range(training.workers)]
    optimizers = [inner(model, rate) for model in models]
    peaks = [group["lr"] for optimizer in optimizers[0] for group in optimizer.param_groups]
    modules = [embedding_layers(model, getattr(problem, "tables", ())) for model in models]
    workers = Workers.simulated(training.workers)
    engines = together(workers, lambda own: Engine(algorithm, optimizers[own.rank], own, modules[own.rank]))
    steps, warmup = training.steps, training.warmup
    of_shard = training.workers * training.batch // len(shards)
    for engine in engines:
        engine._set_steps_left(steps)  # as a Trainer does; APMSqueeze's warm-up depends on it

    def turn(own: Workers) -> None:
        engine, mine = engines[own.rank], optimizers[own.rank]
        engine.after_backward()
        if training.has_spike(step):
            return
        for index, optimizer in enumerate(mine):
            optimizer.step()
            report = engine.after_step(index)
            if own.rank == 0 and report and 0 < report.drift < math.inf:
                drifts.append(report.drift)

    drifts: list[float] = []
    sent = [own.sent for own in workers]
    for step in range(steps):
        chosen = shards[:, torch.arange(step * of_shard, (step + 1) * of_shard) % shards.shape[1]].flatten()
        examples = tuple(each[chosen].view(training.workers, -1, *each.shape[1:]) for each in learn)
        loss = problem.loss(stacked, examples)
        gradients = [each.contiguous() for each in torch.autograd.grad(loss, stacked)]  # fused optimizers assume it
        if not math.isfinite(loss.item()):
            return Outcome(float("nan"), 0.0, drifts)
        if training.has_spike(step):
            for gradient in gradients:
                gradient[0] *= 1e6
        share = rate_at(step, steps, warmup)
        for rank in range(training.workers):
            for parameter, gradient in zip(models[rank], gradients, strict=True):
                parameter.grad = gradient[rank]
            groups = [group for optimizer in optimizers[rank] for group in optimizer.param_groups]
            for group, peak in zip(groups, peaks, strict=True):
                group["lr"] = peak * share
        together(workers, turn)
    sent = [own.sent - before for own, before in zip(workers, sent, strict=True)]
    exact_mean = [value.detach().mean(0) for value in stacked]
    together(workers, lambda own: engines[own.rank].finish())
    if not all(value.isfinite().all() for value in models[0]):
        return Outcome(float("nan"), 0.0, drifts)
    with torch.no_grad():
        exact_rating = problem.rating(exact_mean, rating) if isinstance(algorithm, Lean) else None
        return Outcome(problem.rating(models[0], rating), sum(sent) / training.workers / 1e6, drifts, exact_rating)
