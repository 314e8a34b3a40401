"""Workers that die, freeze, fail or diverge, drawn at random: the others end soon, and nothing wrong is saved.

Half of the draws are :mod:`~tests.strategies.disturbances` instead, in which the ranks must stay in step.
``make test-integration`` plays a few;
``python -m tests.strategies.test_trainer_faults --seed 1 --count 100`` plays more.
"""

import argparse
import os
import random
import signal
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch.callbacks import Callback, ModelCheckpoint

from lightning_slowmo import PRESETS, SimulatedStrategy, SlowMo, SlowMoStrategy, SyncError
from lightning_slowmo.runtime.schedules import shortest
from tests.harness import WorkerFailed, busy, run_trainers
from tests.strategies import disturbances
from tests.strategies.disturbances import GOSSIP, Disturbance
from tests.strategies.models import TAKE_ADAM, Regression, all_finite, data, numbers, trainer

SOON = 8.0
"""Seconds after their timeout within which the others must have ended."""

FAULTS = ("killed", "stopped", "raises", "NaN", "NaN, skipped")
PLACES = ("on_train_batch_end", "on_before_backward", "on_validation_batch_end", "on_save_checkpoint")


@dataclass(frozen=True)
class Scenario:
    """What happens: to which of how many workers, after how many steps, and in which hook."""

    preset: str
    size: int
    fault: str
    victim: int
    step: int
    place: str
    stalls: int | None = None  # the seed of the workers' random stalls
    epochs: int = 3
    timeout: float = 10.0  # seconds that workers wait for one another
    slowly: float = 1.0  # factor for all seconds, on a busy machine

    @classmethod
    def drawn(cls, seed: int, index: int) -> Scenario:
        draw = random.Random(f"{seed}/{index}")
        size = draw.randint(2, 4)
        preset, fault, victim = draw.choice(list(PRESETS)), draw.choice(FAULTS), draw.randrange(size)
        step, place = draw.randint(9, 20), draw.choice(PLACES)
        if fault.startswith("NaN") and place == "on_save_checkpoint":
            place = "on_train_batch_end"  # what a hook writes into a checkpoint is up to its author
        if index % 2:
            preset = draw.choice(GOSSIP)
        return cls(preset, size, fault, victim, step, place, draw.randrange(1000) if preset in GOSSIP else None)


class Stall(Callback):
    """Makes a tenth of the steps slow, so that gossiping workers are at different rounds."""

    def __init__(self, seed: int, rank: int) -> None:
        self.random = random.Random(f"{seed}/{rank}")

    def on_train_batch_start(self, *_: Any) -> None:
        if self.random.random() < 0.1:
            time.sleep(self.random.uniform(0, 0.6))


class Strike(Callback):
    """Lets the fault happen, and notes when. A gossiping worker can notice the fault before it reaches that step."""

    def __init__(self, scenario: Scenario, victims_time: Path | None = None) -> None:
        self.scenario, self.at, self.victims_time = scenario, 0.0, victims_time
        setattr(self, scenario.place, self.strike)

    def strike(self, trainer: Any, module: Any, *_: Any) -> None:
        scenario = self.scenario
        if self.at or trainer.global_step < scenario.step:
            return
        self.at = time.monotonic()  # the same clock in all processes
        if trainer.global_rank != scenario.victim:
            return
        if self.victims_time:
            self.victims_time.write_text(str(self.at))
        if scenario.fault == "raises":
            raise ValueError("on purpose")
        if scenario.fault.startswith("NaN"):
            with torch.no_grad():
                next(module.parameters()).fill_(float("nan"))
        else:
            os.kill(os.getpid(), signal.SIGKILL if scenario.fault == "killed" else signal.SIGSTOP)

    def seconds_since(self) -> float:
        if not self.at and not self.victims_time.exists():
            return float("inf")  # an error before the fault fails the test
        return time.monotonic() - (self.at or float(self.victims_time.read_text()))


def train(rank: int, scenario: Scenario, folder: str, resume: str | None = None) -> tuple[Any, str, float]:
    """Return the model or the error with which a rank ended, and the seconds from the fault to that."""
    algorithm = PRESETS[scenario.preset]
    if shortest(getattr(algorithm, "sync_every", 1)) > 4:
        algorithm = replace(algorithm, sync_every=4)
    strike = Strike(scenario, Path(folder, "time_of_the_fault"))
    strategy = SlowMoStrategy(
        algorithm,
        timeout=60 if resume else scenario.timeout * scenario.slowly,
        on_nonfinite="skip" if "skipped" in scenario.fault else "raise",
    )
    stalls = [] if scenario.stalls is None else [Stall(scenario.stalls, rank)]
    every = 7 if stalls else 3  # a checkpoint is a barrier
    saving = ModelCheckpoint(folder, "{step}", every_n_train_steps=every, save_top_k=-1, save_on_train_epoch_end=False)
    fitting = trainer(
        scenario.size,
        strategy,
        callbacks=[saving, *stalls] if resume else [saving, *stalls, strike],
        enable_checkpointing=True,
        max_epochs=scenario.epochs,
    )
    module = Regression(lr=0.02, adam=scenario.preset in TAKE_ADAM)
    try:
        fitting.fit(module, data(rank), data(rank, 8), ckpt_path=resume)
    except BaseException as error:
        return None, f"{type(error).__name__}: {error}", strike.seconds_since()
    return numbers(module), "", 0.0


def play(scenario: Scenario) -> list[str]:
    """Return what did not hold."""
    scenario = replace(scenario, slowly=busy())

    def end_the_stopped(processes: list) -> None:
        for rank, process in enumerate(processes):
            if rank != scenario.victim:
                process.join(40 * scenario.slowly)
        processes[scenario.victim].kill()

    meanwhile = {"meanwhile": end_the_stopped} if scenario.fault == "stopped" else {}
    with tempfile.TemporaryDirectory() as folder:
        try:
            ends = run_trainers(scenario.size, train, scenario, folder, expect_failure=True, limit=90, **meanwhile)
            newest = max(Path(folder).glob("step=*.ckpt"), key=lambda path: int(path.stem[5:]))
            resumed = run_trainers(scenario.size, train, scenario, folder, str(newest), limit=90)
        except WorkerFailed as hang:
            return [str(hang)]
    found = []
    ends = [end if isinstance(end, tuple) else (None, end, 0.0) for end in ends]
    others = [end for rank, end in enumerate(ends) if rank != scenario.victim]
    recovered = scenario.fault == "NaN, skipped" and not any(error for _, error, _ in ends)
    if recovered and (any(model != ends[0][0] for model, *_ in ends) or not all_finite(ends[0][0])):
        found.append("the workers ended with other models")
    for model, error, seconds in others if scenario.fault != "NaN, skipped" else ():
        if model is not None or "Error" not in error:
            found.append(f"a worker ended with {error or 'no error'}")
        if seconds > (scenario.timeout + SOON) * scenario.slowly:
            found.append(f"a worker ended after {seconds:.0f} s")
    if any(model != resumed[0][0] for model, *_ in resumed) or not resumed[0][0] or not all_finite(resumed[0][0]):
        found.append(f"{newest.name} does not go on: {[error for _, error, _ in resumed]}")
    return found


@pytest.mark.processes
@pytest.mark.parametrize("fault", FAULTS)
def test_a_failed_worker_ends_the_others_and_the_newest_checkpoint_resumes(fault):
    scenario = Scenario("slowmo", 3, fault, 1, 10, "on_train_batch_end", epochs=2)
    assert not play(replace(scenario, timeout=5.0) if fault == "stopped" else scenario)  # the others wait it out


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("fault", ["killed", "stopped"])
def test_gossiping_workers_end_soon_if_the_host_of_the_store_fails(fault):
    assert not play(Scenario("osgp", 4, fault, 0, 10, "on_train_batch_end", stalls=1))


@pytest.mark.slow
@pytest.mark.processes
def test_a_worker_ends_soon_if_the_host_of_the_store_freezes_while_it_saves():
    assert not play(Scenario("dpsgd", 2, "stopped", 0, 17, "on_save_checkpoint", stalls=200))


DISTURBANCES = {
    "a signal while the others are in the epoch's vote": Disturbance("slowmo", straggler=1, ending="SIGTERM", victim=1),
    "the same under gossip": Disturbance("noloco", straggler=1, ending="SIGTERM", victim=1),
    "skipped steps": Disturbance("sgp", skips=((7, 1),), collectives=((7, "sync_dist after the step"),)),
    "a call during new_group": Disturbance("noloco", clock=True, collectives=((12, "new_group"),)),
    "new_group after a skip": Disturbance("bmuf", skips=((2, 1),), collectives=((9, "new_group"),)),
    "a signal after a skip": Disturbance("slowmo", skips=((4, 1),), ending="SIGTERM"),
    "a peer diverges": Disturbance("noloco", straggler=1, batch=19, ending="diverges", victim=1),
    "rank 0 diverges": Disturbance("sgp", ending="diverges"),
}


@pytest.mark.processes
@pytest.mark.parametrize("name", DISTURBANCES)
def test_the_ranks_stay_in_step(name):
    assert not disturbances.play(DISTURBANCES[name])


def test_the_link_to_the_last_checkpoint_stays_if_an_exception_finds_the_weights_diverged(tmp_path):
    saving = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=4, save_last="link", save_on_exception=True)
    callbacks = [saving, Strike(Scenario("slowmo", 1, "NaN", 0, 5, "on_train_batch_end"))]
    fitting = trainer(1, SimulatedStrategy(SlowMo(sync_every=3), 2), callbacks=callbacks, enable_checkpointing=True)
    with pytest.warns(UserWarning, match="No checkpoint is written"), pytest.raises(SyncError, match="NaN"):
        fitting.fit(Regression(), data(0, 64))
    assert {file.resolve().name for file in tmp_path.glob("*.ckpt")} == {"step=4.ckpt"}


def poison(rank: int, on_nonfinite: str) -> tuple[Any, str]:
    strategy = SlowMoStrategy(SlowMo(sync_every=4), on_nonfinite=on_nonfinite)
    module = Regression()
    scenario = Scenario("slowmo", 2, "NaN", 1, 9, "on_train_batch_end")
    try:
        trainer(2, strategy, callbacks=Strike(scenario)).fit(module, data(rank))
    except RuntimeError as error:
        return None, str(error)
    return numbers(module), ""


@pytest.mark.processes
def test_a_diverged_worker_is_named_in_the_error_or_skipped():
    for _, error in run_trainers(2, poison, "raise"):
        assert "The parameters of rank 1 have become NaN or infinite" in error
    (first, _), (second, _) = run_trainers(2, poison, "skip")
    assert first == second
    assert all_finite(first)


def main() -> int:
    """Play scenarios, and print what did not hold."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--only", type=int, help="play this one alone")
    given = parser.parse_args()
    findings = 0
    for index in range(given.count) if given.only is None else [given.only]:
        scenario, start = Scenario.drawn(given.seed, index), time.monotonic()
        if index % 4 < 2:
            found = play(scenario)
        else:
            scenario = Disturbance.drawn(random.Random(f"{given.seed}/{index}/disturbance"), scenario.preset)
            found = disturbances.play(scenario)
        findings += bool(found)
        print(
            f"{index:4} {'FOUND' if found else 'ok':5} {time.monotonic() - start:5.1f} s {scenario}", *found, flush=True
        )
    print(f"{findings} findings")
    return int(findings > 0)


if __name__ == "__main__":
    raise SystemExit(main())
