"""Networks that torchvision does not have, or initializes differently."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torchvision import models
from torchvision.models import resnet18


class ResidualBlock(nn.Module):
    """Two convolutions and a shortcut.

    Where the shape changes, the shortcut subsamples and pads channels with zeros (option A of the paper), or with
    ``projection`` is a 1 x 1 convolution and BatchNorm (option B).
    """

    def __init__(self, before: int, after: int, stride: int, projection: bool = False) -> None:
        super().__init__()
        self.first = nn.Conv2d(before, after, 3, stride, padding=1, bias=False)
        self.first_norm = nn.BatchNorm2d(after)
        self.second = nn.Conv2d(after, after, 3, padding=1, bias=False)
        self.second_norm = nn.BatchNorm2d(after)
        self.stride, self.widening = stride, after - before
        self.shortcut: nn.Module | None = None
        if projection and (stride > 1 or self.widening):
            self.shortcut = nn.Sequential(nn.Conv2d(before, after, 1, stride, bias=False), nn.BatchNorm2d(after))

    def forward(self, x: Tensor) -> Tensor:
        """Return the block's output."""
        y = torch.relu(self.first_norm(self.first(x)))
        y = self.second_norm(self.second(y))
        if self.shortcut is not None:
            x = self.shortcut(x)
        elif self.stride > 1 or self.widening:
            x = nn.functional.pad(x[:, :, :: self.stride, :: self.stride], (0, 0, 0, 0, 0, self.widening))
        return torch.relu(x + y)


class CifarResNet(nn.Sequential):
    """The ResNets for CIFAR-10, of 6n + 2 layers: He et al., https://arxiv.org/abs/1512.03385, section 4.2.

    Args:
        depth: layers with weights: 20, 32, 44, 56 or 110 in the paper. ResNet-20 has 0.27 million parameters.
        classes: number of classes.
        width: channels of the first of the three stages.
        projection: whether shortcuts that change the shape are 1 x 1 convolutions.

    Raises:
        ValueError: if ``depth`` is not 6n + 2.
    """

    def __init__(self, depth: int = 20, classes: int = 10, width: int = 16, projection: bool = False) -> None:
        if depth < 8 or (depth - 2) % 6:
            raise ValueError(f"depth must be 6n + 2, such as 20 or 56, got {depth}.")
        blocks, before = [], width
        for stage in range(3):
            for block in range((depth - 2) // 6):
                after = width << stage
                blocks.append(ResidualBlock(before, after, 2 if stage and not block else 1, projection))
                before = after
        super().__init__(
            *(nn.Conv2d(3, width, 3, padding=1, bias=False), nn.BatchNorm2d(width), nn.ReLU()),
            *blocks,
            *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(before, classes)),
        )
        for module in self.modules():
            if isinstance(module, nn.Conv2d):
                nn.init.kaiming_normal_(module.weight, mode="fan_out")


def cifar_resnet18(classes: int = 10, zero_init_residual: bool = False) -> nn.Module:
    """Torchvision's ResNet-18 with the usual stem for 32 x 32 pixels: a 3 x 3 convolution, and no pooling.

    Args:
        classes: number of classes.
        zero_init_residual: whether the last norm of each block starts at 0, so that blocks start as identities.
    """
    network = resnet18(num_classes=classes, zero_init_residual=zero_init_residual)
    network.conv1 = nn.Conv2d(3, 64, 3, padding=1, bias=False)
    network.maxpool = nn.Identity()
    return network


def imagenet_resnet50(**options: Any) -> nn.Module:
    """Build torchvision's ResNet-50 with the last layer drawn from N(0, 0.01²), as Goyal et al. and SGP's authors do.

    Args:
        options: the arguments of ``torchvision.models.resnet50``. Pretrained ``weights`` are kept as they are.
    """
    network = models.resnet50(**options)
    if not (options.get("weights") or options.get("pretrained")):
        nn.init.normal_(network.fc.weight, std=0.01)
    return network


class Frequencies(nn.Module):
    """The lowest DCT frequencies of 4 x 4 patches at stride 2, each normalized to unit variance.

    A first layer without parameters that works about as well as patch whitening, which speeds up short runs.

    Args:
        channels: the number of frequencies, up to 48.
    """

    filters: Tensor

    def __init__(self, channels: int = 24) -> None:
        super().__init__()
        i = torch.arange(4)
        cosines = torch.cos(torch.pi * (i + 0.5) * i[:, None] / 4)
        colours = torch.tensor([[1.0, 1.0, 1.0], [1.0, 0.0, -1.0], [1.0, -2.0, 1.0]])
        filters = torch.einsum("ay,bx,ck->abckyx", cosines, cosines, colours).flatten(0, 2)
        order = (i[:, None, None] + i[:, None] + i[:3]).flatten().argsort(stable=True)
        self.register_buffer("filters", filters[order[:channels]])
        self.norm = nn.BatchNorm2d(channels, affine=False)

    def forward(self, x: Tensor) -> Tensor:
        """Return feature maps of half the height and width."""
        return self.norm(nn.functional.conv2d(x, self.filters, stride=2, padding=1))


class Residual(nn.Sequential):
    """Layers whose input is added to their output."""

    def forward(self, x: Tensor) -> Tensor:
        """Return the input plus the layers' output."""
        return x + super().forward(x)


class ScaledLinear(nn.Linear):
    """A linear layer whose output is multiplied by a constant.

    Args:
        before: the number of input features.
        after: the number of output features.
        scale: the constant; small values speed up early training.
    """

    def __init__(self, before: int, after: int, scale: float) -> None:
        super().__init__(before, after)
        self.scale = scale

    def forward(self, x: Tensor) -> Tensor:
        """Return the scaled output."""
        return self.scale * super().forward(x)


def small_cnn(
    classes: int = 10, width: int = 64, stages: int = 2, activation: str = "ReLU", scale: float = 1.0
) -> nn.Module:
    """Build a small residual CNN with two convolutions per stage, which trains on CIFAR-10 in minutes on a CPU.

    Args:
        classes: number of classes.
        width: channels of the first stage; each further stage doubles the channels and halves the resolution.
        stages: number of stages, up to 4.
        activation: name of a class in ``torch.nn``.
        scale: factor for the logits.
    """

    def convolution(before: int, after: int, pool: bool = False) -> list[nn.Module]:
        convolved = nn.Conv2d(before, after, 3, padding=1, bias=False)
        activation_class = getattr(nn, activation)
        return [convolved, nn.MaxPool2d(2) if pool else nn.Identity(), nn.BatchNorm2d(after), activation_class()]

    layers: list[nn.Module] = [Frequencies()]
    before = 24
    for after in (width << stage for stage in range(stages)):
        layers += [*convolution(before, after, pool=True), Residual(*convolution(after, after))]
        before = after
    return nn.Sequential(*layers, nn.AdaptiveMaxPool2d(1), nn.Flatten(), ScaledLinear(before, classes, scale))


def strided_cnn(classes: int = 10, widths: Sequence[int] = (16, 32, 64)) -> nn.Module:
    """Build a CNN with batch normalization for 32 x 32 pixels that is cheap enough to simulate dozens of workers.

    Args:
        classes: number of classes.
        widths: channels of up to four convolutions. The first reads patches of 4 x 4 pixels, and each further one is
            3 x 3 and halves the resolution.
    """
    convolutions = [nn.Conv2d(3, widths[0], 4, stride=4, bias=False)]
    convolutions += [nn.Conv2d(before, after, 3, stride=2, padding=1, bias=False) for before, after in pairwise(widths)]
    layers: list[nn.Module] = []
    for convolution in convolutions:
        layers += [convolution, nn.BatchNorm2d(convolution.out_channels), nn.ReLU(inplace=True)]
    side = 16 >> len(widths)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(widths[-1] * side**2, classes))


def strided_resnet(classes: int = 10, widths: Sequence[int] = (16, 32, 64)) -> nn.Module:
    """Build a ResNet that halves the resolution in its first layer, and so is cheap enough for many epochs on a CPU.

    Args:
        classes: number of classes.
        widths: channels of the convolutions with stride 2. A residual block follows each but the first.
    """

    def convolution(before: int, after: int, stride: int = 1) -> list[nn.Module]:
        return [nn.Conv2d(before, after, 3, stride, 1, bias=False), nn.BatchNorm2d(after), nn.ReLU(inplace=True)]

    layers = convolution(3, widths[0], 2)
    for before, after in pairwise(widths):
        layers += [*convolution(before, after, 2), Residual(*convolution(after, after), *convolution(after, after))]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(widths[-1], classes))


def mlp(inputs: int = 64, hidden: int = 64, classes: int = 10) -> nn.Module:
    """Build an MLP with one hidden layer.

    Args:
        inputs: pixels times channels.
        hidden: width of the hidden layer.
        classes: number of classes.
    """
    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, classes))
