"""Fits that must stay in step: with a straggler, collectives of the module, skipped steps, clocks, a signal or NaN."""

import random
import signal
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint, Timer

from lightning_slowmo import PRESETS, SlowMoStrategy, Workers
from lightning_slowmo.runtime.schedules import shortest
from tests.harness import WorkerFailed, busy, run_trainers
from tests.strategies.models import TAKE_ADAM, Regression, data, numbers, trainer

BATCHES, EPOCHS, PERIOD = 14, 3, 10

COLLECTIVES = "sync_dist before the step", "sync_dist after the step", "all_reduce", "new_group"
ENDINGS = "finishes", "SIGTERM", "diverges"


@dataclass(frozen=True)
class Disturbance:
    """What happens in a fit. Batches are counted over all epochs."""

    preset: str
    size: int = 2
    straggler: int = 0
    batch: int = 11  # in which the straggler stalls, and right after that the ending comes and the clock expires
    ending: str = "finishes"
    victim: int = 0  # of the ending
    clock: bool = False  # whether a Timer expires, which min_epochs keeps overdue
    collectives: tuple[tuple[int, str], ...] = ()  # batch and kind
    skips: tuple[tuple[int, int], ...] = ()  # batch and rank

    @classmethod
    def drawn(cls, draw: random.Random, preset: str) -> Disturbance:
        size, batch, ending = draw.randint(2, 3), draw.randint(PERIOD + 1, 2 * PERIOD), draw.choice(ENDINGS)
        batches = {*draw.sample(range(EPOCHS * BATCHES), draw.choice([1, 4, 12])), batch + draw.randint(1, 4)}
        collectives = tuple((each, draw.choice(COLLECTIVES)) for each in sorted(batches))
        skips = tuple((draw.randint(1, batch - 1), draw.randrange(size)) for _ in range(draw.randint(0, 3)))
        straggler, victim = draw.randrange(size), draw.randrange(size)
        return cls(preset, size, straggler, batch, ending, victim, draw.random() < 0.5, collectives, skips)


class Clock(Timer):
    """Expires when the module says so, and counts how often it is then asked."""

    def __init__(self) -> None:
        super().__init__(timedelta(hours=1), verbose=False)
        self.served = 0

    def expire(self) -> None:
        self.load_state_dict({"time_elapsed": {"train": 3600}})

    def on_train_batch_end(self, *args: Any) -> None:
        self.served += self.time_remaining() <= 0
        super().on_train_batch_end(*args)


class Disturbed(Regression):
    """Skips the steps with a non-finite gradient. ``constant`` stays 1, unless a sync brings zeros or NaN."""

    def __init__(self, plan: Disturbance, clock: Clock) -> None:
        super().__init__(lr=0.02, adam=plan.preset in TAKE_ADAM)
        self.hparams.pop("plan", None), self.hparams.pop("clock", None)
        self.plan, self.clock, self.automatic_optimization = plan, clock, False
        self.constant = torch.nn.Parameter(torch.ones(2))

    @property
    def batch(self) -> int:
        return self.trainer.fit_loop.epoch_loop.total_batch_idx

    def has(self, collective: str) -> bool:
        return (self.batch, collective) in self.plan.collectives

    def training_step(self, batch: Any, _: int) -> None:
        plan, optimizer = self.plan, self.optimizers()
        if self.batch == plan.batch:
            self.disturb()
        loss = self.loss(batch) + 0 * self.constant.sum()
        if self.has("sync_dist before the step"):
            self.log("before", loss, sync_dist=True)
        optimizer.zero_grad()
        self.manual_backward(loss * (torch.inf if (self.batch, self.global_rank) in plan.skips else 1))
        if all(p.grad.isfinite().all() for p in self.parameters()):
            if (self.batch, self.global_rank, plan.ending) == (plan.batch, plan.victim, "diverges"):
                self.constant.grad.fill_(torch.nan)
            optimizer.step()
        if self.has("sync_dist after the step"):
            self.log("after", loss, sync_dist=True)

    def disturb(self) -> None:
        if self.global_rank == self.plan.straggler:
            time.sleep(1)
        if self.plan.clock:
            self.clock.expire()
        if (self.global_rank, self.plan.ending) == (self.plan.victim, "SIGTERM"):
            signal.raise_signal(signal.SIGTERM)

    def on_train_batch_end(self, *_: Any) -> None:
        if self.has("all_reduce"):
            dist.all_reduce(torch.ones(1))
        elif self.has("new_group"):
            dist.barrier(dist.new_group(backend="gloo"))


def fit(rank: int, plan: Disturbance, folder: str, timeout: float) -> dict[str, Any]:
    Workers.poll_seconds, algorithm = 0.1, PRESETS[plan.preset]
    if shortest(getattr(algorithm, "sync_every", 1)) > 1:
        algorithm = replace(algorithm, sync_every=PERIOD)
    module = Disturbed(plan, clock := Clock())
    options = {"max_epochs": EPOCHS, "min_epochs": EPOCHS, "enable_checkpointing": True}
    options["callbacks"] = [clock, ModelCheckpoint(folder), OnExceptionCheckpoint(folder)]
    fitting, error = trainer(plan.size, SlowMoStrategy(algorithm, timeout=timeout), **options), None
    try:
        fitting.fit(module, data(rank, 4 * BATCHES))
    except BaseException as raised:  # SIGTERM is no Exception
        error = f"{type(raised).__name__}: {raised}"
    found = {"error": error, "batch": module.batch, "global_step": fitting.global_step, "served": clock.served}
    return found | {"model": None if error else numbers(module)}


def end_alike(plan: Disturbance, first: dict[str, Any], other: dict[str, Any]) -> bool:
    """Return whether two ranks have ended in the same way, and at the same step.

    Each rank counts its own steps, so in a fit that is interrupted, each skip may have shifted them by one.
    """
    shift = 0 if plan.ending == "finishes" else max(Counter(rank for _, rank in {*plan.skips}).values(), default=0)
    counts = "batch", "global_step"
    return all(abs(first[key] - other[key]) <= shift if key in counts else first[key] == other[key] for key in first)


def play(plan: Disturbance) -> list[str]:
    """Return what did not hold."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            first, *others = run_trainers(plan.size, fit, plan, folder, 20 * busy(), limit=90)
        except WorkerFailed as hang:
            return [str(hang)]
        file = Path(folder, "on_exception.ckpt")
        saved = torch.load(file, weights_only=False) if file.exists() else None
    differing = [other for other in others if not end_alike(plan, first, other)]
    found = [f"the ranks ended differently: {first} and {other}" for other in differing]
    expected = {"finishes": "None", "SIGTERM": "SIGTERMException", "diverges": "have become NaN"}[plan.ending]
    if expected not in str(first["error"]):
        found.append(f"rank 0 ended with {first['error']}")
    if first["served"] > 1 or (plan.clock and plan.ending == "finishes" and not first["served"]):
        found.append(f"an expired clock was served {first['served']} times")
    if plan.ending == "SIGTERM" and not (saved and saved["slowmo"].get("workers") == plan.size):
        found.append("SIGTERM has left no checkpoint of all workers")
    if saved and not torch.allclose(saved["state_dict"]["constant"], torch.ones(2), atol=1e-3):
        found.append(f"the exception's checkpoint has {saved['state_dict']['constant']} for a parameter of 1")
    if plan.ending == "diverges" and plan.victim and plan.preset in GOSSIP and not saved:
        found.append("the healthy rank 0 has written no checkpoint")
    return found


GOSSIP = [name for name in PRESETS if name.endswith(("sgp", "dpsgd", "gossip", "noloco"))]
GOSSIP += ["choco_sgd", "sparq_sgd", "squarm_sgd"]
"""Every other draw takes one of these presets."""
