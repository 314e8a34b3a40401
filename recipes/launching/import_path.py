"""Keeps the current folder behind the installed packages in the processes that a launcher starts.

``python -m`` puts it first, where a stranger's ``joblib.py`` would run.
"""

import os
import sys

from lightning_slowmo.commands import find_own_modules
from recipes.configuration.search_path import CONF

SAFE_PATH = {"PYTHONSAFEPATH": "lightning-slowmo"}
"""The variable for the Python that one of Hydra's launchers starts. Its value tells it from the user's own."""

PYTHON = sys.executable, "-P"
"""The start of a command with which the recipes start a Python themselves."""


def export_recipes() -> None:
    """Let new processes find the recipes without the current folder, also in a clone that is not installed."""
    folders = [str(CONF.parent), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, dict.fromkeys(folders)))


def export_safe_path() -> None:
    """Keep the current folder from coming first in the processes that a launcher starts on this machine."""
    export_recipes()
    os.environ.update({name: os.environ.get(name) or value for name, value in SAFE_PATH.items()})


def enter_job() -> None:
    """In a launcher's job, find the user's modules again, and let the scripts that they start import as usual."""
    for name, value in SAFE_PATH.items():
        if os.environ.get(name) == value:
            del os.environ[name]
            find_own_modules()


enter_job()  # a job imports this module while it is unpickled, before the user's callbacks
