"""Entry points of the recipes: ``slowmo-train``, ``slowmo-evaluate``, ``slowmo-report`` and ``slowmo-reproduce``."""

from __future__ import annotations

import os
import runpy
import sys
from importlib.util import find_spec
from pathlib import Path


def train() -> None:
    """Run ``recipes/train.py``."""
    _run("recipes.train", "hydra", "torchvision", "sklearn")


def evaluate() -> None:
    """Run ``recipes/evaluate.py``."""
    _run("recipes.evaluate", "hydra", "torchvision", "sklearn")


def report() -> None:
    """Run ``recipes/report``."""
    _run("recipes.report", "hydra", "matplotlib")


def reproduce() -> None:
    """Run ``recipes/reproduce``."""
    _run("recipes.reproduce", "hydra", "torchvision", "sklearn", "matplotlib")


def _run(module: str, *needs: str) -> None:
    """Run a module as ``python -m`` does, or exit if a package that it needs is missing."""
    missing = [name for name in needs if find_spec(name) is None]
    if missing:
        command = Path(sys.argv[0]).name
        sys.exit(
            f"{command} needs {', '.join(missing)} from the recipes extra: pip install 'lightning-slowmo[recipes]'"
        )
    here = Path(__file__).parent
    folder = str(here / "bundled" if (here / "bundled").is_dir() else here.parent)  # in a wheel, or in a checkout
    sys.path[:0] = [folder, os.getcwd()]
    if "torch" not in sys.modules:  # the package has skipped its imports, and must run them when a run needs it
        del sys.modules["lightning_slowmo"]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))
    runpy.run_module(module, run_name="__main__", alter_sys=True)
