"""Crops and normalizes single images, with the results of torchvision's v2 transforms.

They call torchvision's kernels directly: on small images, the transforms' dispatch takes longer than the arithmetic.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from PIL import Image
from torch import Tensor
from torchvision.transforms import RandomResizedCrop
from torchvision.transforms.v2 import functional as F

BatchTransform = Callable[[Tensor], Tensor]
"""A function from a batch of uint8 images to the network's input."""

AREAS, ASPECT_RATIOS = (0.08, 1.0), (3 / 4, 4 / 3)
"""The ranges of a random crop's share of the image, and of its width divided by its height."""


@dataclass(frozen=True)
class RandomCrop:
    """Crops 8 to 100 % of an image at random, resizes that to ``size`` pixels, and flips half of the crops."""

    size: int

    def __call__(self, image: Image.Image) -> Tensor:
        """Return the crop as uint8."""
        pixels = F.pil_to_tensor(image)
        box = RandomResizedCrop.get_params(pixels, scale=[*AREAS], ratio=[*ASPECT_RATIOS])
        crop = F.resized_crop_image(pixels, *box, size=[self.size, self.size], antialias=True)
        return crop.flip(-1) if torch.rand(1).item() < 0.5 else crop


@dataclass(frozen=True)
class CentreCrop:
    """Resizes an image's shorter side to ``resize`` pixels, and crops a square of ``size`` from its centre."""

    size: int
    resize: int

    def __call__(self, image: Image.Image | Tensor) -> Tensor:
        """Return the crop of an image, or the crops of a batch of uint8 images, as uint8."""
        pixels = image if isinstance(image, Tensor) else F.pil_to_tensor(image)
        resized = F.resize_image(pixels, [self.resize], antialias=True)
        return F.center_crop_image(resized, [self.size, self.size])


class Standardize:
    """Scales a uint8 image to [0, 1], subtracts each channel's mean and divides by its standard deviation."""

    def __init__(self, mean: Sequence[float], std: Sequence[float]) -> None:
        self.mean, self.std = (torch.tensor(values, dtype=torch.float32)[:, None, None] for values in (mean, std))

    def __call__(self, pixels: Tensor) -> Tensor:
        """Return the image as float32."""
        return pixels.float().mul_(1 / 255).sub_(self.mean).div_(self.std)
