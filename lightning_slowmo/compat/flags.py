"""Flags of ``slowmo-plan`` that earlier versions had."""

import argparse
import sys
from typing import Any

GONE = {
    "--bucket-cap-mb": "messages have one size",
    "--shards": "the plan is for whole models",
    "--qsdp": "the plan is for whole models",
}
"""Flags that have no effect any more, and why."""


class Gone(argparse.Action):
    """Takes a flag, and says that it has no effect."""

    def __call__(self, parser: Any, namespace: Any, values: Any, flag: str | None = None) -> None:
        """Say so."""
        print(f"{flag} has no effect: {GONE[str(flag)]}.", file=sys.stderr)


def accept(parser: argparse.ArgumentParser) -> None:
    """Let a command take these flags."""
    for flag in GONE:
        parser.add_argument(flag, action=Gone, help=argparse.SUPPRESS)
