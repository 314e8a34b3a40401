"""Tells a checkpoint from weights that a script has exported from it, which may still contain its name."""

import pickle
from collections import OrderedDict
from pathlib import Path
from typing import Any, override
from zipfile import ZipFile

from lightning_slowmo.engine.migrations.files import KEY


def lacks_optimizers(file: Path) -> bool:
    """Return whether a file of ``torch.save`` certainly lacks the optimizer state that an exact resume needs."""
    try:
        with ZipFile(file) as archive:
            first = archive.namelist()[0]
            if not first.endswith("/data.pkl"):
                return False
            with archive.open(first) as pickled:
                content = _Outline(pickled).load()
        return _lacks_optimizers(content)
    except Exception:  # any file may be passed, and nothing is certain about one that cannot be read
        return False


def _lacks_optimizers(content: Any) -> bool:
    if not isinstance(content, dict) or KEY not in content:
        return True
    if "pytorch-lightning_version" in content or "optimizer_states" in content:
        return not content.get("optimizer_states")
    # Under Fabric, the script chooses an optimizer's key. Its state has the same keys as its fingerprints.
    keys = {key for prints in content[KEY]["optimizers"] for key in prints}
    entries = (entry for key, entry in content.items() if key != KEY and isinstance(entry, dict))
    return bool(keys) and all(map(keys.isdisjoint, entries))


class _Outline(pickle.Unpickler):
    """Reads only the built-in containers and values of a pickle. It imports nothing, and reads no tensor."""

    @override
    def find_class(self, module: str, name: str) -> Any:
        return OrderedDict if (module, name) == ("collections", "OrderedDict") else _Placeholder

    @override
    def persistent_load(self, _: Any) -> None:
        return None


class _Placeholder:
    """Stands for any other class or function, and ignores what it is given."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    __setstate__ = __setitem__ = __call__ = append = extend = add = __init__
