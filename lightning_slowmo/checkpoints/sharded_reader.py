"""The one reader of sharded folders, for which ``weights_only`` means what it means for ``torch.load``.

torch's own reader unpickles a folder's ``.metadata``, and its values that are not tensors, without restriction.

Patches ``torch.distributed.checkpoint.load`` while Lightning reads a folder, since Lightning takes no reader, and the
Trainer's restoring of a module, since it passes no ``weights_only`` to a strategy that loads after its set-up.
"""

import pickle
from contextlib import AbstractContextManager
from dataclasses import is_dataclass
from enum import EnumMeta
from functools import partial
from io import BytesIO
from pathlib import Path, PurePath
from typing import Any, override

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import filesystem, load, metadata
from torch.distributed.checkpoint._traverse import set_element

from lightning_slowmo.attributes import temporarily

COMMITTED = ".committed"
"""The name of a complete subfolder whose files have yet to be moved up."""

_METADATA_GLOBALS = {
    **{("torch", name): value for name, value in vars(torch).items() if isinstance(value, torch.dtype)},
    **{
        (module.__name__, name): value
        for module, names in ((metadata, [*vars(metadata)]), (filesystem, ["_StorageInfo"]))
        for name in names
        if is_dataclass(value := getattr(module, name)) or isinstance(value, EnumMeta)
    },
    **{(module, name): PurePath for module in ("pathlib", "pathlib._local") for name in ("PosixPath", "WindowsPath")},
    ("builtins", "getattr"): EnumMeta.__getitem__,  # some versions of Python pickle an enum's member by its name
    ("torch", "Size"): torch.Size,
    ("torch.serialization", "_get_layout"): torch.serialization._get_layout,
}
"""What ``.metadata`` may name: classes that only hold data. torch's restricted unpickler lacks its pickle protocol."""


class _MetadataUnpickler(pickle.Unpickler):
    @override
    def find_class(self, module: str, name: str) -> Any:
        if (module, name) not in _METADATA_GLOBALS:
            raise pickle.UnpicklingError(
                f"The checkpoint's .metadata contains {module}.{name}, which could run code. If you trust the "
                "checkpoint, load it with weights_only=False."
            )
        return _METADATA_GLOBALS[module, name]


def newest_file(folder: Path, name: str) -> Path:
    """Return the path of a folder's file, which a killed save may have committed without moving it into place."""
    return committed if (committed := folder / COMMITTED / name).is_file() else folder / name


class FolderReader(dcp.FileSystemReader):
    """Reads a folder's ``.metadata`` at once, and then any of its entries. It changes no file.

    Raises:
        pickle.UnpicklingError: if the metadata contains an object that ``weights_only`` forbids.
    """

    def __init__(self, path: Path, weights_only: bool | None) -> None:
        super().__init__(path)
        self._weights_only = weights_only
        with newest_file(path, ".metadata").open("rb") as file:
            self.metadata = pickle.load(file) if weights_only is False else _MetadataUnpickler(file).load()
        for stored in self.metadata.storage_data.values() if (path / COMMITTED).is_dir() else ():
            stored.relative_path = str(newest_file(path, stored.relative_path).relative_to(path))

    @override
    def read_metadata(self, *_: Any, **__: Any) -> dcp.Metadata:
        """Return the metadata that the constructor has read."""
        return self.metadata

    def load(self, state: dict[str, Any], **options: Any) -> None:
        """Read the entries of a state in place, as ``torch.distributed.checkpoint.load`` does with these options.

        Raises:
            pickle.UnpicklingError: if one of them contains an object that ``weights_only`` forbids.
        """
        try:
            load(state, storage_reader=self, planner=_Planner(self._weights_only), **options)
        except dcp.CheckpointException as failure:  # it is no Exception, and hides its cause
            errors = (error for error, _ in failure.failures.values())
            raise next((error for error in errors if isinstance(error, pickle.UnpicklingError)), failure) from None


class _Planner(dcp.DefaultLoadPlanner):
    def __init__(self, weights_only: bool | None) -> None:
        super().__init__()
        self._weights_only = weights_only

    @override
    def load_bytes(self, read_item: dcp.ReadItem, value: BytesIO) -> None:
        loaded = torch.load(value, weights_only=self._weights_only)
        set_element(self.original_state_dict, self.mappings[read_item.dest_index.fqn], loaded)


def reading_folders(weights_only: bool | None) -> AbstractContextManager[None]:
    """In this context, let Lightning read sharded folders with :class:`FolderReader`."""
    return temporarily(dcp, load=partial(_load_for_lightning, weights_only))


def _load_for_lightning(weights_only: bool | None, state: dict[str, Any], checkpoint_id: Path) -> None:
    FolderReader(Path(checkpoint_id), weights_only).load(state)


class LoadsAfterSetup:
    """Lets the Trainer restore the module before the set-up, and postpones that call with its ``weights_only``."""

    restore_checkpoint_after_setup: Any = True

    def connect(self, model: Any) -> None:
        """Take the module at the start of each call of the Trainer."""
        super().connect(model)  # type: ignore[misc]
        if model._trainer:
            connector, self.restore_checkpoint_after_setup = model._trainer._checkpoint_connector, False
            connector._restore_modules_and_callbacks = partial(self._postpone, connector)

    def _postpone(self, connector: Any, *args: Any, **kwargs: Any) -> None:
        def restore(*_: Any, **__: Any) -> None:
            del connector._restore_modules_and_callbacks
            connector._restore_modules_and_callbacks(*args, **kwargs)

        connector._restore_modules_and_callbacks, self.restore_checkpoint_after_setup = restore, True
