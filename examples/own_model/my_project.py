"""From a plain Lightning script to an Optuna sweep with W&B and a report. In this folder:

    python my_project.py                                             # trains once, without lightning-slowmo
    slowmo-train --config-dir my_conf --multirun experiment=search   # the sweep of my_conf/experiment/search.yaml
    slowmo-report multirun --out report                              # report/index.html

The last two commands need the package's ``sweeps`` extra, and no change to this file.
"""  # noqa: D415

import lightning as L
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split


class Classifier(L.LightningModule):
    def __init__(self, hidden: int = 64, lr: float = 0.05) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.net = nn.Sequential(nn.Linear(64, hidden), nn.ReLU(), nn.Linear(hidden, 10))

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> torch.Tensor:
        pixels, labels = batch
        return nn.functional.cross_entropy(self.net(pixels), labels)

    def validation_step(self, batch: list[torch.Tensor], batch_idx: int) -> None:
        pixels, labels = batch
        self.log("val_acc", (self.net(pixels).argmax(1) == labels).float().mean(), prog_bar=True, sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=self.hparams["lr"], momentum=0.9)


class Digits(L.LightningDataModule):
    def __init__(self, batch_size: int = 16) -> None:
        super().__init__()
        self.batch_size = batch_size

    def setup(self, stage: str) -> None:
        pixels, labels = load_digits(return_X_y=True)
        data = TensorDataset(torch.tensor(pixels / 16).float(), torch.tensor(labels))
        self.train, self.val = random_split(data, [1408, 389], torch.Generator().manual_seed(0))

    def train_dataloader(self) -> DataLoader:
        return DataLoader(self.train, self.batch_size, shuffle=True)

    def val_dataloader(self) -> DataLoader:
        return DataLoader(self.val, 100)


if __name__ == "__main__":
    L.Trainer(devices=1, max_epochs=5, logger=False, enable_checkpointing=False).fit(Classifier(), Digits())
