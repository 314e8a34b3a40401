"""What a user would run: ``python -m tests.strategies.train_script STRATEGY FOLDER``; each rank writes its model there.

The process that was started writes the model, and the report of the syncs, once more after the fit.
"""

import json
import sys
from pathlib import Path

import torch

from tests.strategies.models import Regression, data, numbers, trainer


class Written(Regression):
    """Writes its model where it was trained: spawned processes take it with them when they end."""

    def on_fit_end(self):
        Path(self.folder, f"{self.global_rank}.json").write_text(json.dumps(numbers(self)))


def main(strategy: str, folder: str) -> None:
    torch.set_num_threads(1)
    module = Written()
    module.folder = folder
    fitting = trainer(2, strategy, use_distributed_sampler=True)
    fitting.fit(module, data(0, examples=104))
    if fitting.is_global_zero:
        report = fitting.strategy.report
        assert report is not None
        times = dict.fromkeys(("seconds", "computing_seconds", "rank_wait_seconds", "link_wait_seconds"))
        assert all(vars(report)[name] is not None for name in times)
        assert report.seconds > 0
        times["link_rate"] = None  # a run has one only if it happens to wait for the loopback interface
        Path(folder, "afterwards.json").write_text(json.dumps(numbers(module)))
        Path(folder, "report.json").write_text(json.dumps(vars(report) | times))


if __name__ == "__main__":
    main(*sys.argv[1:])
