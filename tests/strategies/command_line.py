"""Runs LightningCLI in this process."""

from lightning.pytorch.cli import LightningCLI

from tests.strategies.models import Regression


def cli(*arguments):
    quiet = ["--trainer.accelerator=cpu", "--trainer.devices=1", "--trainer.logger=false"]
    return LightningCLI(Regression, args=[*quiet, *arguments], run=False, save_config_callback=None)
