"""Checks the data that the ranks of a run have found, before its first step."""

from __future__ import annotations

import warnings
from typing import Any

import lightning as L
from omegaconf import DictConfig

from recipes.configuration._fingerprint import are_different, data_identity
from recipes.configuration.inventory import Inventory, check_inventory, described, inventory_of, report_lines
from recipes.tracking.logs import note
from recipes.training.callbacks import from_all_ranks

_KEY = "data_identity"
"""Checkpoint key of the paths and the fingerprint of the data."""


class CheckData(L.Callback):
    """Prints the data's inventory, and stops a run whose data cannot be right or differ between its nodes.

    Args:
        config: the resolved configuration.

    Attributes:
        inventory: what the data module has found.
    """

    def __init__(self, config: DictConfig) -> None:
        self.config = config
        self.inventory: Inventory = {}
        self._identity: dict[str, Any] = {}

    def setup(self, trainer: Any, pl_module: L.LightningModule, stage: str) -> None:
        """Collective: compare the ranks' data, which Lightning has just set up.

        Raises:
            ValueError: on every rank, if the data differ or do not fit the model.
        """
        if stage != "fit":
            return
        self.inventory = inventory_of(trainer.datamodule)
        first, *others = from_all_ranks(self.inventory)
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
            self._identity = data_identity(self.config.data or {}, trainer.datamodule)

    def on_save_checkpoint(self, trainer: Any, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Add the paths and the fingerprint of the data."""
        checkpoint[_KEY] = self._identity

    def on_load_checkpoint(self, trainer: Any, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Warn if the checkpoint was trained on another path with other content."""
        had, now = checkpoint.get(_KEY), self._identity
        if not had or not now or had["data_paths"] == now["data_paths"]:
            return
        if are_different(had["data_fingerprint"], now["data_fingerprint"]):
            before, after = (" and ".join(each["data_paths"].values()) or "the default data" for each in (had, now))
            warnings.warn(
                f"The checkpoint was trained on {before}, and this run continues on {after}, whose content differs. "
                "To start at step 0, use another output folder and no ckpt_path.",
                stacklevel=1,
            )

    def _recorded(self) -> dict[str, Any]:
        """Return the fields of the run's record that describe its data. Only rank 0 has their fingerprint."""
        return {"inventory": self.inventory, **self._identity}
