"""Keeps a tiny run in training until a test has interrupted it."""

import time
from pathlib import Path

import lightning as L

BRAKE, BRAKING = Path("brake"), Path("braking")


class Brake(L.Callback):
    """Slows the steps down while the working directory has the file ``brake``, and then creates ``braking``."""

    def on_train_batch_end(self, trainer, *_):
        if BRAKE.exists():
            BRAKING.touch()
            time.sleep(0.5)
