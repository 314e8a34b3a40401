"""Translates the lines of the standard input with a model that ``slowmo-evaluate --export`` has written.

    echo "A dog runs on the beach." | slowmo-translate exported

The beam and the length penalty are those of the model's run. An export with bpecodes takes and gives plain text, and
any other takes and gives text in the encoding of its training data. The input is read as training reads its files. A
line that is too long for the model stays blank, and the command then ends with an error that has its number.
"""

import argparse
from pathlib import Path


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="slowmo-translate", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path, help="the exported model")
    parser.add_argument("--trust-code", action="store_true", help="run any code that the model's configuration names")
    return parser
