"""Follows every row of the papers' tables through its schedule, with ``slowmo-reproduce`` on a tiny network.

Each row keeps its optimizer, schedule, algorithm and batch size. CI trains the first row of each of the papers' own
tables, and ``make test-long`` their other rows and the first of each small table. ``make rehearse`` trains all.
``test_all_experiments.py`` checks the rate, the period and the slow momentum of every small row in CI.
"""

import csv
import math
from collections.abc import Callable
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean

import pytest
import torch
from hydra.utils import instantiate

from recipes.configuration.composition import settings_of
from recipes.configuration.tables import TABLES, compose_train
from recipes.launching.jobs import Job
from recipes.reproduce import pool
from recipes.reproduce.__main__ import main as reproduce
from recipes.storage.record import METRICS, Record
from tests.recipes.rehearsal import stand_ins
from tests.recipes.rehearsal.expected import (
    APMSQUEEZE_FREEZE,
    OF_NO_PAPER,
    REHEARSALS,
    SMALL_ROWS,
    WMT16_RATES,
    Rehearsal,
)

pytestmark = pytest.mark.usefixtures("without_rendering")

REHEARSAL_OF = {experiment: rehearsal for rehearsal in REHEARSALS for experiment in rehearsal.rows}

FIRST_ROW = {rehearsal.table: next(iter(rehearsal.rows)) for rehearsal in reversed(REHEARSALS)}

COMMON = (
    *("trainer.accelerator=cpu", "trainer.log_every_n_steps=1", "trainer.enable_progress_bar=false"),
    *("callbacks=default", f"+callbacks.slow_updates._target_={stand_ins.__name__}.LogSlowUpdates"),
)

CLASSIFIER = (
    f"data._target_={stand_ins.__name__}.RepeatedDigits",
    f"model.network._target_={stand_ins.__name__}.classifier",
)

TRANSFORMER = (
    *("data.text=null", "model.generation.max_len_b=0", "model.settings.encoder_embed_dim=32"),
    *("model.settings.encoder_attention_heads=1", "model.settings.decoder_attention_heads=1"),
)


def test_every_row_of_a_papers_table_has_a_rehearsal():
    tables = TABLES.keys() - OF_NO_PAPER
    assert {rehearsal.table for rehearsal in REHEARSALS} == tables
    assert REHEARSAL_OF.keys() == {experiment for table in tables for experiment in TABLES[table].experiments}


@pytest.mark.parametrize("experiment", [name for name in REHEARSAL_OF if name.startswith("wmt16/")])
def test_the_rows_of_wmt16_have_the_whole_warm_up_that_their_rehearsal_shortens(experiment):
    optimizer = torch.optim.Adam([torch.zeros(1)], lr=1e-3)
    make = instantiate(compose_train([f"experiment={experiment}"]).schedule)
    (scale,) = make(optimizer, total_steps=4100, steps_per_epoch=164).lr_lambdas
    assert {step: scale(step) for step in WMT16_RATES} == pytest.approx(WMT16_RATES, rel=1e-3, abs=2e-5)


def test_apmsqueeze_has_the_whole_warm_up_that_its_rehearsal_shortens():
    assert settings_of(["experiment=apmsqueeze/resnet18"])["strategy.algorithm.warmup_steps"] == APMSQUEEZE_FREEZE


@pytest.fixture(scope="module")
def corpus(tmp_path_factory) -> Callable[[], Path]:
    """A function that returns the folder of the binarized corpus."""
    return cache(lambda: stand_ins.write_counting(tmp_path_factory.mktemp("corpus"), sentences=4000))


@pytest.fixture(scope="module")
def rehearsed(request, tmp_path_factory, corpus) -> Callable[[str], Path]:
    """A function that returns the folder of a row's run. One command trains the selected rows of each rehearsal."""
    selected = {item.callspec.id for item in request.session.items if "rehearsed" in getattr(item, "fixturenames", ())}

    @cache
    def train(rehearsal: Rehearsal) -> Path:
        folder = tmp_path_factory.mktemp(rehearsal.table)
        rows = [name.replace("/", "_") for name in rehearsal.rows if name in selected]
        options = ["--rows", ",".join(rows), "--seeds", "1", "--folder", str(folder)]
        options += ["--launch", "simulated", "--workers", str(rehearsal.workers)]
        if rehearsal.images is None:
            task = [*TRANSFORMER, f"data.root={corpus()}"]
        else:
            task = [*CLASSIFIER, f"+data.images={rehearsal.images}"]
        with pytest.MonkeyPatch.context() as patch:
            # The runs stay in this process, which saves each command the import of torch.
            patch.setattr(
                "recipes.reproduce.__main__.train_all", lambda jobs, _: [*filter(None, map(pool._train, jobs))]
            )
            if len(rows) == 1:  # its report would take as long as the run
                patch.setattr("recipes.report.__main__.main", lambda *_: None)
            reproduce([rehearsal.table, *options, *COMMON, *task, *rehearsal.overrides.split()])
        assert len(rows) == 1 or (folder / rehearsal.table / "report/learning_rate.png").is_file()
        return folder / rehearsal.table

    return lambda experiment: train(REHEARSAL_OF[experiment]) / experiment.replace("/", "_") / "seed_1"


def logged(folder: Path, *names: str) -> list[tuple[int, float]]:
    """Return each step at which a run has logged one of some metrics, with the value."""
    with (folder / METRICS).open(newline="") as file:
        return [(int(row["step"]), float(row[name])) for row in csv.DictReader(file) for name in names if row.get(name)]


def skip_without_fairseq(experiment: str) -> None:
    # WMT'16's rows train on digits here, but the comparison with the paper's settings imports their own classes.
    needs_fairseq = REHEARSAL_OF[experiment].images is None or experiment.startswith("wmt16/")
    if needs_fairseq and find_spec("fairseq") is None:
        pytest.skip("fairseq is not installed: pip install 'lightning-slowmo[translation]'")


def total(folder: Path, name: str) -> float:
    return sum(value for _, value in logged(folder, name))


def marks_of(experiment: str) -> list[pytest.MarkDecorator]:
    is_first = experiment in FIRST_ROW.values()
    if experiment in SMALL_ROWS:
        return [pytest.mark.slow if is_first else pytest.mark.exhaustive]
    return [] if is_first else [pytest.mark.slow]


@pytest.mark.parametrize("experiment", [pytest.param(name, marks=marks_of(name)) for name in REHEARSAL_OF])
def test_a_row_trains_what_its_file_says(experiment, rehearsed):
    rehearsal = REHEARSAL_OF[experiment]
    skip_without_fairseq(experiment)
    row, folder = rehearsal.rows[experiment], rehearsed(experiment)
    record = Record.read(folder)
    assert (record.steps, record.workers) == (rehearsal.steps, rehearsal.workers)

    rates = {step: rate / row.peak for step, rate in logged(folder, "train/lr", "train/lr/pg1")}
    assert {step: rates[step] for step in rehearsal.rates} == pytest.approx(rehearsal.rates, rel=1e-3, abs=2e-5)
    assert max(rates.values()) == pytest.approx(1, rel=1e-3)

    assert logged(folder, "sync/count")[-1][1] == row.syncs
    betas = [*dict(logged(folder, stand_ins.SLOW_MOMENTUM)).values()]
    assert (len(betas), betas[-1] if betas else None) == (row.slow_updates, pytest.approx(row.beta))
    freezes = {step for _, step in logged(folder, "sync/freeze_step")}
    assert len(freezes) == bool(row.freeze)
    assert freezes <= set(row.freeze)

    sent = 1 - total(folder, "sync/skipped") / row.syncs
    assert sent > 0
    bits = 8 * total(folder, "sync/payload_bytes") / record.parameters
    assert bits == pytest.approx(sent * row.bits, rel=row.tolerance)

    losses = [loss for _, loss in logged(folder, "train/loss")]
    assert all(map(math.isfinite, losses))
    assert fmean(losses[-20:]) < losses[0] / 2
    assert record.metrics["test/loss"] < losses[0] / 2, "of the averaged model"


LIKE_OTHERS = {
    *("cifar10_small_network", "cifar10_gossip", "cifar10_fit", "imagenet_scaled", "multi30k_long"),
    *("squarm_scaled", "mnist_qprsgd", "mnist_apmsqueeze"),
}
"""The tables whose first row has an algorithm and a kind of schedule that the others have too."""


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The checkpoint was saved by", "ignore:This fit has")
@pytest.mark.parametrize("experiment", [row for table, row in FIRST_ROW.items() if table not in LIKE_OTHERS])
def test_a_row_keeps_its_schedule_on_twice_and_on_half_the_workers(experiment, corpus, tmp_path):
    skip_without_fairseq(experiment)
    rehearsal, half = REHEARSAL_OF[experiment], 16
    words = [f"experiment={experiment}", "trainer=simulated", *COMMON[:3], "callbacks=checkpoint"]
    if rehearsal.images is None:
        words += [*TRANSFORMER, f"data.root={corpus()}"]
    else:
        words += [word for word in rehearsal.overrides.split() if not word.startswith("trainer.")]
        words += [*CLASSIFIER, f"+data.images={8 * settings_of(words)['data.batch_size']}"]  # four steps of two workers
    by_epochs = settings_of(words)["trainer.max_steps"] == -1
    words += ["trainer.max_epochs=8" if by_epochs else f"trainer.max_steps={2 * half}", "trainer.limit_test_batches=1"]

    def rates(workers: int, *more: str) -> list[float]:
        job = Job("", tmp_path / str(workers), (*words, f"trainer.workers={workers}", *more))
        assert not pool._train(job)
        return [rate for _, rate in logged(job.folder, "train/lr", "train/lr/pg1")]

    saving = f"{{every_n_epochs:null,every_n_train_steps:{half},filename:'{{step}}',save_top_k:-1}}"
    whole = rates(2, f"++callbacks.checkpoint={saving}")
    assert len(whole) == 2 * half
    for workers in (4, 1):
        left = half * 2 // workers if by_epochs else half
        rest = rates(workers, f"ckpt_path='{tmp_path}/2/checkpoints/step={half}.ckpt'")
        assert rest == [whole[half + step * half // left] for step in range(left)], workers
