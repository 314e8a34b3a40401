"""The strategies for the ``pytorch_lightning`` package."""

from typing import ClassVar

import pytorch_lightning
from pytorch_lightning import strategies
from torch.torch_version import TorchVersion

from lightning_slowmo.strategies.quantized import QuantizedMixin
from lightning_slowmo.strategies.quantized_fsdp import QuantizedShardedMixin
from lightning_slowmo.strategies.sharded import ShardedMixin
from lightning_slowmo.strategies.simulated import SimulatedMixin
from lightning_slowmo.strategies.trainer import SlowMoMixin

# ``lightning`` requires that package without a version, so pip leaves an old one in place when it upgrades Lightning.
if TorchVersion(pytorch_lightning.__version__) < "2.6.6.dev0":
    raise ImportError(
        f"The strategies for pytorch_lightning need its version 2.6.6 or newer, but {pytorch_lightning.__version__} is "
        "installed: run `pip install --upgrade pytorch-lightning`, or use lightning.Trainer."
    )


class SlowMoStrategy(SlowMoMixin, strategies.DDPStrategy):  # type: ignore[misc]  # noqa: D101
    __doc__ = SlowMoMixin.__doc__

    package: ClassVar = pytorch_lightning


class QuantizedStrategy(QuantizedMixin, strategies.DDPStrategy):  # type: ignore[misc]  # noqa: D101
    __doc__ = QuantizedMixin.__doc__

    package: ClassVar = pytorch_lightning


class SimulatedStrategy(SimulatedMixin, strategies.SingleDeviceStrategy):  # type: ignore[misc]  # noqa: D101
    __doc__ = SimulatedMixin.__doc__

    package: ClassVar = pytorch_lightning


class SlowMoModelParallelStrategy(ShardedMixin, strategies.ModelParallelStrategy):  # type: ignore[misc]  # noqa: D101
    __doc__ = ShardedMixin.__doc__

    package: ClassVar = pytorch_lightning


class QuantizedModelParallelStrategy(QuantizedShardedMixin, strategies.ModelParallelStrategy):  # type: ignore[misc]  # noqa: D101
    __doc__ = QuantizedShardedMixin.__doc__

    package: ClassVar = pytorch_lightning
