"""Small fits that run on simulated workers and on processes."""

from functools import partial

import torch
from lightning.pytorch.callbacks import Callback
from torch.utils.data import DataLoader

from lightning_slowmo import AllReduce, LocalSGD, PostLocal, SlowMo
from tests.algorithms.presets import ALL, configured, optimizer_for
from tests.strategies.models import Regression, data, numbers, trainer

ADAGRAD = partial(torch.optim.Adagrad, initial_accumulator_value=0.1)
"""With an accumulator of 0, a gradient that is only rounding noise would be divided by its own size."""


class Model(Regression):
    """BatchNorm, dropout, and the optimizer of an algorithm with a rate that changes."""

    def __init__(self, name, dropout=0.0, kind=None):
        super().__init__(batch_norm=True)
        self.kind = kind or optimizer_for(name)
        self.net.append(torch.nn.Dropout(dropout))
        self.seen = []
        self.register_buffer("average", torch.zeros(1))

    def training_step(self, batch, batch_idx):
        self.average = 0.9 * self.average + batch[0].mean()  # a new tensor in the place of the buffer
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch, batch_idx):
        self.seen.append(self.loss(batch).item())

    def on_train_batch_start(self, batch, batch_idx):
        self.seen.append(float(self.trainer.global_step))

    def configure_optimizers(self):
        optimizer = self.kind(self.parameters(), lr=0.05)
        rate = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.7)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": rate, "interval": "step"}}


class Adversaries(Regression):
    """Manual optimization of two optimizers, one of which steps at every other batch."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.other = torch.nn.Linear(1, 1, dtype=torch.float64)

    def training_step(self, batch, batch_idx):
        inputs, targets = batch
        first, second = self.optimizers()
        for optimizer in (first, second):
            if optimizer is second and batch_idx % 2:
                continue
            self.toggle_optimizer(optimizer)
            loss = (self.other(self.net(inputs)) - targets).square().mean()
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def configure_optimizers(self):
        return [
            torch.optim.SGD(self.net.parameters(), 0.05, 0.9),
            torch.optim.Adam(self.other.parameters(), 0.01),
        ]


def batches(rank):
    return list(data(rank, examples=28))


def loader(ranks):
    """Batches as these ranks take them, one of each in turn."""
    dealt = [batch for step in zip(*(batches(rank) for rank in ranks), strict=True) for batch in step]
    return DataLoader(dealt, batch_size=None, generator=torch.Generator())


CASES = {name: (lambda name=name: (configured(name), Model(name), {})) for name in ALL} | {
    "accumulation": lambda: (SlowMo(sync_every=2), Model("slowmo"), {"accumulate_grad_batches": 3}),
    "accumulated exchange": lambda: (
        configured("sketched_sgd"),
        Model("sketched_sgd"),
        {"accumulate_grad_batches": 2},
    ),
    "clipping": lambda: (LocalSGD(3), Model("local_sgd"), {"gradient_clip_val": 0.1}),
    "dropout": lambda: (SlowMo(sync_every=3), Model("slowmo", dropout=0.5), {}),
    "manual": lambda: (SlowMo(sync_every=2), Adversaries(), {}),
    "averaged gradients first": lambda: (LocalSGD(PostLocal(start=5, every=3)), Model("local_sgd"), {}),
    "manual exchange": lambda: (AllReduce(), Adversaries(), {}),
    "validation in between": lambda: (SlowMo(sync_every=3), Model("slowmo"), {"val_check_interval": 2}),
    "Adagrad": lambda: (SlowMo(sync_every=3), Model("slowmo", kind=ADAGRAD), {}),
    "max_steps": lambda: (SlowMo(sync_every=3), Model("slowmo"), {"max_steps": 10}),
}


def fit(case, strategy, devices, ranks, **more):
    loaders = loader(ranks), DataLoader(batches(99), batch_size=None, generator=torch.Generator())
    torch.manual_seed(7)
    algorithm, module, options = CASES[case]()
    fitted = trainer(devices, strategy(algorithm), precision="64-true", limit_val_batches=2, **options, **more)
    fitted.fit(module, *loaders)
    report = fitted.strategy.report
    counts = [report.count, report.bytes_sent, report.skipped, fitted.global_step]
    return numbers(module), getattr(module, "seen", []), counts


def alike(ranks):
    """Equal batches for each rank. A resume in the middle of an epoch begins the data anew, which must not matter."""
    first = [batches(rank)[0] for rank in ranks]
    return DataLoader(7 * first, batch_size=None, generator=torch.Generator())


def fit_steps(strategy, devices, ranks, steps, resume=None, save=None, **more):
    torch.manual_seed(1)
    module = Model("slowmo")
    fitted = trainer(devices, strategy, precision="64-true", max_steps=steps, **more)
    fitted.fit(module, alike(ranks), ckpt_path=resume)
    if save:
        fitted.save_checkpoint(save)
    return module, fitted


class SaveAt(Callback):
    """Saves at a step, in the middle of a period."""

    def __init__(self, path, step=6):
        self.path, self.step = path, step

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == self.step:
            trainer.save_checkpoint(self.path)
