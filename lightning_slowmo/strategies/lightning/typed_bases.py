"""Lightning's classes as the type checker sees them in the strategies.

A mixin serves both ``lightning`` and ``pytorch_lightning``, so at run time it has no such base: its subclass adds one.
"""

from typing import TYPE_CHECKING, override

import lightning.pytorch

if TYPE_CHECKING:
    from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy, SingleDeviceStrategy

    class Strategy(lightning.pytorch.strategies.Strategy):
        """A strategy whose hooks run after it has been connected to a module."""

        @property
        @override
        def lightning_module(self) -> lightning.pytorch.LightningModule: ...

    class Trainer(lightning.pytorch.Trainer):
        """The Trainer, with the attributes that its connectors set and that it does not declare."""

        callbacks: list[lightning.pytorch.Callback]
        fast_dev_run: int | bool
        log_every_n_steps: int
        _val_check_time_interval: float | None

else:
    DDPStrategy = ModelParallelStrategy = SingleDeviceStrategy = Strategy = object
    Trainer = lightning.pytorch.Trainer

__all__ = ["DDPStrategy", "ModelParallelStrategy", "SingleDeviceStrategy", "Strategy", "Trainer"]
