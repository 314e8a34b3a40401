"""Run the checks and the programs side by side, and then the step times, which need the card to themselves.

Each part is a process with a time limit, so one that fails or hangs costs no other its result.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

STAGES = ((("checks", "programs"), 200.0), (("step_times",), 330.0))
"""The parts that run side by side, and the seconds that they may take. The sum is below nine minutes."""


@contextmanager
def started(command: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Start a command, and at the end of the context kill it and all processes that it has started."""
    with subprocess.Popen(command, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def run_side_by_side(commands: Mapping[str, Sequence[str]], limit: float) -> dict[str, str]:
    """Run some commands for at most ``limit`` seconds, and return the outcome of each."""
    deadline = time.monotonic() + limit
    outcomes = {}
    with ExitStack() as stack:
        processes = {name: stack.enter_context(started(command)) for name, command in commands.items()}
        for name, process in processes.items():
            try:
                status = process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                outcomes[name] = f"stopped after {limit:g} s"
            else:
                outcomes[name] = "failed" if status else "passed"
    return outcomes


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the parts, and exit with status 1 unless all have passed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=Path("outputs"), help="folder of the rows (default: %(default)s)")
    parser.add_argument("--patience", type=float, default=1.0, help="multiplies the time limits, for a slower machine")
    given = parser.parse_args(arguments)
    outcomes: dict[str, str] = {}
    for parts, limit in STAGES:
        commands = {
            part: [sys.executable, "-m", f"benchmarks.gpu.{part}", "--out", str(given.out / f"gpu_{part}.jsonl")]
            for part in parts
        }
        outcomes |= run_side_by_side(commands, given.patience * limit)
    for part, outcome in outcomes.items():
        print(f"benchmarks.gpu.{part}: {outcome}")
    sys.exit(any(outcome != "passed" for outcome in outcomes.values()))


if __name__ == "__main__":
    main()
