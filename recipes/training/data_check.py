"""Checks the data that the ranks of a run have found, before its first step."""

import os
import warnings
from typing import Any

import lightning as L
from omegaconf import DictConfig

from recipes.configuration import credentials, environment
from recipes.configuration.fingerprint import Digest, are_different, data_identity, is_built_in
from recipes.configuration.inventory import Inventory, check_inventory, described, inventory_of, report_lines
from recipes.storage.data_files import Listing, Writes, are_edited, listing_of, signatures_of
from recipes.storage.other_data import IDENTITY
from recipes.tracking.logs import note
from recipes.training.callbacks import from_all_ranks


def writes_of(config: DictConfig) -> Writes:
    """Return what notes the files that a run's data module writes. One process of each node does."""
    is_first_of_node = os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0")) == "0"
    return Writes(config.data if is_first_of_node else None)


class CheckData(L.Callback):
    """Prints the data's inventory, and stops a run whose data cannot be right or differ between its nodes.

    Args:
        config: the resolved configuration.
        writes: the result of :func:`writes_of`, from before the data module was built.

    Attributes:
        inventory: what the data module has found.
        is_other: on rank 0, whether the run continues a checkpoint that was trained on other data.
    """

    def __init__(self, config: DictConfig, writes: Writes) -> None:
        self.config, self._writes = config, writes
        self.inventory: Inventory = {}
        self.is_other = False
        self._identity: dict[str, Any] = {}
        self._listing: Listing | None = None

    def setup(self, trainer: Any, pl_module: L.LightningModule, stage: str) -> None:
        """Collective: compare the ranks' data, which Lightning has just set up.

        Raises:
            ValueError: on every rank, if the data differ or do not fit the model.
        """
        if stage != "fit":
            return
        self.inventory = inventory_of(trainer.datamodule)
        first, *others = from_all_ranks(self.inventory)
        self._writes.note()  # all ranks have set up their data by now
        for rank, other in enumerate(others, 1):
            if other != first:
                raise ValueError(
                    f"Rank 0 found {described(first)}, but rank {rank} found {described(other)}. Copy the same data "
                    "to every node."
                )
        if trainer.is_global_zero:
            for line in report_lines(self.inventory, self.config.get("paper")):
                note(line, self.config.run.folder)
        check_inventory(self.inventory, self.config)
        if trainer.is_global_zero:
            self._identify(trainer.datamodule)

    def _identify(self, module: Any) -> None:
        data, digest = self.config.data or {}, Digest()
        self._identity = data_identity(data, module, digest) | {"data_files": None}
        paths = self._identity["data_paths"]  # a URL may hold a key
        self._identity["data_paths"] = credentials.masked({key: environment.redacted(paths[key]) for key in paths})
        if digest.is_partial or not is_built_in(data):
            self._listing = listing_of(data)
            self._identity["data_files"] = signatures_of(self._listing)

    def on_save_checkpoint(self, trainer: Any, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Add what identifies the data."""
        checkpoint[IDENTITY] = self._identity

    def on_load_checkpoint(self, trainer: Any, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Warn if the checkpoint was trained on data with other content, as one that ``ckpt_path`` names can be."""
        had, now = checkpoint.get(IDENTITY), self._identity
        if not had or not now:
            return
        files, is_ours = had.get("data_files"), is_built_in(self.config.data or {})
        differs = are_different(had["data_fingerprint"], now["data_fingerprint"])
        self.is_other = are_edited(files, now["data_files"]) or (differs and is_ours)
        if self.is_other or (differs and (not files or had["data_paths"] != now["data_paths"])):
            before, after = (" and ".join(each["data_paths"].values()) or "its data" for each in (had, now))
            warnings.warn(
                f"The checkpoint was trained on {before}, and this run continues on {after}, whose content differs. "
                "To start at step 0, use another output folder and no ckpt_path.",
                stacklevel=1,
            )
        if files and not self.is_other:  # a killed run has not noted the kinds of files that its training wrote
            self._listing = {kind: each for kind, each in (self._listing or {}).items() if kind in files}
            now["data_files"] = signatures_of(self._listing)

    def _recorded(self) -> dict[str, Any]:
        """Return the fields of the run's record that describe its data. Only rank 0 has their fingerprint."""
        if (files := self._identity.get("data_files")) and not is_built_in(self.config.data):
            # Runs in parallel may since have noted some of the files as their module's.
            self._identity["data_files"] = signatures_of(self._listing) or files
        return {"inventory": self.inventory, **self._identity}
