"""Rewrite a file of torch.save that names classes of lightning-slowmo under the paths of an earlier release.

Such a file is a whole pickled model, or a checkpoint whose hyperparameters hold a configuration. Reading it can run
any code, so pass only files that you trust. The original is kept, with the further suffix .original.
"""

import argparse
import pickle
import re
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from lightning_slowmo.engine.migrations.moved_modules import PACKAGE

RETIRED_HOOKS = "BeforeLoading", "LoadHook", "ForwardHook"
"""The hooks that 0.5 and 0.6 have left on a model. They served an engine that is not in the file."""


class RetiredHook:
    """Takes the place of such a hook."""

    def __call__(self, *_: Any) -> None:
        """Do nothing."""


class Unpickler(pickle.Unpickler):
    """Finds a class or function of this package by its name, if it is not in the module that a file names."""

    def find_class(self, module: str, name: str) -> Any:
        """Return the object of a name.

        Raises:
            UnpicklingError: if this package has nothing of that name.
        """
        if module.partition(".")[0] != PACKAGE.name:
            return super().find_class(module, name)
        if name in RETIRED_HOOKS:
            return RetiredHook
        with suppress(ModuleNotFoundError, AttributeError):
            return super().find_class(module, name)
        if name in (package := import_module(PACKAGE.name)).__all__:
            return getattr(package, name)
        for file in sorted(PACKAGE.rglob("*.py")):  # importing them all would need the optional kernels
            if re.search(rf"^(class|def) {re.escape(name)}\b", file.read_text(encoding="utf-8"), re.MULTILINE):
                return getattr(import_module(".".join(file.relative_to(PACKAGE.parent).with_suffix("").parts)), name)
        raise pickle.UnpicklingError(f"This version has no {module}.{name}: export the weights with the one that has.")


def _remove_retired_hooks(content: Any) -> None:
    from torch.nn import Module
    from torch.utils._pytree import tree_leaves

    modules = (module for leaf in tree_leaves(content) if isinstance(leaf, Module) for module in leaf.modules())
    for hooks in (value for module in modules for name, value in vars(module).items() if name.endswith("_hooks")):
        for key, hook in [*hooks.items()] if isinstance(hooks, dict) else ():
            if isinstance(getattr(hook, "hook", hook), RetiredHook):  # torch wraps the hooks of load_state_dict
                del hooks[key]


def rewrite(file: Path) -> Path:
    """Rewrite a file with today's paths, and return the path of the original.

    Raises:
        FileExistsError: if that path is taken.
    """
    import torch  # not for --help

    original, partial = (file.with_name(file.name + suffix) for suffix in (".original", ".partial"))
    if original.exists():
        raise FileExistsError(f"{original} exists, so {file} has been rewritten already.")
    reader = SimpleNamespace(__name__="pickle", Unpickler=Unpickler, load=pickle.load)
    content = torch.load(file, pickle_module=reader, weights_only=False)
    _remove_retired_hooks(content)
    torch.save(content, partial)
    file.rename(original)
    partial.rename(file)
    return original


def main(arguments: Sequence[str] | None = None) -> None:
    """Rewrite the files that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE", help="a file that torch.save has written")
    for file in parser.parse_args(arguments).files:
        try:
            print(f"Rewrote {file}. The original is {rewrite(file)}.")
        except (OSError, ImportError, AttributeError, EOFError, RuntimeError, pickle.UnpicklingError) as error:
            parser.exit(1, f"{file} is unchanged: {error}\n")


if __name__ == "__main__":
    main()
