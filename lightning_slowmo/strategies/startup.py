"""The Trainer hooks that connect the processes, and that stop all ranks when one of them fails during start-up."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from lightning_slowmo.communication.interfaces import name_interface
from lightning_slowmo.communication.process_groups import TIMEOUT
from lightning_slowmo.communication.startup import FailureChannel, roll_call

if TYPE_CHECKING:
    Strategy = Any
else:  # a subclass for each Lightning package adds its own
    Strategy = object


class StartupHooks(Strategy):
    """Run a roll call before the default process group, and check for failed ranks before each wait of start-up."""

    elastic: Any
    _failures: FailureChannel | None = None

    @contextmanager
    def _connecting(self) -> Iterator[None]:
        """Surround the creation of the default process group."""
        environment, timeout = self.cluster_environment, self._timeout or TIMEOUT
        if self.elastic and self.num_nodes == 1:
            isolate_node(environment)
        self.set_world_ranks()
        name_interface(environment.main_address)
        with roll_call(environment, timeout):
            yield
            if 1 < self.world_size == dist.get_world_size():
                self._failures = FailureChannel(timeout)

    def _check_peers(self) -> None:
        """Collective: during start-up, wait for all ranks, and raise a SyncError if one has failed."""
        if self._failures:
            self._failures.barrier()

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for all ranks."""
        self._check_peers()
        super().barrier(*args, **kwargs)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the object of rank ``src``."""
        self._check_peers()
        return super().broadcast(obj, src)

    def on_train_start(self) -> None:
        """End start-up. Lightning calls this after the hooks of the callbacks and the module."""
        self._check_peers()
        if self._failures:
            self._failures.end_startup()
        super().on_train_start()

    def on_exception(self, exception: BaseException) -> None:
        """Pass this rank's error on to the other ranks, or log the error that caused it."""
        super().on_exception(exception)
        if self._failures and isinstance(exception, Exception):
            self._failures.report(exception)

    def teardown(self) -> None:
        """Close the failure channel."""
        failures, self._failures = self._failures, None
        if failures:
            failures.close()
        super().teardown()


def isolate_node(environment: Any) -> None:
    """Connect an elastic worker's processes locally, whichever first node a launcher such as Kubeflow has named.

    Raises:
        ValueError: if the cluster environment would make one worker of all pods.
    """
    kind = type(environment).__name__  # each Lightning package has its own classes
    if kind == "KubeflowEnvironment" and environment.world_size() > 1:
        raise ValueError(
            "KubeflowEnvironment makes one elastic worker of all pods: remove it from the Trainer's plugins."
        )
    if kind == "LightningEnvironment":
        os.environ.update(MASTER_ADDR="127.0.0.1", NODE_RANK="0")
