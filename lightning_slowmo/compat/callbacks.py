"""The callbacks of 0.2, for either Lightning."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from lightning_slowmo.compat.deprecated import deprecated


def callbacks(package: ModuleType) -> dict[str, type]:
    """Make the callbacks for ``lightning.pytorch`` or ``pytorch_lightning``."""

    class EMAAtSync(package.callbacks.EMAWeightAveraging):  # type: ignore[name-defined]
        """A moving average of the weights that is taken at syncs, when all workers hold the same."""

        def on_train_batch_end(self, trainer: Any, *rest: Any, **named: Any) -> None:
            """Take the weights into the average, unless workers differ."""
            engine = getattr(trainer.strategy, "engine", None)
            if engine is None or all(runtime.equal for runtime in engine.runtimes):
                super().on_train_batch_end(trainer, *rest, **named)

    class PruneConsensus(package.callbacks.ModelPruning):  # type: ignore[name-defined]
        """Pruning of the workers' mean, so that masks are equal on all workers."""

        def __init__(self, *arguments: Any, **named: Any) -> None:
            deprecated("PruneConsensus", "Prune on all workers inside `with trainer.strategy.consensus():`.")
            super().__init__(*arguments, **named)

        def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
            """Prune the mean."""
            with trainer.strategy.consensus():
                super().on_train_epoch_end(trainer, pl_module)

    return {"EMAAtSync": EMAAtSync, "PruneConsensus": PruneConsensus}
