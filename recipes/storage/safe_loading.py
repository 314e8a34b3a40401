"""Loads a checkpoint with ``weights_only=True`` although ``save_hyperparameters()`` has stored objects in it.

The recipes rebuild a module from its configuration, so they need none of these objects. torch's restricted unpickler
gets an inert placeholder for each forbidden name: nothing that the file names is imported or called.
"""

import pickle
from pathlib import Path
from typing import Any

import torch

HYPERPARAMETERS = ("hyper_parameters", "hparams_type", "datamodule_hyper_parameters", "datamodule_hparams_type")
"""The checkpoint keys that ``save_hyperparameters()`` fills."""


class _Placeholder:
    def __init__(self, *_: Any) -> None:
        pass

    def __setstate__(self, _: Any) -> None:
        pass


class _DictPlaceholder(_Placeholder):
    def __new__(cls, *_: Any) -> Any:
        return {_Placeholder(): None}  # the unpickler sets items only on a plain dict


def load_safely(path: Path, **options: Any) -> dict[str, Any]:
    """Load a file with ``weights_only=True``, omitting its hyperparameters if they contain other objects.

    Args:
        path: the checkpoint file.
        options: arguments of ``torch.load``.

    Raises:
        pickle.UnpicklingError: if another part of the checkpoint contains such objects.
    """
    try:
        return torch.load(path, weights_only=True, **options)
    except pickle.UnpicklingError:
        names = sorted(torch.serialization.get_unsafe_globals_in_checkpoint(path))
    dicts = (".defaultdict", ".AttributeDict")
    placeholders: list[Any] = [(_DictPlaceholder if name.endswith(dicts) else _Placeholder, name) for name in names]
    try:
        with torch.serialization.safe_globals(placeholders):
            checkpoint = torch.load(path, weights_only=True, **options)
        affected = [key for key, value in checkpoint.items() if _has_placeholder(value, set())]
    except pickle.UnpicklingError, TypeError, AttributeError:
        raise pickle.UnpicklingError(f"it contains {', '.join(names[:5]) or 'Python objects'}") from None
    if needed := [key for key in affected if key not in HYPERPARAMETERS]:
        raise pickle.UnpicklingError(f"its entry {needed[0]!r} contains Python objects")
    return {key: value for key, value in checkpoint.items() if key not in affected}


def _has_placeholder(value: Any, seen: set[int]) -> bool:
    if isinstance(value, type):
        return issubclass(value, _Placeholder)
    if not isinstance(value, (dict, list, tuple, set)) or id(value) in seen:
        return isinstance(value, _Placeholder)
    seen.add(id(value))
    parts = [*value, *value.values()] if isinstance(value, dict) else value
    return any(_has_placeholder(part, seen) for part in parts)
