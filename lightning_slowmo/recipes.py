"""The recipes' modules, under names that work after ``pip install`` as well as in a clone.

Example::

    from lightning_slowmo.recipes.evaluate import load_model
    from lightning_slowmo.recipes.images import ImageClassifier

Saved configurations and pickles name the package ``recipes``, so importing this module also takes that name.
"""

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

__path__: list[str] = []  # a package, all of whose modules are aliases


class _Finder(MetaPathFinder, Loader):
    """Finds each module of the package ``recipes`` below this module's name, and loads it only once."""

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = find_spec(_own_name(fullname)) if fullname.startswith(f"{__name__}.") else None
        return spec and ModuleSpec(fullname, self, origin=spec.origin)

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_own_name(module.__name__))

    def get_code(self, fullname: str) -> CodeType:
        """Return the program that ``python -m`` runs."""
        spec: Any = find_spec(_own_name(fullname))
        return spec.loader.get_code(spec.name)


def _own_name(alias: str) -> str:
    return "recipes" + alias.removeprefix(__name__)


def _install() -> None:
    """Import the package ``recipes`` without changing ``sys.path``, and alias its modules.

    Raises:
        ImportError: if the process has imported another package of that name.
    """
    here = Path(__file__).parent
    spec: Any = PathFinder.find_spec("recipes", [str(here / "bundled"), str(here.parent)])  # in a wheel, or in a clone
    if "recipes" not in sys.modules:
        sys.modules["recipes"] = module_from_spec(spec)
        spec.loader.exec_module(sys.modules["recipes"])
    elif not getattr(sys.modules["recipes"], "OF_LIGHTNING_SLOWMO", False):
        raise ImportError(
            f"{__name__} needs the module name 'recipes', which {sys.modules['recipes']!r} has taken. Rename that "
            "module, or load the weights that slowmo-evaluate --export writes."
        )
    sys.meta_path.insert(0, _Finder())  # Python's own finders would load a subpackage's modules a second time


_install()
