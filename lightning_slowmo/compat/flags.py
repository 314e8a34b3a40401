"""Deprecated flags and module attributes of ``slowmo-plan``."""

import argparse
import sys
from typing import Any

from lightning_slowmo.cost_model import HIDDEN, TRAFFIC

EARLIER_NAMES = {"HIDDEN": HIDDEN, "PRESETS": TRAFFIC, "TRAFFIC": TRAFFIC}
"""What ``plan.py`` defined before the cost model had its own module."""

DEPRECATED = {
    "--bucket-cap-mb": "messages have one size",
    "--qsdp": "the plan covers only the links between workers",
}
"""Flags that no longer have an effect, with the reason."""


class IgnoredFlag(argparse.Action):
    """An argparse action that ignores its flag and prints a notice."""

    def __call__(self, parser: Any, namespace: Any, values: Any, flag: str | None = None) -> None:
        """Print why the flag has no effect."""
        print(f"{flag} has no effect: {DEPRECATED[str(flag)]}.", file=sys.stderr)


def accept(parser: argparse.ArgumentParser) -> None:
    """Add the deprecated flags to a parser, hidden from its help."""
    for flag in DEPRECATED:
        parser.add_argument(flag, action=IgnoredFlag, help=argparse.SUPPRESS)
