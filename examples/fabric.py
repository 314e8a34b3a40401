"""A custom training loop with Fabric on two workers, with validation, a checkpoint and a resume.

    python examples/fabric.py                    # try "quantized" first
    python examples/fabric.py --strategy lean    # or "slowmo": local steps, which send less

Trains on scikit-learn's handwritten digits (8 x 8 pixels), with two processes on this machine's CPU.
"""

import argparse
import os
import tempfile

os.environ["OMP_NUM_THREADS"] = "1"  # the workers share this machine: one thread each

import torch
from lightning.fabric import Fabric
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_slowmo  # noqa: F401  registers the strategies' names

EPOCHS, BATCH = 8, 16


def load():
    """Return the training and test sets."""
    images, labels = load_digits(return_X_y=True)
    images, labels = torch.tensor(images, dtype=torch.float32) / 16, torch.tensor(labels)
    return TensorDataset(images[:1437], labels[:1437]), TensorDataset(images[1437:], labels[1437:])


def make(fabric):
    """Return the state that a checkpoint holds."""
    net = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    optimizer = torch.optim.Adam(net.parameters(), 3e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)
    model, optimizer = fabric.setup(net, optimizer)  # broadcasts rank 0's model and starts the algorithm
    return {"model": model, "optimizer": optimizer, "scheduler": scheduler, "epoch": 0}


def train_epoch(fabric, state, loader):
    """Train for an epoch, as under DDP."""
    for images, digits in loader:
        state["optimizer"].zero_grad()
        fabric.backward(nn.functional.cross_entropy(state["model"](images), digits))
        fabric.clip_gradients(state["model"], state["optimizer"], max_norm=1.0)
        state["optimizer"].step()
    state["scheduler"].step()
    state["epoch"] += 1


@torch.no_grad()
def accuracy(fabric, model, loader):
    """Return the averaged model's accuracy in percent. Each worker evaluates its shard of the test set."""
    with fabric.strategy.consensus():  # collective: all ranks must enter
        right = sum((model(images).argmax(1) == digits).sum() for images, digits in loader)
    return 100 * fabric.all_reduce(right, reduce_op="sum").item() / len(loader.dataset)


def main():
    """Train half of the epochs, save a checkpoint, and resume with new objects, as a restarted job would."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--strategy", default="quantized")
    fabric = Fabric(accelerator="cpu", devices=2, strategy=parser.parse_args().strategy)
    fabric.launch()
    fabric.seed_everything(0, verbose=False)
    path = os.path.join(fabric.broadcast(tempfile.mkdtemp()), "middle.ckpt")
    train, test = load()
    test_loader = fabric.setup_dataloaders(DataLoader(test, BATCH))
    loader = fabric.setup_dataloaders(DataLoader(train, BATCH, shuffle=True))

    state = make(fabric)
    while state["epoch"] < EPOCHS // 2:
        train_epoch(fabric, state, loader)
    fabric.print(f"epoch {state['epoch']}: {accuracy(fabric, state['model'], test_loader):.1f} % correct")
    fabric.save(path, state)  # the averaged model, and any per-worker state next to it

    state = make(fabric)
    fabric.load(path, state)
    while state["epoch"] < EPOCHS:
        train_epoch(fabric, state, loader)
        fabric.print(f"epoch {state['epoch']}: {accuracy(fabric, state['model'], test_loader):.1f} % correct")
    fabric.strategy.finish()  # all workers now hold the averaged model
    fabric.print(fabric.strategy.report)


if __name__ == "__main__":
    main()
