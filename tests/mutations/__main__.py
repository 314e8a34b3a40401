"""Plant each fault in a copy of the repository, and check that CI's tests catch it.

    python -m tests.mutations                       # all faults
    python -m tests.mutations diloco_loses_nesterov

A fault is first tried with the test that is known to catch it. If that test passes or is gone, all of CI's tests run
until one fails, and its name is printed for ``faults.py``.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tqdm import tqdm

from tests import preloaded
from tests.mutations.faults import FAULTS, ROOT, Fault

LEAST_IN_MAKE_TEST = 20
"""How many of all faults the tests of ``make test`` must catch."""

LIMIT = 2 * 3600
"""Seconds for one run of pytest."""


@contextmanager
def repository_copy() -> Iterator[Path]:
    """Copy the working tree with its bytecode and compiled kernels, but without environments and outputs."""
    tracked = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True, timeout=60).splitlines()
    # After a short run of pytest, its fork server may still be importing the copy, and writes bytecode into it.
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        for name in {file.partition("/")[0] for file in tracked}:
            copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy2
            copy(ROOT / name, Path(folder, name))
        yield Path(folder)


def run_pytest(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run pytest on the code in a folder, except for the test that any planted fault would fail."""
    command = [preloaded.python(), "-m", "pytest", "--quiet", "--ignore=tests/mutations", *arguments]
    environment = os.environ | {"PYTHONPATH": str(folder), "COLUMNS": "1000"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=LIMIT)


def first_failure(folder: Path, *tests: str) -> str | None:
    """Return the first of CI's tests that fails, among the given ones or among all."""
    output = run_pytest(folder, "--exitfirst", "-m", "not long", *tests).stdout
    failed = re.search(r"^(?:FAILED|ERROR) (\S+::.+?)(?: - .*)?$", output, re.MULTILINE)
    return failed[1] if failed else None


def catching_test(fault: Fault) -> str | None:
    """Return a test that fails with a fault; None if the fault survives."""
    with repository_copy() as folder:
        fault.plant(folder)
        return first_failure(folder, fault.caught_by) or first_failure(folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="FAULT", help="the faults to plant (default: all)")
    names = parser.parse_args().names or [*FAULTS]
    if unknown := set(names) - FAULTS.keys():
        parser.error(f"tests/mutations/faults.py has no fault {', '.join(sorted(unknown))}.")
    with ThreadPoolExecutor(2) as pool:
        found = pool.map(catching_test, [FAULTS[name] for name in names])
        caught_by = dict(zip(names, tqdm(found, total=len(names), unit="fault"), strict=True))

    tests = sorted(set(filter(None, caught_by.values())))
    in_make_test = []
    if tests:
        with repository_copy() as folder:
            if (control := run_pytest(folder, *tests)).returncode:
                sys.exit(f"{control.stdout}\nThese tests fail without a fault too, so they prove nothing.")
            in_make_test = run_pytest(folder, "--collect-only", "-m", "core", *tests).stdout.splitlines()
    for name, test in caught_by.items():
        command = "make test" if test in in_make_test else "make ci"
        print(f"{name}: {command}, {test}" if test else f"{name}: NOT CAUGHT")
    caught = sum(test is not None for test in caught_by.values())
    caught_early = sum(test in in_make_test for test in caught_by.values())
    print(f"CI catches {caught} of {len(names)} faults, and `make test` at least {caught_early}.")
    if caught < len(names):
        sys.exit("Add a test for each fault that was not caught.")
    if len(names) == len(FAULTS) and caught_early < LEAST_IN_MAKE_TEST:
        sys.exit(f"`make test` must catch {LEAST_IN_MAKE_TEST}.")


if __name__ == "__main__":
    with preloaded.serving():
        main()
