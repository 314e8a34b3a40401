"""Entry points of the commands, such as ``slowmo-train``.

They are outside ``lightning_slowmo`` because importing that package imports torch. This can take minutes on a cluster's
file system, and a SLURM job must install its signal handlers first. The rendezvous server and ``--help`` need no torch.
"""

from __future__ import annotations

import os
import re
import runpy
import shlex
import sys
from importlib import import_module, metadata
from importlib.util import find_spec, module_from_spec
from itertools import takewhile
from pathlib import Path
from typing import Any

FAIRSEQ_NEEDS_OLDER_PYTHON = "Translation needs fairseq, which does not import on Python 3.14: use Python 3.10 to 3.13."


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
    if sys.version_info >= (3, 14):
        sys.exit(FAIRSEQ_NEEDS_OLDER_PYTHON)
    _run("recipes.translation", "hydra", "fairseq", extra="translation", options="binarize")


def translate() -> None:
    """Translate text with an exported model."""
    if sys.version_info >= (3, 14):
        sys.exit(FAIRSEQ_NEEDS_OLDER_PYTHON)
    _run("recipes.translation._translate", "hydra", "fairseq", extra="translation", options="translate")


def plan() -> None:
    """Estimate step times and memory."""
    _import_without_torch("lightning_slowmo.plan").main()


def check() -> None:
    """Verify this package on the user's devices and network."""
    _answer_help("lightning_slowmo.self_check._options")
    import_module("lightning_slowmo.self_check.command").main()


def compare() -> None:
    """Compare algorithms on the user's model."""
    _answer_help("lightning_slowmo._compare_options")
    import_module("lightning_slowmo.compare").main()


def rendezvous() -> None:
    """Serve elastic workers."""
    _import_without_torch("lightning_slowmo.elastic.rendezvous").main()


def _answer_help(module: str) -> None:
    """Print the help of the parser that a module makes and exit, if the command line asks for it."""
    if {"-h", "--help"}.intersection(takewhile(lambda word: word != "--", sys.argv[1:])):
        _import_without_torch(module).make_parser().parse_args(["--help"])


def _import_without_torch(module: str) -> Any:
    """Import a module, and defer the package's ``__init__`` until one of its exports is used.

    ``importlib.util.LazyLoader`` would run it as soon as a submodule is imported.
    """
    if "lightning_slowmo" not in sys.modules:
        spec: Any = find_spec("lightning_slowmo")
        package = sys.modules[spec.name] = module_from_spec(spec)

        def initialize(name: str) -> Any:
            if name.startswith("__") and name not in ("__all__", "__version__"):  # inspect probes every module
                raise AttributeError(name)
            del vars(package)["__getattr__"]
            spec.loader.exec_module(package)
            return getattr(package, name)

        vars(package)["__getattr__"] = initialize
    return import_module(module)


def install_command(extra: str) -> str:
    """Return the pip command that installs an extra's dependencies, wherever this package was installed from."""
    try:
        requirements = metadata.requires("lightning-slowmo") or []
    except metadata.PackageNotFoundError:  # a clone that is not installed
        return shlex.join(["pip", "install", f"{Path(__file__).parents[1]}[{extra}]"])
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
        options: the module of ``recipes.configuration._command_lines`` with its help, if it imports torch at once.
        trains: whether the command runs the user's modules. Otherwise the current folder stays out of the import path,
            even out of its end, where it could supply a package that a library imports only if it exists.
    """
    missing = [name for name in needs if find_spec(name) is None]
    if missing:
        command = Path(sys.argv[0]).name
        sys.exit(f"{command} needs {', '.join(missing)} from the {extra} extra: {install_command(extra)}")
    top = Path(__file__).parents[1]
    bundled = top / "lightning_slowmo" / "bundled"
    folder = str(bundled if bundled.is_dir() else top)  # in a wheel, or in a clone
    sys.path.insert(0, folder)
    if trains:
        find_own_modules()
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))
    if options:
        _answer_help(f"recipes.configuration._command_lines.{options}")
    runpy.run_module(module, run_name="__main__", alter_sys=True)
