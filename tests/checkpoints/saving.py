"""Short fits of two simulated workers, in which a script saves checkpoints and changes their files."""

from pathlib import Path

from lightning.pytorch.callbacks import LambdaCallback

from lightning_slowmo import SimulatedStrategy, SlowMo
from tests.strategies.models import Regression, data, numbers, trainer

INEXACT, LEFTOVERS = ".*[rR]esuming from (the averaged|its weights)", ".* per-worker files have no checkpoint"


def fit(script=None, resume=None, io=None, epochs=4, saving=(), **options):
    """Train epochs of two steps, and call ``script(save, epoch)`` after each."""

    def on_end(fitting, _):
        if script:
            script(fitting.save_checkpoint, fitting.current_epoch)

    strategy = SimulatedStrategy(SlowMo(sync_every=5), workers=2, checkpoint_io=io, **options)
    callbacks = [LambdaCallback(on_train_epoch_end=on_end), *saving]
    fitting = trainer(1, strategy, max_epochs=epochs, callbacks=callbacks, enable_checkpointing=bool(saving))
    fitting.fit(Regression(adam=True), data(0, 16), ckpt_path=resume)
    return fitting


def weights(fitting):
    return numbers(fitting.lightning_module)


def owners(folder="."):
    """Return the checkpoints that have a per-worker folder."""
    return sorted(path.stem for path in Path(folder).glob(".slowmo/workers/*"))
