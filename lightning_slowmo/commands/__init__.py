"""Entry points of the commands, such as ``slowmo-train``.

This module does not import torch, which can take minutes on a cluster's file system: a SLURM job must install its
signal handlers first, and ``--help`` needs no torch.
"""

import os
import re
import runpy
import shlex
import sys
from importlib import import_module, metadata
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path


def train() -> None:
    """Train one experiment, or a sweep."""
    _run("recipes.train", "hydra", "torchvision", "sklearn", trains=True)


def evaluate() -> None:
    """Evaluate saved weights."""
    _run("recipes.evaluate", "hydra", "torchvision", "sklearn", options="evaluate")


def report() -> None:
    """Write tables and plots of finished runs."""
    _run("recipes.report", "hydra", "matplotlib", options="report")


def reproduce() -> None:
    """Train all runs of a table."""
    _run("recipes.reproduce", "hydra", "torchvision", "sklearn", "matplotlib", trains=True)


def tune() -> None:
    """Select the hyperparameters of a table's rows."""
    _run("recipes.tune", "hydra", "torchvision", "sklearn", trains=True)


def binarize() -> None:
    """Preprocess parallel text for translation."""
    _run("recipes.translation", "hydra", "fairseq", extra="translation", options="binarize")


def translate() -> None:
    """Translate text with an exported model."""
    _run("recipes.translation.translate", "hydra", "fairseq", extra="translation", options="translate")


def self_check() -> None:
    """Verify this package on the user's devices and network."""
    _answer_help("lightning_slowmo.commands.check.options")
    import_module("lightning_slowmo.commands.check.command").main()


def compare() -> None:
    """Compare algorithms on the user's model."""
    _answer_help("lightning_slowmo.commands.compare_options")
    import_module("lightning_slowmo.compare").main()


def _answer_help(module: str) -> None:
    """Print the help of the parser that a module makes and exit, if the command line asks for it."""
    if {"-h", "--help"}.intersection(takewhile(lambda word: word != "--", sys.argv[1:])):
        import_module(module).make_parser().parse_args(["--help"])


def install_command(extra: str) -> str:
    """Return the pip command that installs an extra's dependencies, wherever this package was installed from."""
    try:
        requirements = metadata.requires("lightning-slowmo") or []
    except metadata.PackageNotFoundError:  # a clone that is not installed
        return shlex.join(["pip", "install", f"{Path(__file__).parents[2]}[{extra}]"])
    needed = [line.partition(";")[0].strip() for line in requirements if re.search(f"extra == .{extra}.", line)]
    return shlex.join(["pip", "install", *needed])


def find_own_modules() -> None:
    """Make the modules in the current folder importable, unless an installed package has the same name."""
    sys.path.append(os.getcwd())


def _run(module: str, *needs: str, extra: str = "recipes", options: str | None = None, trains: bool = False) -> None:
    """Run a module as ``python -m`` does, or exit if a package that it needs is missing.

    Args:
        module: the command's module.
        needs: the packages that it imports.
        extra: the extra that installs them.
        options: the module of ``recipes.configuration.command_lines`` with its help, if it imports torch at once.
        trains: whether the command runs the user's modules. Otherwise the current folder stays out of the import path,
            even out of its end, where it could supply a package that a library imports only if it exists.
    """
    missing = [name for name in needs if find_spec(name) is None]
    if missing:
        command = Path(sys.argv[0]).name
        sys.exit(f"{command} needs {', '.join(missing)} from the {extra} extra: {install_command(extra)}")
    top = Path(__file__).parents[2]
    bundled = top / "lightning_slowmo" / "bundled"
    folder = str(bundled if bundled.is_dir() else top)  # in a wheel, or in a clone
    sys.path.insert(0, folder)
    if trains:
        find_own_modules()
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))
    if options:
        _answer_help(f"recipes.configuration.command_lines.{options}")
    runpy.run_module(module, run_name="__main__", alter_sys=True)
