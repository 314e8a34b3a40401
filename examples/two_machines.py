"""Multi-node training on two machines. Run this on both, replacing 127.0.0.1 with the address of the first.

MASTER_ADDR=127.0.0.1 MASTER_PORT=29500 NODE_RANK=0 python examples/two_machines.py    # on the first machine
MASTER_ADDR=127.0.0.1 MASTER_PORT=29500 NODE_RANK=1 python examples/two_machines.py    # on the second

Unchanged, the commands run on one machine, in two terminals. They train on CPUs, because NCCL refuses two ranks on
one GPU. On two machines with GPUs, remove `accelerator="cpu"`.

Try "quantized" first, as here. If the link is still too slow, take "lean".
"""

import lightning as L
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_slowmo  # noqa: F401  registers "quantized" and the other names


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(32, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 4))

    def training_step(self, batch, _):
        points, labels = batch
        return nn.functional.cross_entropy(self.net(points), labels)

    def validation_step(self, batch, _):
        points, labels = batch
        self.log("accuracy", (self.net(points).argmax(1) == labels).float().mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-3)


def make():
    """Return a model and its data, also for slowmo-compare: points, labelled by the nearest of four directions."""
    random = torch.Generator().manual_seed(0)
    points, directions = torch.randn(12_000, 32, generator=random), torch.randn(32, 4, generator=random)
    data = TensorDataset(points, (points @ directions).argmax(1))
    train, val = torch.utils.data.random_split(data, [10_000, 2_000], random)
    return Classifier(), (DataLoader(train, batch_size=64, shuffle=True), DataLoader(val, batch_size=500))


if __name__ == "__main__":
    model, loaders = make()
    trainer = L.Trainer(
        strategy="quantized", accelerator="cpu", num_nodes=2, max_epochs=4, logger=False, enable_checkpointing=False
    )
    trainer.fit(model, *loaders)
    if trainer.is_global_zero:
        print(f"accuracy {trainer.callback_metrics['accuracy']:.1%} on {trainer.num_nodes} machines")
