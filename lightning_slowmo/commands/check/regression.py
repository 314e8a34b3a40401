"""The model and data of stage 4, and its reference: the same training by simulated workers, in a plain loop."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, cast

import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from lightning_slowmo.commands.check.shortened import TILED_HOOK, inner_optimizer, shortened
from lightning_slowmo.communication.simulated import together
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.runtime.base import Algorithm

EPOCHS, EPOCH = 2, 9
"""The epochs, and the steps of each, which ends between two syncs and with one of ``lean`` in flight."""

BATCH, WIDTH, RATE = 8, 24, 0.01

TILED_WIDTH = 72
"""The width of a further layer under 2 bits, which has a tile and both kinds of edges."""


class Regression(LightningModule):
    """Two or three layers that start from the same weights in every process."""

    def __init__(self, algorithm: Any = None) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.algorithm = algorithm
        hidden = [TILED_WIDTH] * 2 if algorithm == shortened(TILED_HOOK) else [WIDTH]
        layers = [layer for sizes in pairwise([WIDTH, *hidden, WIDTH]) for layer in (nn.Linear(*sizes), nn.Tanh())]
        self.layers = nn.Sequential(*layers[:-1])

    def training_step(self, batch: Tensor, batch_idx: int = 0) -> Tensor:
        """Return the loss of a batch."""
        return nn.functional.mse_loss(self.layers(batch), batch.flip(1))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return an optimizer that suits the algorithm."""
        return inner_optimizer(self.algorithm, self.parameters(), RATE)

    def weights(self) -> Tensor:
        """Return all weights as a vector on the CPU."""
        return torch.cat([p.detach().cpu().flatten() for p in self.parameters()])


class _ShardedRegression(Regression):
    """The same layers under FSDP2."""

    def configure_model(self) -> None:
        """Shard the layers within the worker."""
        assert self.device_mesh is not None
        for part in (self.layers[-1], self.layers):
            fully_shard(part, mesh=self.device_mesh["data_parallel"])

    def weights(self) -> Tensor:
        """Collective: return the worker's weights as a vector on the CPU."""
        return torch.cat([cast(DTensor, p).full_tensor().detach().cpu().flatten() for p in self.parameters()])


def batches(rank: int) -> list[Tensor]:
    """Return the batches of a rank's epoch."""
    return [*torch.randn(EPOCH, BATCH, WIDTH, generator=torch.Generator().manual_seed(rank))]


def train_simulated(
    algorithm: Algorithm, ranks_by_worker: Sequence[Sequence[int]], owners: Sequence[int], device: torch.device
) -> Tensor:
    """Return the final weights of simulated workers in float64.

    Args:
        algorithm: the configuration.
        ranks_by_worker: the ranks whose batches each worker joins into one.
        owners: for each parameter, the process of a worker that syncs it. Those of each process get an optimizer of
            their own here, so that they are compressed apart as well.
        device: the device.
    """
    modules = [Regression(algorithm).to(device, torch.float64) for _ in ranks_by_worker]

    def train(workers: Workers) -> None:
        module, shards = modules[workers.rank], dict[int, list[Tensor]]()
        for p, owner in zip(module.parameters(), owners, strict=True):
            shards.setdefault(owner, []).append(p)
        optimizers = [inner_optimizer(algorithm, shard, RATE) for shard in shards.values()]
        engine = Engine(algorithm, optimizers, workers, module, defer_outer_step=True)
        for batch in _joined_batches(ranks_by_worker[workers.rank], device):
            engine.before_batch()
            module.zero_grad()
            module.training_step(batch).backward()
            engine.after_backward()
            for index, optimizer in enumerate(optimizers):
                optimizer.step()
                engine.after_step(index)
        engine.finish()

    together(Workers.simulated(len(modules)), train)
    return modules[0].weights()


def train_alone(algorithm: Algorithm, ranks: Sequence[int]) -> Tensor:
    """Return the final weights of a worker that only steps its inner optimizer, on the batches of some ranks."""
    module = Regression(algorithm).double()
    optimizer = module.configure_optimizers()
    for batch in _joined_batches(ranks, torch.device("cpu")):
        optimizer.zero_grad()
        module.training_step(batch).backward()
        optimizer.step()
    return module.weights()


def _joined_batches(ranks: Sequence[int], device: torch.device) -> list[Tensor]:
    return [torch.cat(parts).to(device, torch.float64) for parts in zip(*map(batches, ranks), strict=True)] * EPOCHS
