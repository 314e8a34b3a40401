"""Keeps track of the versions of the user's code with which a run has trained."""

from typing import Any

import lightning as L
from omegaconf import DictConfig

from recipes.configuration import own_code

KEY = "code_digests"
"""The key of the digests in a checkpoint."""


class CodeVersions(L.Callback):
    """Carries the digests of the user's code through checkpoints, so that a resume with edited code has both.

    Attributes:
        digests: see :mod:`recipes.configuration.own_code`.
        earlier: the digests that 0.20 has given the imported code, with today's.
    """

    def __init__(self, config: DictConfig) -> None:
        self._imported = own_code.digests(config)
        self.digests = self._imported
        self.earlier = own_code.earlier_digests(config)

    def on_save_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Add the digests."""
        if self.digests:
            checkpoint[KEY] = self.digests

    def on_load_checkpoint(self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]) -> None:
        """Put those of the checkpoint first."""
        self.digests = own_code.continued(own_code.updated(checkpoint.get(KEY, {}), self.earlier), self._imported)
