"""The Trainer hooks that connect the processes, and that stop all ranks when one of them fails during start-up."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast, override

import torch
import torch.distributed as dist
from lightning.fabric.plugins import ClusterEnvironment

from lightning_slowmo.communication.interfaces import name_interface
from lightning_slowmo.communication.process_groups import TIMEOUT, SyncError
from lightning_slowmo.communication.startup import FailureChannel, roll_call
from lightning_slowmo.elastic.configuration import Elastic
from lightning_slowmo.strategies.lightning import typed_bases
from lightning_slowmo.strategies.lightning.small_messages import SmallMessages


class StartupHooks(SmallMessages, typed_bases.Strategy):
    """Run a roll call before the default process group, and check for failed ranks before each wait of start-up.

    Lightning's barriers, votes and small broadcasts use the failure channel: unlike those of the default group, its
    round trips do not grow with the number of processes.
    """

    elastic: Elastic | None
    _failures: FailureChannel | None = None

    @contextmanager
    def _connecting(self) -> Iterator[None]:
        """Surround the creation of the default process group."""
        strategy = cast("typed_bases.DDPStrategy | typed_bases.ModelParallelStrategy", self)  # no other has processes
        environment, timeout = cast("ClusterEnvironment", strategy.cluster_environment), strategy._timeout or TIMEOUT
        if self.elastic and strategy.num_nodes == 1:
            isolate_node(environment)
        else:  # an elastic node reaches the others by its route to the rendezvous, whatever NCCL uses within it
            name_interface(environment.main_address)
        strategy.set_world_ranks()
        was_connected = dist.is_initialized()
        with roll_call(environment, timeout, strategy.num_processes):
            yield
            if 1 < strategy.world_size == dist.get_world_size():
                if was_connected:
                    self._meet_in_default_group()
                self._failures = FailureChannel(timeout, environment.node_rank())

    def _meet_in_default_group(self) -> None:
        """Collective: run Lightning's own barrier. Its connections notice a lost process; a new group would wait."""
        try:
            super(SmallMessages, self).barrier()
        except RuntimeError as error:
            raise SyncError(
                f"Another process exited or timed out before this call of the Trainer ({error}). Look for the first "
                "error in its output."
            ) from error

    def _check_peers(self) -> None:
        """Collective: during start-up, wait for all ranks, and raise a SyncError if one has failed."""
        if self._failures:
            self._failures.barrier()

    @override
    def _gather(self, value: Any) -> list[Any] | None:
        """Collective: gather a small object from each rank; None without a working failure channel."""
        return self._failures.gather(value) if self._failures and not self._failures.failed else None

    @override
    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """All-reduce a tensor in place, such as the votes on whether to save a checkpoint."""
        is_count = isinstance(tensor, torch.Tensor) and tensor.dtype == torch.int64 and not tensor.dim()
        if is_count and group is None and reduce_op is dist.ReduceOp.SUM and (counts := self._gather(tensor.item())):
            return tensor.fill_(sum(counts))
        return super().reduce(tensor, group, reduce_op)  # type: ignore[safe-super]  # each subclass's base defines it

    @override
    def on_train_start(self) -> None:
        """End start-up. Lightning calls this after the hooks of the callbacks and the module."""
        self._check_peers()
        if self._failures:
            self._failures.end_startup()
        super().on_train_start()

    @override
    def on_exception(self, exception: BaseException) -> None:
        """Pass this rank's error on to the other ranks, or log the error that caused it."""
        super().on_exception(exception)
        if self._failures and isinstance(exception, Exception):
            self._failures.report(exception)

    @override
    def teardown(self) -> None:
        """Close the failure channel."""
        failures, self._failures = self._failures, None
        if failures:
            failures.close()
        super().teardown()


def isolate_node(environment: ClusterEnvironment) -> None:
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
