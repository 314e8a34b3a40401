"""Decode image files to 8-bit RGB, scaling greyscale images of a higher bit depth."""

from collections.abc import Iterable
from contextlib import suppress
from typing import IO

import numpy as np
from lightning.fabric.utilities.rank_zero import rank_zero_warn
from PIL import Image, ImageOps, UnidentifiedImageError

WHITE_16_BIT = 2**16 - 1


def load(name: str, file: IO[bytes] | str) -> Image.Image:
    """Decode an image in its own mode and apply its EXIF orientation, if that is readable.

    Raises:
        ValueError: if the image cannot be decoded; the message names the file.
    """
    try:
        image = Image.open(file)
        image.load()
        with suppress(Exception):  # damaged metadata raise many types, and the pixels are intact
            ImageOps.exif_transpose(image, in_place=True)
        return image if is_high_depth(image) else image.convert("RGB")
    except Image.DecompressionBombError as error:
        raise ValueError(f"{name} is too large: {error} Scale it down, or remove it.") from None
    except Exception as error:  # each of PIL's decoders has its own exception types
        cause = "its format is unknown" if isinstance(error, UnidentifiedImageError) else error
        raise ValueError(f"{name} cannot be read as an image: {cause}. Remove it, or copy it again.") from None


def is_high_depth(image: Image.Image) -> bool:
    """Return whether pixels are 16-bit or 32-bit integers or floats, which PIL's own conversion clips at 255."""
    return image.mode.startswith(("I", "F"))


def white_level(images: Iterable[Image.Image]) -> float:
    """Infer the pixel value of white from the high-depth images of a data set.

    A 16-bit file often holds 8, 10 or 12 bits, and does not record that. The result is the maximum of the smallest
    even bit depth that holds every pixel, or 1 for floats up to 1. One level for all images preserves their relative
    brightness.
    """
    peaks = [(float(_pixels(image).max()), image.mode) for image in images if is_high_depth(image)]
    if not peaks:
        return WHITE_16_BIT
    peak = max(value for value, _ in peaks)
    if peak <= 1 and all(mode == "F" for _, mode in peaks):
        return 1.0
    return next((2**bits - 1 for bits in range(8, 33, 2) if peak < 2**bits), peak)


def to_rgb(name: str, image: Image.Image, white: float) -> Image.Image:
    """Return a loaded image as 8-bit RGB. Warns if scaling leaves a high-depth image black.

    Raises:
        ValueError: if scaling would clip it.
    """
    if not is_high_depth(image):
        return image
    pixels = _pixels(image)
    low, high = pixels.min(), pixels.max()
    scale = f"{name} has pixel values from {low:g} to {high:g}, but this data set ranges from 0 to {white:g}"
    if low <= -white / 255 or high >= white * 256 / 255:  # less than one of 255 levels is lost in rounding anyway
        raise ValueError(f"{scale}, so the image would be clipped. Convert all images to 8 bits with one scale.")
    if 0 < high < white / 255:
        rank_zero_warn(f"{scale}, so the image is black. Convert all images to 8 bits with one scale.")
    return Image.fromarray((pixels.clip(0, white) * 255 / white).astype(np.uint8)).convert("RGB")


def decoded(name: str, file: IO[bytes] | str, white: float = WHITE_16_BIT) -> Image.Image:
    """Return an image file as 8-bit RGB.

    Args:
        name: the file's name in messages.
        file: the file or its path.
        white: the pixel value of white in high-depth images, see :func:`white_level`.

    Raises:
        ValueError: if the image cannot be decoded or would be clipped; the message names the file.
    """
    return to_rgb(name, load(name, file), white)


def _pixels(image: Image.Image) -> np.ndarray:
    return np.nan_to_num(np.asarray(image, dtype=np.float64), posinf=0, neginf=0)
