"""Define a custom algorithm, and train with it on two workers.

    python examples/own_algorithm.py

Every ``sync_every`` local steps, the workers all-reduce the pseudo-gradient delta, the global parameters x minus
the local ones, and an outer optimizer applies it. Here that is quasi-hyperbolic momentum (Ma and Yarats, 2019,
https://arxiv.org/abs/1810.06801)::

    g = beta g + (1 - beta) delta;    x = x - lr ((1 - nu) delta + nu g)

With nu = 0 and lr = 1 it reduces to Local SGD, which the main program checks.
"""

import logging
import warnings
from dataclasses import dataclass
from functools import partial

import lightning as L
import torch
from torch.utils.data import DataLoader, TensorDataset

from lightning_slowmo import Algorithm, LocalSGD, SlowMoStrategy
from lightning_slowmo.runtime.outer_loop import OuterLoop


class QHM(torch.optim.Optimizer):
    """The outer optimizer: an ordinary torch optimizer, whose gradient is the pseudo-gradient."""

    def __init__(self, params, lr, beta, nu):
        super().__init__(params, {"lr": lr, "beta": beta, "nu": nu})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for x in group["params"]:
                g = self.state[x].setdefault("g", torch.zeros_like(x))
                g.lerp_(x.grad, 1 - group["beta"])
                x.sub_(x.grad.lerp(g, group["nu"]), alpha=group["lr"])


@dataclass(frozen=True)
class QuasiHyperbolic(Algorithm):
    """The algorithm's hyperparameters; ``bind`` attaches it to an inner optimizer."""

    sync_every: int = 12
    lr: float = 1.0
    beta: float = 0.5
    nu: float = 0.7

    def bind(self, optimizer, workers):
        outer = partial(QHM, lr=self.lr, beta=self.beta, nu=self.nu)
        return OuterLoop(optimizer, workers, self.sync_every, outer)


class Regression(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(32, 1)

    def training_step(self, batch, _):
        return (self.layer(batch[0]) - batch[0].sum(1, keepdim=True)).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


def train(algorithm):
    """Return the trainer, and the weights after three epochs of 32 steps."""
    L.seed_everything(1, workers=True, verbose=False)
    model = Regression()
    inputs = torch.randn(512, 32, generator=torch.Generator().manual_seed(2))
    trainer = L.Trainer(
        strategy=SlowMoStrategy(algorithm), accelerator="cpu", devices=2, max_epochs=3, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(model, DataLoader(TensorDataset(inputs), 8))
    return trainer, model.layer.weight.detach().clone()


if __name__ == "__main__":
    logging.disable(logging.INFO)
    warnings.filterwarnings("ignore", module=r"lightning\.|torch\.")
    trainer, weight = train(QuasiHyperbolic())
    local, plain = train(LocalSGD())[1], train(QuasiHyperbolic(lr=1.0, nu=0.0))[1]
    if trainer.is_global_zero:
        print(f"{trainer.strategy.report.count} syncs; momentum moved the weights by {(weight - local).norm():.4f}")
        print(f"at nu = 0 and lr = 1 it is Local SGD: {torch.allclose(plain, local, rtol=1e-6, atol=1e-7)}")
