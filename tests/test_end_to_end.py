"""The product in small: the main strategies train, save and resume on real processes, and a sweep ends in a report."""

import csv
import warnings

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

from recipes.storage.record import Record
from tests.harness import run_trainers
from tests.recipes.outputs import read_wandb
from tests.recipes.small_runs import command, finish
from tests.strategies import hybrid_fits
from tests.strategies.models import Regression, data, trainer

pytestmark = [pytest.mark.core, pytest.mark.processes]

REPLICATED = "slowmo", "quantized", "lean", "sgp"

BATCHES, EPOCHS = 13, 2
"""The first epoch ends between two syncs of ``slowmo``, and while an all-reduce of ``lean`` is in flight."""


def checkpoint_every_epoch(folder):
    saving = ModelCheckpoint(folder, "{epoch}", save_top_k=-1, save_on_train_epoch_end=True)
    return {"enable_checkpointing": True, "callbacks": [saving]}


def fit_replicated(rank, strategy, folder, resume=None):
    module = Regression(lr=0.02, momentum=0.5, hidden=64, seed=2 if resume else 1)
    held_out = next(iter(data(9, 64, batch_size=64)))
    first_loss = module.loss(held_out).item()
    fitting = trainer(2, strategy, max_epochs=EPOCHS, **checkpoint_every_epoch(folder))
    fitting.fit(module, data(rank, 4 * BATCHES), data(9, 4), ckpt_path=resume)
    return {
        "weights": module.state_dict(),
        "losses": (first_loss, module.loss(held_out).item()),
        "steps": fitting.global_step,
        "bytes ÷ DDP's": fitting.strategy.report.payload_bytes / bytes_of_ddp(module, fitting.global_step),
    }


def fit_sharded(rank, strategy, folder, resume=None):
    hybrid_fits.join_two_nodes(rank)
    module, held_out = hybrid_fits.Module(("unsharded",), seed=2 if resume else 1), torch.arange(hybrid_fits.WORDS)
    fitting = hybrid_fits.on_two_nodes(strategy, max_steps=-1, max_epochs=EPOCHS, **checkpoint_every_epoch(folder))
    fitting.fit(module, hybrid_fits.loader(8), ckpt_path=resume)
    return {
        "weights": module.weights[-1],
        "losses": (hybrid_fits.Network(seed=1)(held_out).item(), module.net(held_out).item()),
        "steps": fitting.global_step,
        "bytes ÷ DDP's": fitting.strategy.report.payload_bytes / bytes_of_ddp(module, fitting.global_step),
    }


def bytes_of_ddp(module, steps):
    """Return what each of two workers sends in exact all-reduces of the gradients."""
    return steps * sum(p.nbytes for p in module.parameters())


def train_and_resume(rank, fit, strategies, folder):
    """Return, by strategy, the results of a whole fit and of one that has resumed from its first checkpoint."""
    warnings.filterwarnings("error", "(?i).*resuming from")  # the averaged model, which is not exact
    results = {}
    for strategy in strategies:
        whole = fit(rank, strategy, folder / strategy)
        resumed = fit(rank, strategy, folder / f"{strategy}_resumed", resume=folder / strategy / "epoch=0.ckpt")
        results[strategy] = whole, resumed
    return results


@pytest.fixture(scope="module")
def fits(tmp_path_factory):
    """The results of the whole and the resumed fit, by strategy and rank."""
    folder = tmp_path_factory.mktemp("fits")
    replicated = run_trainers(2, train_and_resume, fit_replicated, REPLICATED, folder)
    sharded = run_trainers(4, train_and_resume, fit_sharded, ["quantized_fsdp"], folder)
    return {name: [results[name] for results in ranks] for ranks in (replicated, sharded) for name in ranks[0]}


every_strategy = pytest.mark.parametrize("strategy", [*REPLICATED, "quantized_fsdp"])


@every_strategy
def test_the_flag_alone_trains_one_model_on_all_ranks(fits, strategy):
    first, *others = (whole for whole, _ in fits[strategy])
    before, after = first["losses"]
    assert after < (0.95 if strategy == "quantized_fsdp" else 0.5) * before
    for other in others:
        torch.testing.assert_close(other["weights"], first["weights"], rtol=0, atol=0)


@every_strategy
def test_a_resumed_fit_ends_with_the_weights_of_the_whole_one(fits, strategy):
    for whole, resumed in fits[strategy]:
        assert resumed["steps"] == whole["steps"]
        torch.testing.assert_close(resumed["weights"], whole["weights"], rtol=0, atol=0)


@pytest.mark.parametrize("strategy", ["slowmo", "quantized", "lean", "quantized_fsdp"])
def test_local_steps_and_quantization_send_less_than_half_of_ddps_bytes(fits, strategy):
    whole, _ = fits[strategy][0]
    assert 0 < whole["bytes ÷ DDP's"] < 0.5


def test_the_readmes_sweep_logs_to_wandb_and_ends_in_a_report(tmp_path):
    sweep = "--multirun experiment=digits/slowmo trainer.devices=2 strategy.algorithm.sync_every=6,24 logger=wandb"
    code, output = finish(command("train", tmp_path, *sweep.split(), "trainer.max_epochs=1", WANDB_MODE="offline"))
    assert code == 0, output
    folders = sorted(file.parent for file in tmp_path.glob("multirun/**/result.json"))
    records = [Record.read(folder) for folder in folders]
    assert [(record.sync_every, record.workers) for record in records] == [(6, 2), (24, 2)]
    assert records[0].mb_sent > records[1].mb_sent
    for folder, record in zip(folders, records, strict=True):
        assert record.value > 50  # percent; 10 by guessing
        (log,) = folder.glob("wandb/offline-run-*/run-*.wandb")
        updates = [item for entry in read_wandb(log) for item in entry.summary.update]
        summary = {item.key or ".".join(item.nested_key): item.value_json for item in updates}
        assert float(summary[record.metric]) == pytest.approx(record.value)
        assert float(summary["mb_sent"]) == pytest.approx(record.mb_sent)

    code, output = finish(command("report", tmp_path, "multirun", "--out", "report"))
    assert code == 0, output
    with (tmp_path / "report/table.csv").open(newline="") as file:
        assert len(list(csv.DictReader(file))) == 2
    page = (tmp_path / "report/index.html").read_text()
    assert all(f"{record.value:.2f}" in page for record in records)
