"""What all tests share."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator

import pytest

DEPRECATED_NAME = r"(\w+\.\w+|[\w.]+\(\w+=\.+\)) is deprecated\. "
"""The warnings about deprecated members and arguments. They are errors, so that the core cannot come to use them."""


def pytest_configure(config: pytest.Config) -> None:
    """Let only the compatibility tests use deprecated names without expecting a warning."""
    config.addinivalue_line("filterwarnings", f"error:{DEPRECATED_NAME}:DeprecationWarning:(?!tests.compat)")


def restore_environment() -> Iterator[None]:
    """Put back what Lightning changes in the environment: seeds and ports, which later tests would take over."""
    before = dict(os.environ)
    yield
    os.environ.clear()
    os.environ.update(before)


environment = pytest.fixture(restore_environment, autouse=True, name="environment")
# A fixture of a module runs before the one above has saved the environment.
module_environment = pytest.fixture(restore_environment, autouse=True, scope="module", name="module_environment")


@pytest.fixture(autouse=True)
def rank_zero_again() -> Iterator[None]:
    """Reset the rank that a Trainer has given this process, as any other silences the warnings of later tests."""
    yield
    from lightning.fabric.utilities.rank_zero import rank_zero_only

    rank_zero_only.rank = 0


@pytest.fixture(autouse=True, scope="module")
def no_global_state_left() -> Iterator[None]:
    """End what a fit in this process leaves to the next file: its process group, and W&B's copy of the environment."""
    yield
    import torch.distributed as dist

    if dist.is_initialized():
        dist.destroy_process_group()
    if "wandb" in sys.modules:
        sys.modules["wandb"].teardown()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Treat the marker ``faults`` as ``slow``."""
    if item.get_closest_marker("faults"):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems() -> None:
    """Load what most tests need; the process that deals out the files needs nothing of it, and does not come here."""
    import tests.preload  # noqa: F401
