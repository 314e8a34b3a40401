"""Compare three models of a gossip run: the workers' own, their average, and that with fresh batch-norm statistics.

    slowmo-train experiment=cifar10_long/squarm_sgd callbacks=weights hydra.run.dir=outputs/squarm
    python -m benchmarks.accuracy.fresh_statistics outputs/squarm

The first two accuracies are those that the run has logged. For the third, ``torch.optim.swa_utils.update_bn`` estimates
the statistics of the saved average from augmented training batches.
"""

import argparse
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import lightning as L
from torch.optim.swa_utils import update_bn

from benchmarks.result_rows import add_out_argument, append_row
from benchmarks.stamp import stamp
from benchmarks.step_time.report import as_markdown
from recipes.evaluation.configuration import configuration
from recipes.storage.record import Record
from recipes.storage.weights import select_checkpoints
from recipes.training import job

BATCHES = 500


class FreshStatistics(L.Callback):
    """Replaces the batch-norm statistics before a test."""

    def on_test_start(self, trainer: Any, module: L.LightningModule) -> None:
        data = trainer.datamodule
        batches = islice(data.train_dataloader(), BATCHES)
        update_bn((data.normalize(data.augment(images)) for images, _ in batches), module, module.device)


def with_fresh_statistics(folder: Path) -> float:
    """Return the test accuracy of a run's last weights, with statistics that belong to them."""
    model, data = job.build(configuration(folder, [], trust_code=True))
    quiet: dict[str, Any] = {"logger": False, "enable_progress_bar": False}
    trainer = L.Trainer(devices=1, callbacks=[FreshStatistics()], use_distributed_sampler=False, **quiet)
    (weights,) = select_checkpoints(folder, 1)
    return trainer.test(model, datamodule=data, ckpt_path=weights, verbose=False)[0]["test/accuracy"]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a row for each run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folders", nargs="+", type=Path, help="finished runs that have saved their weights")
    add_out_argument(parser, "fresh_statistics")
    given = parser.parse_args(arguments)
    job.silence_libraries()
    lines, versions = [["test accuracy, %", "seed", "own models", "average", "average with fresh statistics"]], []
    for folder in given.folders:
        record = Record.read(folder)
        accuracies = record.metrics["test/own_accuracy"], record.metrics["test/accuracy"], with_fresh_statistics(folder)
        name = ", ".join([record.label, *(word for word in record.overrides if word.startswith("strategy."))])
        name = name.replace("strategy.algorithm.", "")
        scores = dict(zip(("own", "average", "fresh"), accuracies, strict=True))
        append_row(given.out, {"strategy": name, **scores}, record.seed)
        lines.append([name, str(record.seed), *(f"{a:.2f}" for a in accuracies)])
        versions.append(str(record.versions["lightning_slowmo"]))
    print(as_markdown(lines) + stamp(versions), end="")


if __name__ == "__main__":
    main()
