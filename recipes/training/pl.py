"""The classes that the recipes need for modules of the ``pytorch_lightning`` package."""

from typing import ClassVar

import lightning as L
import pytorch_lightning
from pytorch_lightning.strategies import SingleDeviceStrategy

from lightning_slowmo.strategies.simulated import SimulatedMixin


class SimulatedStrategy(SimulatedMixin, SingleDeviceStrategy):  # type: ignore[misc]
    """Simulates all workers on one device, as :class:`lightning_slowmo.SimulatedStrategy` does."""

    package: ClassVar = pytorch_lightning


class Callback(pytorch_lightning.Callback, L.Callback):  # type: ignore[misc]
    """A base class that puts this package's empty hooks before those of ``lightning``."""
