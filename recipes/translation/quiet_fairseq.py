"""Import fairseq with a clear error if that fails, and undo the side effects of the import.

Some fairseq modules call ``logging.basicConfig``, even at level DEBUG, which would enable debug output for every
library. fairseq also registers Hydra configs under names such as ``optimizer/adam``; from the second job of a sweep on,
Hydra would validate the files of the same names in ``conf/`` against them.

fairseq decorates a few functions with ``torch.jit.script``, which torch 2.16 removed. They then run as plain Python.
It also imports a private class that ``dataclasses`` no longer has, and recognizes ``Optional`` by its former text.

Patches ``torch.jit.script`` and ``dataclasses._MISSING_TYPE`` only while fairseq is imported, and fairseq's
``interpret_dc_type`` for good.
"""

import copy
import dataclasses
import logging
import sys
import warnings
from types import ModuleType, NoneType
from typing import Any, get_args
from unittest.mock import patch

import hydra
import numpy
import torch
import wrapt
from hydra.core.config_store import ConfigStore

from lightning_slowmo.commands import install_command
from recipes.configuration.hydra_versions import IS_1_3


@wrapt.when_imported("fairseq.dataclass.utils")
def _recognize_optional_types(utils: ModuleType) -> None:
    """Give fairseq's parsers the type inside an ``Optional``. The first are built while fairseq is imported."""
    interpret = utils.interpret_dc_type

    def interpret_optional(kind: Any) -> Any:
        return get_args(kind)[0] if NoneType in get_args(kind) else interpret(kind)

    utils.interpret_dc_type = interpret_optional  # type: ignore[attr-defined]


for _name in ("fairseq", "fairseq_cli"):
    logging.getLogger(_name).setLevel(logging.WARNING)

_root = logging.getLogger()
_handlers, _level = list(_root.handlers), _root.level
_store = ConfigStore.instance()
_stored = copy.deepcopy(_store.repo)
try:
    with (
        patch.object(torch.jit, "script", lambda function: function, create=True),
        patch.object(dataclasses, "_MISSING_TYPE", type(dataclasses.MISSING), create=True),
        warnings.catch_warnings(),  # deprecation warnings within fairseq, which users cannot act on
    ):
        if not sys.warnoptions:
            warnings.simplefilter("ignore")
        import fairseq
        import fairseq_cli.preprocess
        import sacrebleu
        import sacremoses
        import subword_nmt
except Exception as error:
    if not IS_1_3:
        raise ImportError(
            f"Translation needs Hydra 1.3, because fairseq does not import with Hydra {hydra.__version__}. Install it "
            f"in an environment of its own: {install_command('translation')}"
        ) from error
    if isinstance(error, ModuleNotFoundError) and "." not in str(error.name):
        raise ImportError(
            f"Translation needs fairseq, sacrebleu, sacremoses and subword-nmt, but {error.name!r} cannot be imported. "
            f"Install them with: {install_command('translation')}"
        ) from error
    raise ImportError(  # for example, fairseq imports a submodule that a newer torch has removed
        f"Translation needs fairseq, which is incompatible with torch {torch.__version__} and numpy "
        f"{numpy.__version__}: {type(error).__name__}: {error}. Install older versions of them."
    ) from error
finally:
    _root.handlers[:] = _handlers
    _root.setLevel(_level)
    _store.repo = _stored

__all__ = ["fairseq", "fairseq_cli", "sacrebleu", "sacremoses", "subword_nmt"]
