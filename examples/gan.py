"""Train a GAN on two workers, with two optimizers and manual optimization.

    python examples/gan.py
    python examples/gan.py --strategy quantized_find_unused_parameters_true    # a GAN needs this suffix, as with ddp

The generator produces handwritten digits (8 x 8 pixels). Under local steps, each optimizer has its own step count,
global parameters and slow momentum. The module needs no change, as long as it gets its optimizers from
``self.optimizers()``, as Lightning requires.

This GAN learns less under ``slowmo`` and ``lean`` than under DDP; docs/limits.md has the figures. For a GAN of your
own, start with ``quantized`` or ``local_sgd``.
"""

import argparse
import logging
import os
import warnings

os.environ["OMP_NUM_THREADS"] = "1"

import lightning as L
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader, TensorDataset

import lightning_slowmo  # noqa: F401  registers the strategies' names

NOISE, EPOCHS = 16, 30


class GAN(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.generator = nn.Sequential(
            *(nn.Linear(NOISE, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Linear(128, 64), nn.Sigmoid())
        )
        self.discriminator = nn.Sequential(nn.Linear(64, 128), nn.LeakyReLU(0.2), nn.Linear(128, 1))

    def training_step(self, batch, _):
        (real,) = batch
        for_generator, for_discriminator = self.optimizers()
        fake = self.generator(torch.randn(len(real), NOISE, device=self.device))

        self.toggle_optimizer(for_discriminator)
        # For a logit x, softplus(-x) is the cross-entropy with the label "real", and softplus(x) with the label "fake".
        loss = (
            nn.functional.softplus(-self.discriminator(real))
            + nn.functional.softplus(self.discriminator(fake.detach()))
        ).mean()
        for_discriminator.zero_grad()
        self.manual_backward(loss)
        for_discriminator.step()
        self.untoggle_optimizer(for_discriminator)

        self.toggle_optimizer(for_generator)
        loss = nn.functional.softplus(-self.discriminator(fake)).mean()
        for_generator.zero_grad()
        self.manual_backward(loss)
        for_generator.step()
        self.untoggle_optimizer(for_generator)

    def on_train_epoch_end(self):
        for scheduler in self.lr_schedulers():
            scheduler.step()

    def configure_optimizers(self):
        networks = self.generator, self.discriminator
        optimizers = [torch.optim.Adam(network.parameters(), lr=1e-3, betas=(0.5, 0.999)) for network in networks]
        # At a constant rate the two networks keep oscillating, and the result depends on where training stops.
        return optimizers, [LinearLR(optimizer, 1.0, 0.0, total_iters=EPOCHS) for optimizer in optimizers]


@torch.no_grad()
def distance(module, images):
    """Return the mean absolute difference between the mean generated image and the mean real image."""
    module.eval()  # use BatchNorm's running statistics
    generated = module.generator(torch.randn(1000, NOISE))
    module.train()  # Lightning does not reset the mode when fit starts
    return (generated.mean(0) - images.mean(0)).abs().mean().item()


def train(strategy, seed=1):
    """Train a new GAN, and return its Trainer, and the distance before and after training."""
    logging.disable(logging.INFO)
    warnings.filterwarnings("ignore", module=r"lightning\.|torch\.")
    L.seed_everything(seed, workers=True, verbose=False)
    images = torch.tensor(load_digits().data, dtype=torch.float32) / 16
    module = GAN()
    before = distance(module, images)
    trainer = L.Trainer(
        strategy=strategy, accelerator="cpu", devices=2, max_epochs=EPOCHS,
        logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(module, DataLoader(TensorDataset(images), 32, shuffle=True, drop_last=True))
    return trainer, before, distance(module, images)


def main():
    """Train, and print the distance between generated and real images."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--strategy", default="slowmo")
    trainer, before, after = train(parser.parse_args().strategy)
    if trainer.is_global_zero:
        report = trainer.strategy.report
        print(f"distance from the mean image: {before:.3f} before training, {after:.3f} after")
        print(f"{report.count} syncs of generator and discriminator, {report.bytes_sent / 1e6:.1f} MB sent")


if __name__ == "__main__":
    main()
