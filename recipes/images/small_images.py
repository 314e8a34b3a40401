"""Decodes a data set of small image files once, and crops whole batches of them.

On images of 64 x 64 pixels, opening a file and calling the transforms take far longer than the arithmetic.
"""

from collections.abc import Mapping
from functools import cache

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import interpolate, pad
from torch.utils.data import Dataset
from torchvision.transforms.v2.functional import pil_to_tensor
from tqdm import tqdm

from recipes.images.batches import Batch
from recipes.images.crops import AREAS, ASPECT_RATIOS, BatchTransform
from recipes.images.decoding import decoded
from recipes.images.files import Images
from recipes.images.layouts import Rows

LONGEST_SIDE = 128
"""The side in pixels up to which images are decoded in advance. Beyond it, the cache is too large to pay off."""

ATTEMPTS = 10
"""The number of boxes that are drawn for an image, as in torchvision. The first that fits is taken."""


def decode_all(splits: Mapping[str, Rows], white: float) -> Images:
    """Return the images of each split as one uint8 tensor.

    Args:
        splits: the paths and class indices of each split.
        white: the pixel value of white in high-depth images.

    Raises:
        ValueError: if an image is damaged, too large, or of another size than the first.
    """
    first = splits["train"][0][0]
    width, height = decoded(first, first, white).size
    if max(width, height) > LONGEST_SIDE:
        raise ValueError(
            f"data.cache is for images of up to {LONGEST_SIDE} pixels a side, but {first} has {width} x {height}. "
            "Set data.cache=null."
        )
    tensors = {}
    for split, rows in splits.items():
        pixels = tensors[f"{split}_images"] = torch.empty(len(rows), 3, height, width, dtype=torch.uint8)
        for number, (path, _) in enumerate(tqdm(rows, desc=f"decoding {split}", unit=" images", mininterval=1)):
            image = decoded(path, path, white)
            if image.size != (width, height):
                raise ValueError(
                    f"data.cache is for images of one size, but {first} has {width} x {height} pixels and {path} has "
                    f"{image.width} x {image.height}. Set data.cache=null."
                )
            pixels[number] = pil_to_tensor(image)
    return tensors


class DecodedBatches(Dataset):
    """Some of a split's decoded images, indexed and transformed by a whole batch at a time.

    Args:
        images: all images of the split.
        labels: their class indices.
        chosen: the indices of the images that belong to this data set.
        transform: the function that crops and normalizes a batch.
    """

    def __init__(self, images: Tensor, labels: Tensor, chosen: Tensor, transform: BatchTransform) -> None:
        self.images, self.labels, self.chosen, self.transform = images, labels, chosen, transform

    def __getitem__(self, numbers: Tensor) -> Batch:
        rows = self.chosen[numbers]
        return self.transform(self.images.index_select(0, rows)), self.labels[rows]


class RandomCrops:
    """Applies :class:`~recipes.images.crops.RandomCrop` to each image of a batch, without rounding to uint8.

    Args:
        size: the side of the crops in pixels.
        seed: the seed of the boxes and flips.
    """

    def __init__(self, size: int, seed: int) -> None:
        self.size, self.generator = size, np.random.default_rng(seed)

    def __call__(self, images: Tensor) -> Tensor:
        """Return the crops as floats from 0 to 255."""
        count, _, height, width = images.shape
        uniforms = self.generator.random((count, 2 * ATTEMPTS + 3))  # a row per image, whatever the batch size
        boxes = random_boxes(uniforms[:, 1:], height, width)
        return resized_crops(images, boxes, uniforms[:, 0] < 0.5, self.size)


def random_boxes(uniforms: np.ndarray, height: int, width: int) -> np.ndarray:
    """Return the top, left, height and width of boxes, [4, count], that are distributed as torchvision's.

    If no attempt fits, the box is the largest central one with an allowed aspect ratio.

    Args:
        uniforms: a row of numbers in [0, 1) per box: each attempt's area, each attempt's ratio, the top and the left.
        height: the height of the images.
        width: their width.
    """
    of_areas, of_ratios, of_corner = np.split(uniforms, [ATTEMPTS, 2 * ATTEMPTS], axis=1)
    (smallest, largest), (narrowest, widest) = AREAS, ASPECT_RATIOS
    areas = height * width * (smallest + (largest - smallest) * of_areas)
    ratios = narrowest * (widest / narrowest) ** of_ratios
    heights, widths = np.rint(np.sqrt([areas / ratios, areas * ratios]))
    fits = (heights > 0) & (heights <= height) & (widths > 0) & (widths <= width)
    first = np.arange(len(uniforms)), fits.argmax(1)
    central = [[min(height, round(width / narrowest))], [min(width, round(height * widest))]]
    sides = np.where(fits[first], [heights[first], widths[first]], central)
    slack = np.array([[height], [width]]) - sides
    corners = np.where(fits[first], of_corner.T * (slack + 1), slack / 2)
    return np.concatenate([corners, sides]).astype(np.int64)


def resized_crops(images: Tensor, boxes: np.ndarray, flips: np.ndarray, size: int) -> Tensor:
    """Crop a box from each image, resize it to ``size`` x ``size`` pixels, and mirror it where ``flips`` is true.

    All three are linear maps of the rows and of the columns, so a batch takes two batched matrix products.
    """
    count, channels, height, width = images.shape
    tops, lefts, heights, widths = torch.from_numpy(boxes)
    vertical = _resampling(height, size)[0, heights - 1, height - tops]
    horizontal = _resampling(width, size)[torch.from_numpy(flips).long(), widths - 1, width - lefts]
    narrowed = torch.bmm(images.flatten(1, 2).to(horizontal.dtype), horizontal).view(count, channels, height, size)
    return vertical.mT[:, None] @ narrowed


@cache
def _resampling(side: int, size: int) -> Tensor:
    """Return each [side, size] matrix that resizes a part of a row, indexed by flip, length - 1 and side - start.

    The matrices are torch's antialiased interpolation of unit vectors. Those of one length are overlapping views.
    """
    matrices = []
    for length in range(1, side + 1):
        units = torch.eye(length, dtype=torch.float32)[None, None]
        matrix = interpolate(units, (length, size), mode="bilinear", antialias=True)[0, 0]
        matrices.append(pad(matrix, (0, 0, side, side - length)))
    padded = torch.stack(matrices)
    return torch.stack([padded, padded.flip(2)]).unfold(2, side, 1).mT
