"""Entry points of the recipes, such as ``slowmo-train``.

They are outside ``lightning_slowmo`` because importing that package imports torch. This can take minutes on a cluster's
file system, and a SLURM job must install its signal handlers first.
"""

from __future__ import annotations

import os
import re
import runpy
import shlex
import sys
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

FAIRSEQ_NEEDS_OLDER_PYTHON = "Translation needs fairseq, which does not import on Python 3.14: use Python 3.10 to 3.13."


def train() -> None:
    """Train one experiment, or a sweep."""
    _run("recipes.train", "hydra", "torchvision", "sklearn")


def evaluate() -> None:
    """Evaluate saved weights."""
    _run("recipes.evaluate", "hydra", "torchvision", "sklearn")


def report() -> None:
    """Write tables and plots of finished runs."""
    _run("recipes.report", "hydra", "matplotlib")


def reproduce() -> None:
    """Train all runs of a table."""
    _run("recipes.reproduce", "hydra", "torchvision", "sklearn", "matplotlib")


def tune() -> None:
    """Select the hyperparameters of a table's rows."""
    _run("recipes.tune", "hydra", "torchvision", "sklearn")


def binarize() -> None:
    """Preprocess parallel text for translation."""
    if sys.version_info >= (3, 14):
        sys.exit(FAIRSEQ_NEEDS_OLDER_PYTHON)
    _run("recipes.translation", "hydra", "fairseq", extra="translation")


def install_command(extra: str) -> str:
    """Return the pip command that installs an extra's dependencies, wherever this package was installed from."""
    try:
        requirements = metadata.requires("lightning-slowmo") or []
    except metadata.PackageNotFoundError:  # a clone that is not installed
        return shlex.join(["pip", "install", f"{Path(__file__).parents[1]}[{extra}]"])
    needed = [line.partition(";")[0].strip() for line in requirements if re.search(f"extra == .{extra}.", line)]
    return shlex.join(["pip", "install", *needed])


def _run(module: str, *needs: str, extra: str = "recipes") -> None:
    """Run a module as ``python -m`` does, or exit if a package that it needs is missing."""
    missing = [name for name in needs if find_spec(name) is None]
    if missing:
        command = Path(sys.argv[0]).name
        sys.exit(f"{command} needs {', '.join(missing)} from the {extra} extra: {install_command(extra)}")
    top = Path(__file__).parents[1]
    bundled = top / "lightning_slowmo" / "bundled"
    folder = str(bundled if bundled.is_dir() else top)  # in a wheel, or in a clone
    sys.path[:0] = [folder, os.getcwd()]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))
    runpy.run_module(module, run_name="__main__", alter_sys=True)
