"""What most tests need, loaded once: by pytest, and by the server from which worker processes are forked."""

import warnings
from functools import cache

import hydra  # noqa: F401
import pytest  # noqa: F401
import sklearn.datasets  # noqa: F401
from lightning.fabric.utilities import registry

import benchmarks.hosts.preload  # noqa: F401
from tests.conftest import DEPRECATED_NAME

# Each Trainer looks for callbacks in the metadata of all installed packages: a tenth of the time of a short fit.
registry.entry_points = cache(registry.entry_points)

# For worker processes; pytest has filters of its own.
warnings.filterwarnings("error", DEPRECATED_NAME, DeprecationWarning, r"(?!tests\.compat)")
