"""Under gossip, the recipes score the workers' own models beside their average, and compare those with the papers."""

from copy import deepcopy

import lightning as L
import pytest
import torch
from torch import nn

from benchmarks.accuracy import fresh_statistics
from lightning_slowmo import SimulatedStrategy, SQuARM
from lightning_slowmo.engine.monitors.mixing import FEWEST_MIXINGS, mixing_time
from recipes.configuration.config import instantiated
from recipes.configuration.tables import TABLES
from recipes.images import Digits, ImageClassifier
from recipes.report import summary
from recipes.report.runs import Group, Problem, Run
from recipes.storage.record import Record
from recipes.training.schedules import constant
from tests.recipes.outputs import record
from tests.recipes.small_runs import configuration, run_all, train_here

pytestmark = pytest.mark.usefixtures("without_rendering")

APART = "strategy=choco_sgd", "strategy.algorithm.consensus_step=0.0", "trainer.max_epochs=2"
"""Workers that never mix."""


def normalized(**_):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10))


class KeepWorkers(L.Callback):
    """Copies each simulated worker's network after the last step."""

    def on_train_batch_end(self, trainer, module, *_):
        self.networks = []
        trainer.strategy.for_each_worker(lambda: self.networks.append(deepcopy(module.network).eval()))


def test_each_image_is_scored_by_one_workers_weights_and_statistics():
    L.seed_everything(1)
    model, data, kept = (
        ImageClassifier(normalized(), torch.optim.Adam, constant),
        Digits(8, dirichlet=0.1),
        KeepWorkers(),
    )
    strategy = SimulatedStrategy(SQuARM(consensus_step=0.0), workers=3)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = L.Trainer(strategy=strategy, devices=1, max_epochs=1, callbacks=[kept], **quiet)
    trainer.fit(model, datamodule=data)
    validated = trainer.callback_metrics["val/own_accuracy"]
    (tested,) = trainer.test(model, datamodule=data, verbose=False)
    ((images, labels),) = data.test_dataloader()
    shares = data.normalize(images).tensor_split(3)
    logits = torch.cat([network(share) for network, share in zip(kept.networks, shares, strict=True)])
    expected = 100 * (logits.argmax(1) == labels).float().mean().item()
    assert [validated, tested["test/own_accuracy"]] == pytest.approx([expected] * 2)
    assert abs(tested["test/accuracy"] - expected) > 1


def test_only_gossip_logs_an_own_accuracy(tmp_path):
    short = "trainer.max_epochs=1"
    assert "test/own_accuracy" in train_here(tmp_path / "gossip", "experiment=digits/slowmo_sgp", short).metrics
    assert "test/own_accuracy" not in train_here(tmp_path / "slowmo", "experiment=digits/slowmo", short).metrics


@pytest.mark.processes
def test_processes_score_their_own_models_and_the_benchmark_adds_fresh_statistics(tmp_path, capsys):
    network = f"model.network._target_={__name__}.normalized"
    run_all({tmp_path: [*APART, network, "trainer.devices=2", "data.dirichlet=0.1", "callbacks=weights"]})
    metrics = Record.read(tmp_path).metrics
    assert metrics["test/own_accuracy"] == metrics["val/own_accuracy"] != metrics["test/accuracy"]
    fresh_statistics.main([str(tmp_path), "--out", str(tmp_path / "rows.jsonl")])
    (row,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("| choco_sgd"))
    own, average, fresh = map(float, row.split("|")[3:6])
    assert (own, average) == pytest.approx((metrics["test/own_accuracy"], metrics["test/accuracy"]), abs=0.01)
    assert fresh != average


def test_a_papers_order_is_compared_with_the_metric_that_it_reports(tmp_path):
    def row(name, value, averages, own):
        paper = {"title": "CHOCO", "table": "Table 1", "row": name, "value": value, "metric": "test/own_accuracy"}
        metrics = [{"test/own_accuracy": each} for each in own] or [{}, {}]
        shared = {"experiment": None, "label": name, "paper": paper, "settings": {}}
        records = (record(**shared, seed=seed, value=averages[seed], metrics=metrics[seed]) for seed in (0, 1))
        return Group(tuple(Run(tmp_path, each, {}) for each in records))

    rows = row("ddp", 92.6, (90.0, 90.1), ()), row("choco_sgd", 91.7, (95.0, 95.2), (85.0, 85.2))
    assert "1 are confirmed, 0 are reversed" in summary.order_lines(Problem(rows))[0]


STEPS = {"choco": 14_400, "squarm": 58_500, "cifar10_long": 3120, "mnist_qprsgd": 468, "mnist_slowmo": 351}
STEPS |= {"squarm_scaled": 5850, "cifar10_fit": 3600}


@pytest.mark.parametrize("table", STEPS)
def test_the_rows_of_a_table_mix_often_enough(table, tmp_path):
    for experiment in TABLES[table].experiments:
        config = configuration(tmp_path, [f"experiment={experiment}", "trainer=simulated"])
        time = mixing_time(instantiated(config.strategy.algorithm), config.strategy.workers)
        assert STEPS[table] >= FEWEST_MIXINGS * time, experiment
