"""The sync protocol with custom algorithms and uneven workers."""

from dataclasses import dataclass

import pytest
import torch

from lightning_slowmo import Algorithm, Engine, SyncError, Workers, local_steps, together
from lightning_slowmo.runtime.base import Runtime


class Averaging(Runtime):
    def sync(self):
        self.mean()


@dataclass(frozen=True)
class Custom(Algorithm):
    def bind(self, optimizer, workers):
        return Averaging(optimizer, workers, sync_every=12)


def test_a_custom_sync_need_not_reset_the_step_counter():
    def train(workers):
        p = torch.nn.Parameter(torch.zeros(3))
        optimizer = torch.optim.SGD([p], 0.1)
        engine = Engine(Custom(), [optimizer], workers)
        for _ in range(48):
            p.grad = p.detach() - workers.rank
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        return engine.total.count

    assert together(Workers.simulated(2), train) == [4, 4]


@pytest.mark.parametrize("algorithm", ["allreduce", "apmsqueeze", "sketched_sgd", "sensed_sgd", "dq_sgd"])
def test_uneven_batches_with_a_gradient_exchange_raise_on_all_workers(algorithm):
    def train(workers):
        net = torch.nn.Linear(4, 1)
        optimizer = (torch.optim.Adam if algorithm == "apmsqueeze" else torch.optim.SGD)(net.parameters(), 0.1)

        def loop():
            with local_steps(net, optimizer, algorithm, workers):
                for _ in range(2 + workers.rank):
                    net(torch.randn(4, 4)).square().mean().backward()
                    optimizer.step()

        with pytest.raises(SyncError, match="Rank 0 has taken fewer steps"):
            loop()

    together(Workers.simulated(2), train)
