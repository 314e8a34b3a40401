"""Runs other programs beside the recipes, and prints the largest difference of a weight.

    python -m benchmarks.parity                      # all comparisons on small networks
    python -m benchmarks.parity --full-size          # also those on the large networks
    python -m benchmarks.parity fairscale_slowmo fairseq_bmuf

Both sides run on real gloo processes in float64, on the same synthetic data. "Aligned" is the largest difference over
all ranks and updates once the other program follows our conventions, and "as released" is that with its own.
The command fails if an aligned difference reaches 1e-9. docs/verification.md describes the method and the conventions.
"""

import argparse
import sys
from collections.abc import Sequence

from tqdm import tqdm

from benchmarks.hosts.processes import preload
from benchmarks.parity import table
from benchmarks.parity.comparisons import COMPARISONS
from benchmarks.parity.measure import TOLERANCE, agrees, measure
from benchmarks.parity.tasks import SEED
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import add_out_argument, append_row


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Return the options, with the names of the comparisons to run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"the comparisons to run: {', '.join(COMPARISONS)}")
    parser.add_argument("--full-size", action="store_true", help="without names, also run the large networks")
    add_out_argument(parser, "parity")
    given = parser.parse_args(arguments)
    if unknown := [name for name in given.names if name not in COMPARISONS]:
        parser.error(f"There is no comparison {', '.join(unknown)}: --help lists them.")
    if missing := missing_packages(given.names):
        parser.error(f"These comparisons need {missing}: run `make setup`, or name others.")
    if not given.names:
        wanted = [name for name, each in COMPARISONS.items() if given.full_size or not each.task.full_size]
        given.names = [name for name in wanted if not missing_packages([name])]
        if missing := missing_packages(wanted):  # fairseq does not exist for every platform and Python
            print(f"The comparisons with {missing} are left out: `make setup` installs what this machine can run.\n")
    return given


def missing_packages(names: Sequence[str]) -> str:
    """List the packages that some comparisons need, and that are not installed."""
    return ", ".join(sorted({package for name in names for package in COMPARISONS[name].missing_packages()}))


def main(arguments: Sequence[str] | None = None) -> None:
    given = parse(arguments)
    preload("benchmarks.parity.preload")
    failed = []
    with printed_table(["comparison".ljust(max(map(len, given.names)))], table.FIGURES) as print_row:
        for name in tqdm(given.names, unit="comparison", leave=False, disable=None):
            row = append_row(given.out, measure(name), SEED)
            print_row(name, *table.figures(row))
            if not agrees(row):
                failed.append(name)
    if failed:
        sys.exit(f"With the conventions aligned, the sides differ by {TOLERANCE:g} or more in {', '.join(failed)}.")


if __name__ == "__main__":
    main()
