"""Run the GPU tests and ``slowmo-check`` side by side, and store a row for each test and one for the command.

    python -m benchmarks.gpu.checks [--tests tests/gpu/test_trainer.py] [--presets quantized]

With ``--device cpu``, the tests run on the emulated GPU, and the command on two CPU processes.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from benchmarks.gpu.card import make_parser, store
from lightning_slowmo.commands.check.options import DEFAULT_PRESETS

COMMAND = "slowmo-check"


class TestRows:
    """A plugin of pytest that stores each test's outcome when it arrives, and the number of tests."""

    def __init__(self, given: argparse.Namespace) -> None:
        self.given = given

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        self.session = session

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            row = {"check": report.nodeid, "outcome": report.outcome, "seconds": report.duration}
            store(self.given, row | {"tests": self.session.testscollected})


def run_tests(given: argparse.Namespace) -> bool:
    """Return whether the tests have passed."""
    markers = "gpu" if given.device.type == "cuda" else "not gpu and not long"
    options = ["-q", "--tb=short", "-m", markers, "-n", str(given.jobs), "--maxschedchunk=1"]
    return pytest.main([*options, *given.tests], [TestRows(given)]) == pytest.ExitCode.OK


def run_command(given: argparse.Namespace, environment: dict[str, str]) -> bool:
    """Return whether ``slowmo-check`` has passed. It limits its own waits."""
    start = time.monotonic()
    backend = torch.distributed.get_default_backend_for_device(given.device)
    command = [sys.executable, "-m", "lightning_slowmo.commands.check", "--backend", backend, *given.presets]
    passed = subprocess.run(command, env=environment).returncode == 0
    outcome = "passed" if passed else "failed"
    store(given, {"check": COMMAND, "outcome": outcome, "seconds": time.monotonic() - start, "backend": backend})
    return passed


def main(arguments: Sequence[str] | None = None) -> None:
    """Exit with status 1 unless both have passed."""
    parser = make_parser("checks", __doc__)
    parser.add_argument("--tests", nargs="+", default=["tests/gpu"], help="folders, files or ids of tests")
    parser.add_argument("--presets", nargs="+", default=DEFAULT_PRESETS, help=f"those of {COMMAND}")
    parser.add_argument("--jobs", type=int, default=(os.process_cpu_count() or 1) // 2, help="tests at a time")
    given = parser.parse_args(arguments)
    os.environ["OMP_NUM_THREADS"] = "1"
    if given.device.type == "cpu":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    with ThreadPoolExecutor(1) as thread:
        command = thread.submit(run_command, given, dict(os.environ))  # a copy, because the tests change it
        passed = [run_tests(given), command.result()]
    sys.exit(not all(passed))


if __name__ == "__main__":
    main()
