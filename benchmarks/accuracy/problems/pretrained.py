"""Fine-tuning problems: the last layers of a pretrained model train on precomputed features of the frozen layers.

The models are downloaded from Hugging Face, and the features are cached in ``~/.cache/lightning-slowmo``.
"""

import re
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torchvision.models import resnet18

from benchmarks.accuracy.problems.modules import OfModule
from benchmarks.accuracy.problems.problem import Measure, Split
from recipes.images.files import cached, read_cifar10
from recipes.storage.lines import read_lines

CACHE = Path.home() / ".cache" / "lightning-slowmo"
LEARNED, RATED = 3000, 1000
"""Number of training samples, and of samples in each of the validation and test splits."""


def parts(examples: Split, held_out: bool) -> tuple[Split, Split]:
    """Return the training split, and the validation split if ``held_out``, otherwise the test split."""
    start = LEARNED + (0 if held_out else RATED)
    return tuple(e[:LEARNED] for e in examples), tuple(e[start : start + RATED] for e in examples)


@dataclass(frozen=True)
class Photos(OfModule):
    """Fine-tune the last block of an ImageNet-pretrained ResNet-18 on 3,000 CIFAR-10 images.

    Attributes:
        path: torchvision's files, or a folder or tar of images.
    """

    path: str
    measure: ClassVar[Measure] = Measure("test/cross_entropy", 3, lower=True)

    def data(self, held_out: bool) -> tuple[Split, Split]:
        """Return the splits: features of the frozen blocks [N, 512, 2, 2], and labels."""
        root = Path(self.path)
        made = cached(root, CACHE / "photos", lambda: _seen(cached(root, CACHE, lambda: read_cifar10(root))))
        return parts((made["seen"], made["labels"]), held_out)

    def module(self) -> nn.Module:
        """Return the last block with a new classifier head."""
        return _Block(_resnet().layer4[1])


class _Block(nn.Module):
    def __init__(self, block: nn.Module) -> None:
        super().__init__()
        self.block, self.out = deepcopy(block), nn.Linear(512, 10)
        self.eval()

    def forward(self, seen: Tensor, labels: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.out(self.block(seen.float()).mean((-2, -1))), labels)


@cache
def _resnet() -> nn.Module:
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    network = resnet18()
    network.load_state_dict(load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")))
    return network.eval()


@torch.no_grad()
def _seen(images: dict[str, Tensor]) -> dict[str, Tensor]:
    network = _resnet()
    chosen = torch.randperm(len(images["train_labels"]), generator=torch.Generator().manual_seed(0))
    chosen = chosen[: LEARNED + 2 * RATED]
    mean, deviation = (torch.tensor(v).view(3, 1, 1) for v in ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225)))
    seen = []
    for some in images["train_images"][chosen].split(100):
        x = (nn.functional.interpolate(some.float() / 255, size=64, mode="bilinear") - mean) / deviation
        x = network.maxpool(network.relu(network.bn1(network.conv1(x))))
        seen.append(network.layer4[0](network.layer3(network.layer2(network.layer1(x)))).half())
    return {"seen": torch.cat(seen), "labels": images["train_labels"][chosen].clone()}


MISSING = ("man", "woman", "people", "boy", "girl", "men", "dog", "women", "child", "children")
"""The words that may be masked in a caption, which are the classes."""

LAYERS = 2
"""Number of trained layers."""

WIDE = 60
"""Captions with this many characters or more are skipped."""


@dataclass(frozen=True)
class Captions(OfModule):
    """Fine-tune the last layers of MiniLM to predict the masked word of a caption.

    Attributes:
        path: a text file with one caption per line.
        rank: rank of the LoRA adapters, which are trained instead of the layers; 0 disables LoRA.
    """

    path: str
    rank: int = 0
    measure: ClassVar[Measure] = Measure("test/cross_entropy", 3, lower=True)

    def data(self, held_out: bool) -> tuple[Split, Split]:
        """Return the splits: frozen features [N, tokens, 384], attention masks, masked positions, and labels."""
        path = Path(self.path)
        made = cached(path, CACHE / "captions", lambda: _read(read_lines(path)))
        return parts((made["read"], made["there"], made["gap"], made["labels"]), held_out)

    def module(self) -> nn.Module:
        """Return the last layers with a new classifier head."""
        return _Gaps(_minilm()[1].encoder.layer[-LAYERS:], self.rank)


class _Gaps(nn.Module):
    def __init__(self, layers: nn.Module, rank: int) -> None:
        super().__init__()
        self.layers, self.out = deepcopy(layers), nn.Linear(384, len(MISSING))
        if rank:
            from peft import LoraConfig, inject_adapter_in_model

            config = LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=["query", "value"])
            self.layers = inject_adapter_in_model(config, self.layers)
        self.eval()

    def forward(self, read: Tensor, there: Tensor, gap: Tensor, labels: Tensor) -> Tensor:
        hidden = read.float()
        for layer in self.layers:
            hidden = layer(hidden, there[:, None, None])
        return nn.functional.cross_entropy(self.out((hidden * gap[..., None]).sum(1)), labels)


@cache
def _minilm() -> tuple[Any, Any]:
    from transformers import AutoModel, AutoTokenizer

    name = "sentence-transformers/all-MiniLM-L6-v2"
    return AutoTokenizer.from_pretrained(name), AutoModel.from_pretrained(name).eval()


@torch.no_grad()
def _read(captions: Sequence[str]) -> dict[str, Tensor]:
    tokenizer, model = _minilm()
    find = re.compile(rf"\b({'|'.join(MISSING)})\b", re.IGNORECASE)
    found = [(caption, who) for caption in captions if (who := find.search(caption)) and len(caption) < WIDE]
    order = torch.randperm(len(found), generator=torch.Generator().manual_seed(0))[: LEARNED + 2 * RATED]
    if len(order) < LEARNED + 2 * RATED:
        raise ValueError(
            f"The text has {len(found)} short lines with one of {', '.join(MISSING)}; {LEARNED + 2 * RATED} are needed."
        )
    chosen = [found[i] for i in order]
    texts = [caption[: who.start()] + tokenizer.mask_token + caption[who.end() :] for caption, who in chosen]
    words = tokenizer(texts, padding=True, return_tensors="pt")
    ids, there = words["input_ids"], words["attention_mask"].bool()
    pairs = zip(ids.split(100), there.split(100), strict=True)
    read = [model(i, mask, output_hidden_states=True).hidden_states[-1 - LAYERS].half() for i, mask in pairs]
    labels = torch.tensor([MISSING.index(who[0].lower()) for _, who in chosen])
    return {"read": torch.cat(read), "there": there, "gap": ids == tokenizer.mask_token_id, "labels": labels}
