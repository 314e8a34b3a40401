"""What all tests share."""

import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import chain
from multiprocessing import forkserver
from pathlib import Path

import pytest

from tests import preloaded

LONG = "slow", "docs", "examples", "slurm", "exhaustive"
"""The markers that keep a test out of ``make ci``."""

LONG_TIMEOUT = 1800
"""The time limit of those tests, in seconds. That of the others is in ``pyproject.toml``."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--exhaustive", action="store_true", help="also run the tests that are marked exhaustive")


def pytest_configure(config: pytest.Config) -> None:
    """Choose the scheduling of all processes, and start the server of the preloaded Python.

    With more ranks than cores, gloo's event loop preempts a thread that holds its lock, and then spins for a time
    slice. A batch thread preempts no other, which makes a small all-reduce of four ranks on two cores 7 times as fast.
    """
    with suppress(AttributeError, OSError):  # not Linux, or a sandbox that refuses it
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    server = ExitStack()
    server.enter_context(preloaded.serving())
    config.add_cleanup(server.close)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """With ``--durations``, also print the seconds of each folder."""
    if terminalreporter.config.option.durations is None:
        return
    seconds = Counter()
    for report in chain.from_iterable(terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            seconds[Path(*Path(report.fspath).parent.parts[:2])] += report.duration
    terminalreporter.section("durations by folder")
    for folder, total in seconds.most_common():
        if total >= 1:
            terminalreporter.line(f"{total:.0f}s {folder}")


def restore_environment() -> Iterator[None]:
    """Put back what later tests would take over: Lightning's seeds and ports, and the commands' import paths."""
    before, import_path = dict(os.environ), [*sys.path]
    yield
    sys.path[:] = import_path
    os.environ.clear()
    os.environ.update(before)


environment = pytest.fixture(restore_environment, autouse=True, name="environment")
# A fixture of a module runs before the one above has saved the environment.
module_environment = pytest.fixture(restore_environment, autouse=True, scope="module", name="module_environment")


@pytest.fixture
def ordinary_python(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start commands without the preloaded Python, for launchers that rely on their children's process ids."""
    monkeypatch.setenv(preloaded.VARIABLE, sys.executable)


@pytest.fixture(scope="session")
def network_rights() -> None:
    """Skip a test where hosts cannot be made of network namespaces."""
    from benchmarks.hosts.network import Unavailable, check

    try:
        check()
    except Unavailable as reason:
        pytest.skip(str(reason))


@pytest.fixture
def unknown_mounts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep what a test's imitated bucket teaches the package from other tests, whose folders are on the same device."""
    monkeypatch.setattr("lightning_slowmo.checkpoints.mounts._without_rename", set())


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


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare ``make test`` the import of the files that have none of its tests."""
    if config.option.markexpr == "core and not long" and collection_path.suffix == ".py":
        return "pytest.mark.core" not in collection_path.read_text(encoding="utf-8") or None
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests that ``make ci`` leaves out as ``long``, and give them more time."""
    markers = {marker.name for marker in item.iter_markers()}
    if markers.intersection(LONG):
        item.add_marker(pytest.mark.long)
        item.add_marker(pytest.mark.timeout(LONG_TIMEOUT))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the exhaustive tests unless they are asked for, and load what most tests need.

    The process that deals out the files needs nothing of that, and does not come here.
    """
    if not config.getoption("--exhaustive"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("exhaustive")])
        items[:] = [item for item in items if not item.get_closest_marker("exhaustive")]
    import tests.preload  # noqa: F401


def pytest_collection_finish(session: pytest.Session) -> None:
    """Let the workers' fork server import Hugging Face's libraries if tests need them. Each worker would take 5 s."""
    if any("hugging_face" in item.path.name for item in session.items):
        from tests.harness import preload

        preload("transformers.trainer", "peft", "tests.preload")  # it skips those that are not installed


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Start the workers' fork server before a test's fixtures can change the environment that it inherits."""
    if "tests.harness" in sys.modules:
        forkserver.ensure_running()
