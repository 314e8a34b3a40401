"""The recipes' modules, under names that work after ``pip install`` as well as in a clone.

Example::

    from lightning_slowmo.recipes.evaluate import load_model
    from lightning_slowmo.recipes.images import ImageClassifier

Saved configurations and pickles name the package ``recipes``, so importing this module also takes that name.
"""

from __future__ import annotations

import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from typing import Any

__path__: list[str] = []  # a package, all of whose modules are aliases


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
    elif "recipes.compat.aliases" not in sys.modules:
        raise ImportError(
            f"{__name__} needs the module name 'recipes', which {sys.modules['recipes']!r} has taken. Rename that "
            "module, or load the weights that slowmo-evaluate --export writes."
        )
    from recipes.compat.aliases import _PackageAlias

    _PackageAlias(__name__, "recipes").install()


_install()
