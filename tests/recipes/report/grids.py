"""The results of sweeps that are too large to train, and the axes of their plots."""

import csv
from pathlib import Path

import pytest
from matplotlib.figure import Figure

from recipes.report import plots
from recipes.report.runs import Group, Problem, Run
from recipes.storage.record import METRICS
from tests.recipes.outputs import record

SYNC_EVERY, SLOW_MOMENTUM = "strategy.algorithm.sync_every", "strategy.algorithm.slow_momentum"


def row(settings, value=1.0, label="slowmo", seeds=(1,), edited=(), **fields):
    """Return the group of a sweep's job. Its settings are overrides, except the ``edited`` keys."""
    overrides = [f"strategy={label}", *(f"{key}={each}" for key, each in settings.items() if key not in edited)]
    fields |= {"sync_every": settings.get(SYNC_EVERY), "slow_momentum": settings.get(SLOW_MOMENTUM)}
    fields |= {"label": label, "overrides": overrides, "settings": {"strategy._target_": label, **settings}}
    runs = []
    for seed in seeds:
        result = value + (seed - 1) / 100
        history = {4: {"val/accuracy": result / 2}, 9: {"val/accuracy": result}}
        runs.append(Run(Path(), record(seed=seed, value=result, **fields), history))
    return Group(tuple(runs))


def write_runs(folder, groups):
    """Write the records and the logs of some rows."""
    for number, run in enumerate(run for group in groups for run in group.runs):
        run.record.write(folder / str(number))
        (log := folder / str(number) / METRICS).parent.mkdir()
        with log.open("w", newline="") as file:
            writer = csv.DictWriter(file, ["step", *{name for logged in run.history.values() for name in logged}])
            writer.writeheader()
            writer.writerows({"step": step} | logged for step, logged in run.history.items())


def axes_of(groups, **fields):
    """Return the axes of each plot by its name, titled by its caption, without rendering them."""
    found = {}

    def picture(name, caption, plot):
        plot(found.setdefault(name, Figure().add_subplot(title=caption)))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(plots, "_picture", picture)
        plots.draw(Problem(tuple(groups), **fields), "val/accuracy")
    return found
