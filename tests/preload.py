"""What most tests need, loaded once: by pytest, and by the server from which worker processes are forked."""

import atexit
import gc
from getpass import getuser
from pathlib import Path
from tempfile import gettempdir

import hydra  # noqa: F401
import lightning  # noqa: F401
import pytest  # noqa: F401
import sklearn.datasets  # noqa: F401
import torch.distributed.checkpoint
import torch.distributed.fsdp  # noqa: F401
from filelock import FileLock

import lightning_slowmo.strategies.fabric
import lightning_slowmo.strategies.plain_loop
import lightning_slowmo.strategies.quantized_fsdp
import lightning_slowmo.strategies.quantized_hooks
import lightning_slowmo.strategies.sharded
import lightning_slowmo.strategies.simulated  # noqa: F401
import recipes.configuration.simulated
import recipes.images
import recipes.training.job  # noqa: F401
from tests import caches

# With an empty cache, one process compiles the fused kernels, and the others then read them.
with FileLock(Path(gettempdir(), f"slowmo-kernels-{getuser()}.lock"), timeout=600):
    import benchmarks.hosts.preload  # noqa: F401

caches.install()

# Collections would otherwise traverse the imported modules again and again, and each fork would copy their memory.
gc.freeze()
atexit.register(gc.unfreeze)  # or Triton reports leaks
