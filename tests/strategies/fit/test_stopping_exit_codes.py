"""However and whenever training is interrupted, the processes end with the exit codes that they have under DDP."""

import json
import signal
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
from lightning.pytorch.utilities.exceptions import SIGTERMException

from lightning_slowmo import SimulatedStrategy
from tests.harness import busy
from tests.pairwise import pairwise
from tests.strategies.exit_script import CAUSES, MOMENTS
from tests.strategies.models import Regression, data, trainer

LOOPS, BOTH = ("Trainer", "Fabric", "local_steps"), (0, 1)

QUICK = (
    ("Trainer", "Ctrl-C", "transfer", BOTH),
    ("Trainer", "SIGTERM", "last step", BOTH),
    ("Fabric", "sys.exit", "transfer", BOTH),
    ("local_steps", "exception", "transfer", (1,)),
)

EVERYWHERE = [(loop, cause, moment, BOTH) for loop, cause, moment in pairwise(LOOPS, CAUSES, MOMENTS)]
ON_ONE_RANK = [(loop, cause, "transfer", (1,)) for loop in LOOPS for cause in ("exception", "sys.exit", "Ctrl-C")]
SLOW = tuple(case for case in (*EVERYWHERE, *ON_ONE_RANK) if case not in QUICK)


@cache
def exit_codes(cases):
    """Return the exit codes of both ranks under ddp and under lean, by case. One interpreter forks them all."""
    runs = [(loop, algorithm, *rest) for loop, *rest in cases for algorithm in ("ddp", "lean")]
    command = [sys.executable, "-m", "tests.strategies.exit_script", json.dumps(runs)]
    limit, root = (60 + 10 * len(runs)) * busy(), Path(__file__).parents[3]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=limit, cwd=root)
    codes = [json.loads(line) for line in done.stdout.splitlines()]
    return dict(zip(cases, zip(codes[::2], codes[1::2], strict=True), strict=True))


@pytest.mark.processes
@pytest.mark.parametrize("case", [*QUICK, *(pytest.param(case, marks=pytest.mark.slow) for case in SLOW)], ids=str)
def test_an_interrupted_script_has_the_exit_codes_of_ddp(case):
    ddp, lean = exit_codes(QUICK if case in QUICK else SLOW)[case]
    assert -signal.SIGALRM not in ddp, "DDP hangs"
    assert lean == ddp


@pytest.mark.parametrize("worker", [0, 2])
@pytest.mark.parametrize("step", [1, 7])
def test_sigterm_in_the_step_of_any_simulated_worker_stops_all(worker, step):
    class Terminated(Regression):
        def training_step(self, batch, index):
            if (self.trainer.strategy.own_rank, index) == (worker, step):
                signal.raise_signal(signal.SIGTERM)
            return super().training_step(batch, index)

    fitting = trainer(1, SimulatedStrategy("slowmo", workers=3), max_epochs=1)
    with pytest.raises(SIGTERMException):
        fitting.fit(Terminated(), data(0, examples=8 * 3 * 4))
    assert fitting.global_step <= step + 3
