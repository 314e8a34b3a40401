"""Writes synthetic data in the formats of CIFAR-10, ImageNet and WMT'16, so that nothing is downloaded."""

from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from PIL import Image

CLASSES = 10

NUMBERS = {
    "en": ("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"),
    "de": ("null", "eins", "zwei", "drei", "vier", "fünf", "sechs", "sieben", "acht", "neun"),
}


def write_images(root: Path, count: int) -> None:
    """Write at least ``count`` training images of 32 x 32 pixels. Each class is a coarse pattern under noise."""
    draw = np.random.default_rng(0)
    patterns = draw.uniform(0, 255, (CLASSES, 4, 4, 3)).repeat(8, axis=1).repeat(8, axis=2)
    for split, per_class in (("train", count // CLASSES + 1), ("val", 1)):
        for label, pattern in enumerate(patterns):
            folder = root / split / str(label)
            folder.mkdir(parents=True)
            for index in range(per_class):
                pixels = draw.normal(pattern, 40).clip(0, 255).astype(np.uint8)
                Image.fromarray(pixels).save(folder / f"{index}.png")


def write_sentences(root: Path, count: int) -> None:
    """Binarize ``count`` training pairs that spell out digits. With so few BPE merges, some words stay in pieces."""
    from recipes.translation.text import RawText

    draw = np.random.default_rng(0)
    with TemporaryDirectory() as text:
        for split, sentences in (("train", count), ("valid", 40), ("test", 200)):
            numbers = [draw.integers(10, size=draw.integers(2, 9)) for _ in range(sentences)]
            for language, words in NUMBERS.items():
                lines = [" ".join(words[digit] for digit in digits) + ".\n" for digits in numbers]
                Path(text, f"{split}.{language}").write_text("".join(lines), encoding="utf-8")
        RawText(merges=45).write(text, "en", "de", root)
