"""Fine-tune pretrained networks on several workers, with per-step all-reduce, `slowmo` and `lean`.

    python examples/fine_tuning.py --seeds 1 2 3                  # ResNet-18 on handwritten digits
    python examples/fine_tuning.py --task text --seeds 1 2 3      # DistilGPT2 on Python's help texts

Downloads 47 MB of weights from Hugging Face, or 353 MB for text. The data ship with scikit-learn and Python.
"""

import argparse
import logging
import os
import statistics
import time
import warnings
from pydoc_data.topics import topics

os.environ["OMP_NUM_THREADS"] = "1"  # the workers share this machine: one thread each

import lightning as L
import torch
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import nn
from torch.utils.data import DataLoader
from torchvision.models import resnet18
from tqdm import tqdm
from transformers import AutoModelForCausalLM, AutoTokenizer

import lightning_slowmo  # noqa: F401  (registers the strategy names with Lightning)

STRATEGIES = ("allreduce", "slowmo", "lean")  # "allreduce" is equivalent to "ddp", and counts its bytes


class Task(L.LightningModule):
    """The base class of both tasks."""

    def configure_optimizers(self):
        return torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], lr=self.rate)


class Digits(Task):
    """ResNet-18 on handwritten digits, upscaled to 64 x 64 RGB."""

    score, workers, steps, batch, rate = "accuracy, %", 4, 120, 8, 1e-3

    def __init__(self):
        super().__init__()
        self.net = resnet18()
        self.net.load_state_dict(load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")))
        self.net.fc = nn.Linear(512, 10)

    def load(self):
        images, labels = load_digits(return_X_y=True)
        images = torch.tensor(images, dtype=torch.float32).view(-1, 1, 8, 8) / 8 - 1
        photos = nn.functional.interpolate(images, size=64, mode="bilinear").expand(-1, 3, -1, -1)
        return train_test_split([*zip(photos, labels, strict=True)], train_size=960, stratify=labels, random_state=0)

    def training_step(self, batch, _):
        images, digits = batch
        return nn.functional.cross_entropy(self.net(images), digits)

    def validation_step(self, batch, _):
        images, digits = batch
        self.log("score", 100 * (self.net(images).argmax(dim=1) == digits).float().mean(), sync_dist=True)


class Text(Task):
    """DistilGPT2 with frozen token embeddings, trained without dropout."""

    score, workers, steps, batch, rate = "loss", 2, 60, 2, 5e-5

    def __init__(self):
        super().__init__()
        self.net = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
        self.net.get_input_embeddings().requires_grad_(False)

    def load(self):
        tokenizer = AutoTokenizer.from_pretrained("distilbert/distilgpt2")
        tokens = tokenizer("".join(topics.values()), verbose=False)["input_ids"]
        return train_test_split(torch.tensor(tokens).split(64)[:-1], test_size=128, random_state=0)

    def training_step(self, tokens, _):
        return self.net(input_ids=tokens, labels=tokens).loss

    def validation_step(self, tokens, _):
        self.log("score", self.training_step(tokens, _), sync_dist=True)


def main():
    """Fine-tune with each strategy and seed, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--task", choices=["digits", "text"], default="digits")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    given = parser.parse_args()
    task = {"digits": Digits, "text": Text}[given.task]
    logging.disable(logging.INFO)
    warnings.filterwarnings("ignore", module=r"lightning\.|torch\.")
    # Lightning relaunches this script for each additional worker, so this code runs on every rank.
    runs = [(strategy, seed) for seed in given.seeds for strategy in STRATEGIES]
    found = {strategy: [] for strategy in STRATEGIES}
    for strategy, seed in tqdm(runs, unit="run", disable=os.environ.get("LOCAL_RANK", "0") != "0"):
        L.seed_everything(seed, verbose=False)
        trainer = L.Trainer(strategy=strategy, accelerator="cpu", devices=task.workers, max_steps=task.steps,
                            logger=False, enable_checkpointing=False, enable_progress_bar=False,
                            enable_model_summary=False)  # fmt: skip
        model = task()
        train, test = model.load()
        start = time.perf_counter()
        trainer.fit(model, DataLoader(train, task.batch, shuffle=True))
        seconds, sent = time.perf_counter() - start, trainer.strategy.report.bytes_sent / 1e6
        trainer.validate(model, DataLoader(test, 32), verbose=False)
        found[strategy].append((trainer.callback_metrics["score"].item(), sent, seconds))
    if trainer.is_global_zero:
        print(f"\n{'strategy':10}{task.score:>12}{'MB sent':>10}{'seconds':>10}")
        for strategy, results in found.items():
            score, sent, seconds = map(statistics.mean, zip(*results, strict=True))
            print(f"{strategy:10}{score:12.2f}{sent:10.1f}{seconds:10.1f}")


if __name__ == "__main__":
    main()
