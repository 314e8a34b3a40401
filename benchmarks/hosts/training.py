"""The training loop of all benchmarks on emulated hosts: the Trainer, in new processes on each host."""

import logging
import os
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import lightning as L
from torch import Tensor, nn
from torch.utils.data import DataLoader

from benchmarks.hosts.contenders import Row
from benchmarks.hosts.network import Network, enter
from benchmarks.hosts.processes import run_trainers


class Learner(L.LightningModule):
    """Trains a network to predict a class for each sample or token. A subclass configures the optimizer."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        inputs, labels = batch
        return nn.functional.cross_entropy(self.network(inputs).flatten(0, -2), labels.flatten())


@dataclass(frozen=True)
class Hosts:
    """The hosts of a run, each of which is one node of the Trainer.

    Attributes:
        count: the number of hosts.
        network: their network. Without one, the processes use this machine's loopback.
        processes: the processes per host.
        free_link: whether all processes use the loopback of the network's first host.
        own_cores: whether each process, with all its threads, runs on one core of its own, if there are enough.
    """

    count: int
    network: Network | None
    processes: int = 1
    free_link: bool = False
    own_cores: bool = False

    @property
    def _links(self) -> Network | None:
        return None if self.free_link else self.network

    def run[T](self, function: Callable[..., T], *arguments: Any, limit: float) -> list[T]:
        """Call ``function(hosts, rank, *arguments)`` in each process, and return the results by rank.

        Args:
            function: a picklable function, which calls :meth:`fit`.
            arguments: its further arguments.
            limit: the timeout in seconds.
        """
        environment = {
            "MASTER_ADDR": self._links.address(0) if self._links else "127.0.0.1",
            "GLOO_SOCKET_IFNAME": "eth0" if self._links else "lo",
            "LOCAL_WORLD_SIZE": str(self.processes),
        }
        size = self.count * self.processes
        return run_trainers(size, self._call_on_host, function, arguments, environment=environment, limit=limit)

    def _call_on_host[T](self, rank: int, function: Callable[..., T], arguments: Sequence[Any]) -> T:
        host, local_rank = divmod(rank, self.processes)
        if self.network:
            enter(self.network.name(host if self._links else 0))
        cores = sorted(os.sched_getaffinity(0))
        if self.own_cores and len(cores) >= self.count * self.processes:
            os.sched_setaffinity(0, {cores[rank]})
        os.environ |= {"GROUP_RANK": str(host), "LOCAL_RANK": str(local_rank)}
        warnings.simplefilter("ignore")
        logging.disable(logging.INFO)
        return function(self, rank, *arguments)

    def fit(
        self,
        module: L.LightningModule,
        loader: DataLoader,
        row: Row,
        steps: int,
        callbacks: Sequence[L.Callback] = (),
        **options: Any,
    ) -> L.Trainer:
        """Collective: train without logs or checkpoints, and return the Trainer.

        Args:
            module: the module.
            loader: this process's batches.
            row: the strategy.
            steps: the number of optimizer steps.
            callbacks: the Trainer's callbacks.
            options: further arguments of the Trainer.
        """
        trainer = L.Trainer(
            accelerator="cpu",
            num_nodes=self.count,
            devices=self.processes,
            strategy=row.strategy(),
            max_steps=steps,
            limit_val_batches=0,
            use_distributed_sampler=False,
            barebones=True,
            callbacks=list(callbacks),
            **options,
        )
        trainer.fit(module, loader)
        return trainer


def loader_of(batches: Any) -> DataLoader:
    """Return a data loader for a list or a dataset of whole batches."""
    return DataLoader(batches, batch_size=None)
