"""Console output for a series of short training runs: one progress display, and none of Lightning's banners."""

import logging
import sys
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import lightning as L
from tqdm import tqdm

LIGHTNING_LOGGERS = "lightning.pytorch", "lightning.fabric", "pytorch_lightning", "lightning_fabric"
"""The loggers of Lightning's packages. The package that is imported last logs the banners for all of them."""


class RunsProgress(L.Callback):
    """Shows the current run and the time left for all runs on stderr: a bar in a terminal, else one line per run.

    Use it as a context manager, and pass it to the Trainer of every run.
    """

    def __init__(self, runs: int, steps: int, disable: bool = False) -> None:
        self.runs, self.steps, self.run, self.started = runs, steps, 0, time.monotonic()
        self.prints_lines = not disable and not sys.stderr.isatty()
        self.bar = tqdm(
            total=runs * steps,
            bar_format="{desc} {percentage:3.0f}%|{bar}| {remaining} left",
            smoothing=0,
            leave=False,
            disable=disable or self.prints_lines,
        )

    def __enter__(self) -> RunsProgress:
        return self

    def __exit__(self, *_: object) -> None:
        self.bar.close()

    def start_run(self, index: int, name: str) -> None:
        """Announce a run. Runs that its index skips count as finished."""
        self.run, label = index, f"run {index + 1}/{self.runs}: {name}"
        self.bar.set_description_str(label)
        if self.prints_lines:
            left = (time.monotonic() - self.started) * (self.runs - index) / max(index, 1)
            print(f"{label}, {tqdm.format_interval(left)} left" if index else label, file=sys.stderr, flush=True)

    def on_train_batch_end(self, trainer: L.Trainer, *_: Any) -> None:
        """Advance the bar."""
        self.bar.update(self.run * self.steps + min(trainer.global_step, self.steps) - self.bar.n)


@contextmanager
def quiet_lightning() -> Iterator[None]:
    """Suppress the messages that Lightning repeats for every Trainer. Other warnings are still shown."""
    levels = {logger: logger.level for logger in map(logging.getLogger, LIGHTNING_LOGGERS)}
    for logger, level in levels.items():
        logger.setLevel(max(level, logging.WARNING))
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*does not have many workers.*|.*LeafSpec.*is deprecated.*")
            warnings.filterwarnings("ignore", "The `srun` command is available")  # simulated workers need none
            yield
    finally:
        for logger, level in levels.items():
            logger.setLevel(level)
