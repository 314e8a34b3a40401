"""The models whose steps are timed, each with its optimizer and a random batch."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer
from torchvision.models import resnet50

from recipes.text.gpt import GPT

VOCABULARY = 50_304
"""GPT-2's, padded to a multiple of 64."""


@dataclass(frozen=True)
class Workload:
    """A model, its optimizer, and the batch of every step."""

    model: nn.Module
    optimizer: Optimizer
    inputs: Tensor
    targets: Tensor

    def step(self, wrapper: nn.Module) -> None:
        """Take a training step through the model's wrapper; on a GPU in mixed precision."""
        with torch.autocast(self.inputs.device.type, torch.bfloat16, enabled=self.inputs.is_cuda):
            loss = nn.functional.cross_entropy(wrapper(self.inputs).flatten(0, -2), self.targets)
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()


def language_model(layers: int, width: int, sequences: int, length: int, vocabulary: int = VOCABULARY) -> Workload:
    """Return a GPT under AdamW."""
    model = GPT(vocabulary, length, layers, width, heads=width // 64)
    tokens = torch.randint(vocabulary, (sequences, length))
    return Workload(model, AdamW(model.parameters(), 1e-4, fused=True), tokens, tokens.roll(-1, 1).flatten())


def image_classifier(images: int) -> Workload:
    """Return ResNet-50 under SGD with momentum."""
    model = resnet50().to(memory_format=torch.channels_last)
    inputs = torch.randn(images, 3, 224, 224).to(memory_format=torch.channels_last)
    optimizer = SGD(model.parameters(), 0.01, momentum=0.9, fused=True)
    return Workload(model, optimizer, inputs, torch.randint(1000, (images,)))


MODELS: dict[str, Callable[[], Workload]] = {
    "gpt2": partial(language_model, layers=12, width=768, sequences=16, length=1024),
    "gpt2_short": partial(language_model, layers=12, width=768, sequences=8, length=256),  # the host sets its pace
    "resnet50": partial(image_classifier, images=256),
    "gpt_1b": partial(language_model, layers=20, width=2048, sequences=8, length=1024),
    "tiny": partial(language_model, layers=1, width=128, sequences=2, length=8, vocabulary=256),  # for a CPU
}


def build(name: str, device: torch.device) -> Workload:
    """Return a workload on a device, with the same values in each call."""
    torch.manual_seed(0)
    with device:
        return MODELS[name]()
