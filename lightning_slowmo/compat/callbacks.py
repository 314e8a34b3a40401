"""The deprecated callbacks of 0.2, for ``lightning`` and ``pytorch_lightning``."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from lightning_slowmo.compat.deprecated import deprecated


def callbacks(package: ModuleType) -> dict[str, type]:
    """Return the callback classes for ``lightning.pytorch`` or ``pytorch_lightning``, by name."""

    class EMAAtSync(package.callbacks.EMAWeightAveraging):  # type: ignore[name-defined]
        """An exponential moving average of the weights that is updated only when the workers are in sync."""

        def on_train_batch_end(self, trainer: Any, *args: Any, **kwargs: Any) -> None:
            """Update the moving average if all workers have the same weights."""
            engine = getattr(trainer.strategy, "engine", None)
            if engine is None or all(runtime.parameters_identical for runtime in engine.runtimes):
                super().on_train_batch_end(trainer, *args, **kwargs)

    class PruneConsensus(package.callbacks.ModelPruning):  # type: ignore[name-defined]
        """Prunes the averaged model, so that all workers get the same masks."""

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            deprecated("PruneConsensus", "Prune on all workers inside `with trainer.strategy.consensus():`.")
            super().__init__(*args, **kwargs)

        def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
            """Prune the averaged model."""
            with trainer.strategy.consensus():
                super().on_train_epoch_end(trainer, pl_module)

    return {"EMAAtSync": EMAAtSync, "PruneConsensus": PruneConsensus}
